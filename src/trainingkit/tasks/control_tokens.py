"""Find the control tokens of a corpus, and the chat template of text that already has one applied.

This reads the finished samples, so it covers every layout: messages, tables, preformatted text and token ids. LoRA
trains the control tokens that the model does not know, and `chat` and `export` prompt and stop as the samples do.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from trainingkit.data.contract import IGNORED, Corpus, Sample
from trainingkit.data.conversations import Conversation
from trainingkit.tasks.chat_template import MARK, ChatTemplate, usable_template
from trainingkit.tasks.pretrained import Pretrained
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.row_samples import RowSamples

INSPECTED_SAMPLES, INSPECTED_CHARS = 64, 1 << 16
MAX_STREAM_TOKENS = 1 << 24
"""Running text can have billions of tokens, so only its start is searched for control tokens."""
TURN_MARKERS = (
    ("<|im_start|>user", "<|im_start|>assistant"),
    ("<|start_header_id|>user<|end_header_id|>", "<|start_header_id|>assistant<|end_header_id|>"),
    ("<start_of_turn>user", "<start_of_turn>model"),
    ("<|user|>", "<|assistant|>"),
    ("<user>", "<assistant>"),
    ("[INST]", "[/INST]"),
    ("### Instruction:", "### Response:"),
    ("### Question:", "### Answer:"),
    ("### Human:", "### Assistant:"),
    ("### User:", "### Assistant:"),
    ("<human>:", "<bot>:"),
    ("USER:", "ASSISTANT:"),
    ("User:", "Assistant:"),
    ("Human:", "Assistant:"),
)
"""The text that opens a question and an answer in common chat formats."""
_CHUNK_TOKENS = 1 << 20
_TAG = re.compile(r"<(?!0x)\S*\w\S*>|\[/?[A-Z_]{3,}\]")
_TEMPLATE_TOKEN = r"<\|\w{1,40}\|>|<(?:start|end)_of_turn>|</s>"


def describe_control_tokens(data: TaskInput, corpus: Corpus) -> Corpus:
    """Return the corpus with metadata on the control tokens that it uses, and on whether it holds chats."""
    model, tokenizer = data.model, data.model.tokenizer
    if not corpus.info.is_chat:
        corpus = _recognize_chats(data, corpus)
    controls = {id_ for token, id_ in tokenizer.get_vocab().items() if _TAG.fullmatch(token)}
    controls |= {id_ for token, id_ in tokenizer.get_added_vocab().items() if token.strip(" \t\n\r\u2581")}
    if corpus.info.end_of_turn_id is None and isinstance(corpus.train, RowSamples) and not data.settings.per_host:
        # In a format that is not known, the control token with which most samples end is the stop token.
        last = _most_common(int(each["labels"][each["labels"] != IGNORED][-1]) for each in _some_samples(corpus))
        corpus = corpus.with_info(end_of_turn_id=last if last in controls else None)
    if data.settings.per_host:  # Hosts have different samples, and must train the same rows.
        source = str(tokenizer.chat_template) if corpus.info.is_chat else ""
        inputs = targets = {id_ for id_ in controls if tokenizer.convert_ids_to_tokens(id_) in source}
    else:
        inputs, targets = _used_tokens(corpus.train)
    # BOS starts a sample, where nothing predicts it.
    targets = targets - (set(model.special_affixes[0]) - {tokenizer.eos_token_id})
    template = usable_template(tokenizer) if corpus.info.is_chat else None
    end_of_call = tokenizer.convert_tokens_to_ids(template.end_of_call) if template else None
    return corpus.with_info(
        input_token_ids=tuple(sorted(controls & inputs)),
        target_token_ids=tuple(sorted(controls & targets)),
        end_of_call_id=end_of_call if end_of_call in targets - {corpus.info.end_of_turn_id} else None,
    )


def sample_texts(corpus: Corpus, tokenizer: Any) -> list[str]:
    """Decode some evenly spaced training samples."""
    samples = (each["input_ids"].tolist() for each in _some_samples(corpus))
    return [tokenizer.decode(ids, clean_up_tokenization_spaces=False) for ids in samples]


def matching_template(tokenizer: Any, texts: Sequence[str]) -> ChatTemplate | None:
    """Return the tokenizer's template if it was applied to most of `texts`."""
    template = usable_template(tokenizer)
    matches = template is not None and 2 * sum(template.answer_start(text) > 0 for text in texts) > len(texts)
    return template if matches else None


def adopt_text_template(data: TaskInput, texts: Sequence[str], *, add_tokens: bool) -> str | None:
    """Replace the tokenizer's chat template if `texts` are chats that were rendered in another common format.

    Args:
        add_tokens: Whether to make single tokens of the format's tags. Token ids that exist already cannot use them.

    Returns:
        A warning if the template was replaced.
    """
    model, tokenizer = data.model, data.model.tokenizer
    if data.settings.chat_template or data.settings.per_host or not tokenizer.is_fast or not tokenizer.eos_token:
        return None
    if matching_template(tokenizer, texts):
        return None
    for user, assistant in TURN_MARKERS:
        chats = [text for text in texts if assistant in text[:INSPECTED_CHARS].partition(user)[2]]
        if 2 * len(chats) > len(texts):
            tokenizer.chat_template = _infer_template(model, chats, user, assistant, add_tokens=add_tokens)
            return (
                f"The text holds chats with {user!r} and {assistant!r}, so this format becomes the chat template for "
                "`chat` and the export. To train without a chat template, set data.chat_template = 'none'."
            )
    return None


