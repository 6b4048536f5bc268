"""Each task's loss computed with transformers alone, one unpadded sample at a time, and compared with a run's."""

import json
from pathlib import Path

import numpy as np
import torch
import transformers
from PIL import Image
from torch.nn.functional import cross_entropy

from support.pretrained import chat, write_rows
from trainingkit.cli.export import export
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.trainer import Trainer

CLASSES = ["early", "late"]
WINDOW = 24
MODEL_CLASSES = {
    "causal_lm": "AutoModelForCausalLM",
    "sft": "AutoModelForCausalLM",
    "masked_lm": "AutoModelForMaskedLM",
    "text_classification": "AutoModelForSequenceClassification",
    "seq2seq": "AutoModelForSeq2SeqLM",
    "image_classification": "AutoModelForImageClassification",
}


def sentence(number: int) -> str:
    return f"The parcel {number} is{' very' * (number % 4)} {CLASSES[number % 2]}."


def picture(number: int) -> Image.Image:
    return Image.fromarray(np.random.default_rng(number).integers(0, 256, (30, 40 + number, 3), dtype=np.uint8))


def write_data(task: str, path: Path, numbers: range) -> Path:
    """Write the samples with these numbers in the task's dataset format, and return the dataset's path."""
    if task == "image_classification":
        for number in numbers:
            (path / CLASSES[number % 2]).mkdir(parents=True, exist_ok=True)
            picture(number).save(path / CLASSES[number % 2] / f"{number}.png")
        return path
    row = {
        "sft": lambda n: {"id": f"conv_{n}", "messages": chat(n)},
        "text_classification": lambda n: {"text": sentence(n), "label": CLASSES[n % 2]},
        "seq2seq": lambda n: {"source": sentence(n), "target": sentence(n + 1)[11:]},
    }.get(task, lambda n: {"text": sentence(n)})
    return write_rows(path.with_suffix(".jsonl"), map(row, numbers))


def chat_labels(tokenizer, messages) -> tuple[list[int], list[int]]:
    """Label everything from the end of each generation prompt through the next EOS."""
    ids = tokenizer.apply_chat_template(messages)["input_ids"]
    labels = [-100] * len(ids)
    for turn, message in enumerate(messages):
        if message["role"] == "assistant":
            start = len(tokenizer.apply_chat_template(messages[:turn], add_generation_prompt=True)["input_ids"])
            end = ids.index(tokenizer.eos_token_id, start) + 1
            labels[start:end] = ids[start:end]
    return ids, labels


def reference_samples(task: str, folder: Path, numbers: range, source):
    """Yield the inputs, and the target of each row of logits. Only the random mask is taken from `source`."""
    if task == "image_classification":
        processor = transformers.AutoImageProcessor.from_pretrained(folder)
        yield from (({"pixel_values": processor(picture(n))["pixel_values"][0]}, [n % 2]) for n in numbers)
        return
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    texts = [tokenizer.encode(sentence(n), add_special_tokens=False) for n in numbers]
    if task == "sft":
        for ids, labels in (chat_labels(tokenizer, chat(n)) for n in numbers):
            yield {"input_ids": ids}, [*labels[1:], -100]
    elif task == "text_classification":
        yield from (({"input_ids": tokenizer.encode(sentence(n))}, [n % 2]) for n in numbers)
    elif task == "seq2seq":
        for encoded in (tokenizer(sentence(n), text_target=sentence(n + 1)[11:]) for n in numbers):
            yield dict(encoded), encoded["labels"]
    elif task == "causal_lm":
        bos, stream = tokenizer.encode(""), [id_ for ids in texts for id_ in (*ids, tokenizer.eos_token_id)]
        for start in range(0, len(stream) - 1, WINDOW - len(bos)):
            ids = (bos + stream[start:])[:WINDOW]
            yield {"input_ids": ids}, [*ids[1:], -100]
    else:
        stream = [id_ for ids in texts for id_ in (*ids, tokenizer.sep_token_id)]
        for index, start in enumerate(range(0, len(stream) - 1, WINDOW - 2)):
            ids = [tokenizer.cls_token_id, *stream[start : start + WINDOW - 2], tokenizer.sep_token_id]
            drawn = source.sample(index)
            hidden = drawn["labels"] != -100
            yield {"input_ids": np.where(hidden, drawn["input_ids"], ids)}, np.where(hidden, ids, -100)


@torch.no_grad()
def reference_loss(task: str, folder: Path, numbers: range, source, *, seed: int | None = None) -> float:
    """Load `folder` with from_pretrained and return its mean loss. `seed` initializes a new classification head."""
    head = {}
    if seed is not None and task.endswith("classification"):
        torch.manual_seed(seed)
        head = {"num_labels": len(CLASSES), "ignore_mismatched_sizes": True}
    model = getattr(transformers, MODEL_CLASSES[task]).from_pretrained(folder, dtype=torch.float32, **head)
    if seed is None and task.endswith("classification"):
        assert model.config.id2label == dict(enumerate(CLASSES))
    total, count = 0.0, 0
    for inputs, targets in reference_samples(task, folder, numbers, source):
        logits = model(**{name: torch.as_tensor(values)[None] for name, values in inputs.items()}).logits
        total += cross_entropy(logits.flatten(0, -2), torch.as_tensor(targets), reduction="sum").item()
        count += sum(int(target != -100) for target in targets)
    return total / count


def compare_with_transformers(task: str, model: Path, tmp: Path, *settings: str) -> dict[str, tuple[float, float]]:
    """Train one step on all samples of a model without dropout, export it, and return (ours, reference) losses."""
    train, validation = range(4), range(4, 7)
    overrides = [
        f"model.path={model}",
        f"data.path={write_data(task, tmp / 'train', train)}",
        f"data.validation_path={write_data(task, tmp / 'held', validation)}",
        f"run.folder={tmp / 'run'}",
        *([f"data.seq_len={WINDOW}"] if task.endswith("_lm") else []),
        *("run.steps=1", "run.device=cpu", "run.threads=1", "precision.compute=fp32", "schedule.kind=constant"),
        "eval.samples=0",
        *settings,
    ]
    corpus = open_data(Trainer("finetune", overrides).recipe)
    assert corpus.info.objective == task
    accumulate = 2 - len(corpus.train) % 2
    batch = [f"batch.size={len(corpus.train) // accumulate}", f"step.accumulate={accumulate}"]
    trainer = Trainer("finetune", overrides + batch)
    result = trainer.fit()
    records = map(json.loads, (tmp / "run/metrics/rank-0.jsonl").read_text().splitlines())
    first = next(record["loss"] for record in records if "grad_norm" in record)
    assert export(tmp / "run", tmp / "export", merge=True, dtype="fp32") == 0
    return {
        "first": (first, reference_loss(task, model, train, corpus.train, seed=trainer.recipe.run.seed)),
        "validation": (result.metrics["loss"], reference_loss(task, tmp / "export", validation, corpus.validation)),
    }
