"""Two ordinary Trainer runs that record their losses, step times and peak memory: `trainer_script.py SIZES_AS_JSON`.

"default" trains LoRA on padded batches with activation checkpointing. "tuned" trains all weights without padding or
checkpointing, with Liger's kernels if they are installed, and otherwise with PyTorch's RMSNorm kernel.
"""

from __future__ import annotations

import gc
import importlib.util
import json
import random
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from trainingkit.device import gpu_supports, peak_allocated_bytes, reset_peak_allocated, synchronize

SCRIPTS = ("default", "tuned")
RESULT_FILE = "result.json"
VOCABULARY = 1024
USED_TOKENS = 16
"""The samples count through this many tokens, so that the loss falls within a few steps."""
WARMUP_STEPS = 3


def train(name: str, sizes: dict[str, int]) -> dict[str, Any]:
    """Run one of `SCRIPTS`, and return its measurements. `sizes` holds the fields of `workload.Workload`."""
    import transformers

    device = torch.device("cuda", 0)
    ends_s: list[float] = []

    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            synchronize(device)
            ends_s.append(time.perf_counter())

    transformers.set_seed(0)
    is_tuned = name == "tuned"
    has_bf16 = gpu_supports(device, torch.bfloat16)
    args = transformers.TrainingArguments(
        "out",
        max_steps=WARMUP_STEPS + sizes["rounds"],
        per_device_train_batch_size=sizes["batch"],
        learning_rate=(0.2 if is_tuned else 0.6) / sizes["hidden"] / sizes["layers"] ** 2,
        bf16=has_bf16,
        fp16=not has_bf16,
        gradient_checkpointing=not is_tuned,
        use_liger_kernel=is_tuned and importlib.util.find_spec("liger_kernel") is not None,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    shortest = sizes["seq_len"] if is_tuned else sizes["seq_len"] // 4
    rows = [_sample(random.randint(shortest, sizes["seq_len"])) for _ in range(args.max_steps * sizes["batch"])]
    trainer = transformers.Trainer(_build_model(sizes, is_tuned=is_tuned), args, _collate, rows, callbacks=[Clock()])
    gc.collect()
    reset_peak_allocated(device)
    trainer.train()
    return {
        "losses": [entry["loss"] for entry in trainer.state.log_history if "loss" in entry],
        "step_s": [end - start for start, end in pairwise(ends_s[WARMUP_STEPS - 1 :])],
        "peak_bytes": peak_allocated_bytes(device),
    }


def _build_model(sizes: dict[str, int], *, is_tuned: bool) -> Any:
    from peft import LoraConfig, get_peft_model
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=sizes["hidden"],
        intermediate_size=3 * sizes["hidden"],
        num_hidden_layers=sizes["layers"],
        num_attention_heads=8,
        num_key_value_heads=2,
        use_cache=False,
    )
    model = LlamaForCausalLM(config)
    if not is_tuned:
        return get_peft_model(model, LoraConfig(lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"))
    for name, module in list(model.named_modules()):
        if type(module).__name__ == "LlamaRMSNorm":
            model.set_submodule(name, torch.nn.RMSNorm(config.hidden_size, config.rms_norm_eps))
    return model


def _sample(length: int) -> dict[str, torch.Tensor]:
    return {"input_ids": 1 + (torch.arange(length) + random.randrange(USED_TOKENS)) % USED_TOKENS}


def _collate(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    tokens = pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": tokens.masked_fill(tokens == 0, -100)}


if __name__ == "__main__":
    results = {name: train(name, json.loads(sys.argv[1])) for name in SCRIPTS}
    Path(RESULT_FILE).write_text(json.dumps(results), encoding="utf-8")