def _infer_template(model: Pretrained, chats: list[str], user: str, assistant: str, *, add_tokens: bool) -> str:
    """Infer a Jinja chat template from the most common delimiters around the chats' first question and answer."""
    eos, bos = model.tokenizer.eos_token, model.tokenizer.bos_token or ""
    closing = re.compile(rf"\s*(?:(?:{_TEMPLATE_TOKEN}|<end>|<s>|{re.escape(eos)})\s*)*\Z")

    def leading_space(text: str) -> str:
        return text[: len(text) - len(text.lstrip())]

    def ending(text: str) -> str:
        return next(closing.finditer(text[-100:]))[0]

    starts, questions, answers, continued = [], [], [], []
    for chat in chats:
        start, _, rest = chat.removeprefix(bos).partition(user)
        question, _, rest = rest.partition(assistant)
        answer, has_more, _ = rest.partition(user)
        starts.append(start)
        questions.append(question)
        answers.append(answer)
        continued += [answer] if has_more else []
    to_question = user + _most_common(map(leading_space, questions))
    to_answer = assistant + _most_common(map(leading_space, answers))
    after_question, after_answer = (_most_common(map(ending, each)) for each in (questions, continued or answers))
    if after_answer.startswith(after_question.strip() or MARK) or not (continued or after_answer.strip()):
        after_answer = after_question
    if add_tokens:
        tags = re.findall(_TEMPLATE_TOKEN, to_question + after_question + to_answer + after_answer)
        known = model.tokenizer.get_added_vocab()
        model.add_tokens([tag for tag in dict.fromkeys(tags) if tag not in known], special=True)
    turns = {
        "user": (to_question, after_question),
        "assistant": (to_answer, after_answer if after_answer.strip() else eos + after_answer),
        "system": (to_question.replace("user", "system"), after_question) if "user" in user else ("", "\n\n"),
    }
    preamble = _most_common(starts)
    preamble = preamble if 2 * starts.count(preamble) > len(starts) else ""
    has_bos = model.tokenizer.bos_token_id in model.special_affixes[0] or chats[0].startswith(bos)
    # A space before the answer belongs to its first token.
    values = (turns, bos if has_bos else "", preamble, to_answer.rstrip(" "))
    literals = [json.dumps(value, ensure_ascii=False, indent=0) for value in values]
    return (
        f"{{% set turns = {literals[0]} %}}{{{{ {literals[1]} }}}}"
        f"{{{{ {literals[2]} if messages[0].role != 'system' }}}}"
        "{% for m in messages %}{{ turns[m.role][0] + m.content + turns[m.role][1] }}{% endfor %}"
        f"{{{{ {literals[3]} if add_generation_prompt }}}}"
    )


def _recognize_chats(data: TaskInput, corpus: Corpus) -> Corpus:
    """Mark the corpus as chat data if its samples were already rendered with a chat template."""
    tokenizer = data.model.tokenizer
    texts = sample_texts(corpus, tokenizer)
    if data.is_tokenized and (warning := adopt_text_template(data, texts, add_tokens=False)):
        corpus = corpus.with_warnings(warning)
    is_disabled = (data.settings.chat_template or "").lower() == "none"
    template = None if is_disabled else matching_template(tokenizer, texts)
    if template is None:
        return corpus
    end_of_turn = tokenizer.convert_tokens_to_ids(template.end_of_turn)
    return corpus.with_info(is_chat=True, end_of_turn_id=end_of_turn, system_prompt=_system_prompt(template, texts))


def _system_prompt(template: ChatTemplate, texts: list[str]) -> str | None:
    """Return the system prompt that all rendered chats have, unless the template prints it by default."""
    messages = [{"role": "system", "content": MARK}, {"role": "user", "content": MARK}]
    try:
        before, after, _ = template.render(Conversation([]), messages).split(MARK)
        default = template.render(Conversation([]), messages[1:]).partition(MARK)[0]
    except ValueError:
        return None
    if not after.strip() or not all(before in text and after in text for text in texts):
        return None
    prompt, *others = {text[text.index(before) + len(before) :].partition(after)[0] for text in texts}
    return None if others or prompt in default or template.answer_start(prompt) else prompt


def _some_samples(corpus: Corpus) -> list[Sample]:
    indices = np.unique(np.linspace(0, len(corpus.train) - 1, INSPECTED_SAMPLES, dtype=int))
    return [corpus.train.sample(int(index)) for index in indices]


def _used_tokens(source: Any) -> tuple[set[int], set[int]]:
    """Return the tokens that occur in the inputs and in the labels."""
    if isinstance(source, RowSamples):
        arrays = (source.selection.cache.values(name) for name in ("input_ids", "labels"))
        inputs, labels = (_distinct(np.array_split(each, len(each) // _CHUNK_TOKENS + 1)) for each in arrays)
        return inputs, labels
    end = min(len(source.stream), MAX_STREAM_TOKENS)
    tokens = _distinct(source.stream.read(at, min(at + _CHUNK_TOKENS, end)) for at in range(0, end, _CHUNK_TOKENS))
    return tokens, tokens


def _distinct(chunks: Iterable[np.ndarray]) -> set[int]:
    return {token for chunk in chunks for token in np.flatnonzero(np.bincount(chunk[chunk >= 0])).tolist()}


def _most_common(values: Iterable[Any]) -> Any:
    return Counter(values).most_common(1)[0][0]
