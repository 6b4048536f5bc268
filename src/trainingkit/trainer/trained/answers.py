"""Generate a fine-tuned model's answers before and after training, for the report (`eval.answers`).

Both come from the last snapshot and the base model, after the workers have finished, so training is not affected.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np
import torch

from trainingkit.cluster.contention import ContentionMonitor
from trainingkit.cluster.devices import agree_device
from trainingkit.cluster.garbage_collection import without_full_collections
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core.answers import Answer, Answers
from trainingkit.core.errors import ModelError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import select_indices
from trainingkit.data.contract import IGNORED, Sample
from trainingkit.tasks.replies import Reply
from trainingkit.trainer.setup.run_data import open_run_data
from trainingkit.trainer.trained.generate import TextModel, base_of, check_memory, from_run, shares_base
from trainingkit.trainer.trained.load import TrainedModel, check_base_is_cached, check_shards_are_local, load_trained

MAX_NEW_TOKENS, ANSWER_SECONDS = 64, 10.0
"""The limits of one answer."""
REASONING_TOKENS, REASONING_CHARS = 448, 240
"""The further tokens for a prompt whose answer in the data has reasoning, and how much reasoning is shown."""
TIME_SHARE, MIN_SECONDS, MAX_SECONDS = 0.015, 5.0, 30.0
"""All answers together get this share of the training time, within these bounds."""
BASE_SHARE = 0.4
"""The base model's share of the time for a prompt. It generates faster without the adapters."""
CANDIDATES, SHORT_PROMPT_TOKENS = 32, 256
"""Among this many validation samples, those with short prompts are used first."""
TEXT_PROMPT_TOKENS = 32
"""The length of the prompt that is taken from running text."""
PLACEHOLDER = "hello world"


@dataclass(frozen=True)
class Prompt:
    """The tokens that a model continues, and the readable forms of the prompt and of its answer in the data."""

    ids: tuple[int, ...]
    text: str
    reference: str = ""
    has_reasoning: bool = False


def generate_answers(
    run: RunFolder, *, parameters: int, training_s: float, announce: Callable[[], None] = lambda: None
) -> Answers:
    """Answer up to `eval.answers` prompts greedily with the trained model and its base, on a GPU if there is one.

    Args:
        announce: Called once this host is known to have the weights and enough memory.

    Raises:
        TrainingKitError: If a model or the data cannot be loaded, or there is no prompt.
    """
    with without_full_collections(), ContentionMonitor().watching(torch.get_num_threads()):
        return _answer_prompts(run, parameters, min(max(TIME_SHARE * training_s, MIN_SECONDS), MAX_SECONDS), announce)


def _answer_prompts(run: RunFolder, parameters: int, left_s: float, announce: Callable[[], None]) -> Answers:
    recipe = load_run_recipe(run)
    check_shards_are_local(run, recipe)
    check_base_is_cached(recipe)
    device = agree_device("cpu" if recipe.run.device == "cpu" else "auto", None).device
    if device.type == "cpu":
        check_memory(parameters, recipe)
    announce()
    trained = load_trained(run.root, device=device)
    tuned = from_run(trained)
    prompts = _choose_prompts(trained, tuned)
    if device.type == "cpu" and not shares_base(tuned):
        check_memory(parameters, recipe)
    base = base_of(tuned, None)
    notes = ["Before training is the base model without `lora.adapter`."] if recipe.lora.adapter else []
    rows: list[Answer] = []
    for prompt in prompts:
        began_s = time.monotonic()
        before = _answer(base, _base_ids(prompt, tuned, base), prompt, BASE_SHARE * left_s)
        after = _answer(tuned, list(prompt.ids), prompt, (1 - BASE_SHARE) * left_s)
        rows.append(Answer(prompt.text, before, after, prompt.reference))
        spent_s = time.monotonic() - began_s
        left_s -= spent_s
        if left_s < spent_s and len(rows) < len(prompts):
            notes.append(f"The time limit allowed {len(rows)} of {len(prompts)} prompts.")
            break
    return Answers(trained.step, tuple(rows), " ".join(notes))


