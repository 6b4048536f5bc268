"""An ordinary Trainer script that fine-tunes LoRA adapters or all weights on chats, for `bench streaming`."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    default_data_collator,
    set_seed,
)

from trainingkit_lab.bench.suite.streaming.settings import CHAT_BATCH

SAVED = "saved"
LORA_STEPS = 200
FULL_STEPS = 100
"""The lengths of the corresponding jobs of `bench scale --parts pace`."""
LORA_LR = 2e-4
FULL_LR = 2e-5
"""The default rates of the recipe `finetune`."""
TOKENS = 48
HELD_OUT = 160
IGNORED_LABEL = -100


def read_chats(model: str, path: Path) -> Any:
    """Return the first `TOKENS` of each chat as a padded sample. The first `HELD_OUT` samples serve for validation."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    samples = []
    with path.open(encoding="utf-8-sig") as lines:
        for line in filter(str.strip, lines):
            text = "\n".join(f"{message['role']}: {message['content']}" for message in json.loads(line)["messages"])
            tokens = tokenizer(text).input_ids[:TOKENS]
            padding = TOKENS - len(tokens)
            samples.append({"input_ids": tokens + [0] * padding, "labels": tokens + [IGNORED_LABEL] * padding})
    return samples


@torch.no_grad()
def evaluate(model: str, data: Path, saved: Path, *, is_full: bool) -> float:
    """Return the validation loss of a saved model, or of saved adapters."""
    tuned = AutoModelForCausalLM.from_pretrained(saved if is_full else model, dtype=torch.float32)
    if not is_full:
        tuned = PeftModel.from_pretrained(tuned, saved)
    samples = read_chats(model, data)
    starts = range(0, HELD_OUT, CHAT_BATCH)
    batches = (default_data_collator(samples[start : start + CHAT_BATCH]) for start in starts)
    return fmean(tuned(**batch).loss.item() for batch in batches)


def main() -> None:
    """Train, and save the result in the working directory."""
    from transformers import Trainer, TrainingArguments  # The evaluation does not need this slow import.

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("data", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--length", type=float, default=1.0, help="multiplies the steps")
    parser.add_argument("--lr-scale", type=float, default=1.0)
    parser.add_argument("--batch", type=int, default=CHAT_BATCH, help="the samples of a step, which the workers divide")
    parser.add_argument("--full", action="store_true", help="train all weights")
    options = parser.parse_args()
    set_seed(options.seed)
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32)
    if not options.full:
        config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
        model = get_peft_model(model, config)
    arguments = TrainingArguments(
        "output",
        max_steps=round(options.length * (FULL_STEPS if options.full else LORA_STEPS)),
        per_device_train_batch_size=options.batch,
        learning_rate=options.lr_scale * (FULL_LR if options.full else LORA_LR),
        seed=options.seed,
        save_strategy="no",
        report_to="none",
    )
    trainer = Trainer(model, arguments, train_dataset=read_chats(options.model, options.data)[HELD_OUT:])
    trainer.train()
    trainer.save_model(SAVED)


if __name__ == "__main__":
    main()