def _choose_prompts(trained: TrainedModel, model: TextModel) -> list[Prompt]:
    """Return `eval.prompt`, if it is set, and distinct prompts from the validation data."""
    settings, source = trained.recipe.eval, open_run_data(trained.recipe, trained.run).validation
    samples = (source.sample(int(index)) for index in select_indices(len(source), CANDIDATES))
    prompts = [_sample_prompt(sample, model, has_answer=trained.info.objective == "sft") for sample in samples]
    prompts.sort(key=lambda prompt: len(prompt.ids) > SHORT_PROMPT_TOKENS)
    if settings.prompt:
        ids = model.encode([{"role": "user", "content": settings.prompt}])
        prompts.insert(0, Prompt(tuple(ids), settings.prompt))
    usable: dict[tuple[int, ...], Prompt] = {}
    for prompt in prompts:
        if prompt.ids and (model.context is None or len(prompt.ids) < model.context):
            usable.setdefault(prompt.ids, prompt)
    if not usable:
        raise ModelError("The validation data has no prompt.", next_step="Set eval.prompt.")
    return list(usable.values())[: settings.answers]


def _sample_prompt(sample: Sample, model: TextModel, *, has_answer: bool) -> Prompt:
    """Split a sample before its first answer or, in running text, after its first few tokens."""
    ids = np.asarray(sample["input_ids"])
    in_loss = np.append(np.asarray(sample.get("labels", ids)) != IGNORED, False)
    template, stops = model.template, model.settings["eos_token_id"]
    if has_answer and not in_loss[:2].all():
        begin = int(in_loss.argmax())
        end = begin + int(in_loss[begin:].argmin())
    elif template is not None:  # The labels of preformatted text do not tell the answer from the question.
        start = template.answer_start(model.decode(ids.tolist()))
        begin = bisect_left(range(len(ids)), start, key=lambda count: len(model.decode(ids[:count].tolist())))
        end = begin + int(np.append(np.isin(ids[begin:], stops), True).argmax())
    else:
        begin, end = min(TEXT_PROMPT_TOKENS, len(ids) // 2), len(ids)
    prompt, answer = ids[:begin].tolist(), [token for token in ids[begin:end].tolist() if token not in stops]
    reply = model.parse(prompt, model.decode(answer))
    is_cut = len(answer) > MAX_NEW_TOKENS and not reply.reasoning and not reply.tool_calls
    reference = f"{model.parse(prompt, model.decode(answer[:MAX_NEW_TOKENS]))} …" if is_cut else _format_reply(reply)
    return Prompt(tuple(prompt), _without_template(_decode(model, prompt), model), reference, bool(reply.reasoning))


def _without_template(text: str, model: TextModel) -> str:
    """Remove the text that the chat template puts around any message, such as a default system prompt."""
    if not model.is_chat:
        return text
    try:
        rendered = _decode(model, model.encode([{"role": "user", "content": PLACEHOLDER}]))
    except ModelError:  # The template may require a system prompt.
        return text
    opening, _, closing = rendered.partition(PLACEHOLDER)
    return text.removeprefix(opening).removesuffix(closing)


def _base_ids(prompt: Prompt, tuned: TextModel, base: TextModel) -> list[int]:
    """Return the prompt's tokens for the base model, which lacks the tokens that training has added."""
    if max(prompt.ids) < len(base.tokenizer):
        return list(prompt.ids)
    return base.tokenizer.encode(tuned.tokenizer.decode(list(prompt.ids)), add_special_tokens=False)


def _answer(model: TextModel, ids: list[int], prompt: Prompt, limit_s: float) -> str:
    limit = MAX_NEW_TOKENS + REASONING_TOKENS * prompt.has_reasoning
    text, stopped = model.generate(ids, max_new_tokens=limit, temperature=0.0, max_seconds=min(ANSWER_SECONDS, limit_s))
    shown = _format_reply(model.parse(ids, text))
    return shown if stopped else f"{shown.rstrip()} …"


def _format_reply(reply: Reply) -> str:
    """Label the parts of a reply. Long reasoning is cut, so that the report has room for the answer."""
    is_long = len(reply.reasoning) > REASONING_CHARS
    return str(replace(reply, reasoning=f"{reply.reasoning[:REASONING_CHARS]} …") if is_long else reply)


def _decode(model: TextModel, ids: list[int]) -> str:
    return model.tokenizer.decode(ids, skip_special_tokens=True, clean_up_tokenization_spaces=False)
