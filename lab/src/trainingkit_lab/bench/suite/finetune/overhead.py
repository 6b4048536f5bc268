"""Measure the time that a LoRA micro-batch spends in Python and PyTorch's dispatcher, which no GPU can shorten.

It times forward and backward on the same architecture with tiny hidden sizes, so that compute time is negligible.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch

from trainingkit.core.logging import LOG
from trainingkit.device import synchronize
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.lora import LoraSection, add_adapters
from trainingkit.precision.compute import forward_context
from trainingkit.tuning import time_interleaved

NARROW = {"hidden_size": 32, "intermediate_size": 32, "moe_intermediate_size": 32, "vocab_size": 32}
NARROW |= {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 16}
NARROW |= dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0)
TOKENS = 8


def python_seconds(model_folder: Path, device: torch.device, compute: str) -> dict[str, float]:
    """Time a micro-batch of a shrunken model with "fused" and "unfused" layers. Return {} if that model fails."""
    try:
        passes = {name: _tiny_step_fn(model_folder, device, compute, name == "fused") for name in ("fused", "unfused")}
        seconds = time_interleaved(passes, wait=partial(synchronize, device))
    except Exception as error:  # A model's own code can reject these sizes with any exception type.
        LOG.warning("The Python time per micro-batch is not measured for this model: %s", error)
        return {}
    return {name: min(each) for name, each in seconds.items()}


def _tiny_step_fn(model_folder: Path, device: torch.device, compute: str, fused: bool) -> Callable[[], None]:
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.from_pretrained(model_folder, trust_remote_code=False).get_text_config()
    config.update({name: value for name, value in NARROW.items() if hasattr(config, name)})
    model: Any = AutoModelForCausalLM.from_config(config, dtype=torch.float32, trust_remote_code=False)
    add_adapters(model, LoraSection(rank=8))
    for fusion in find_fusions(model) if fused else ():
        fusion.install(FUSED)
    model.to(device).train()
    tokens = torch.arange(1, 1 + TOKENS, device=device)[None]

    def run() -> None:
        with forward_context(compute, device):
            loss = model(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()

    return run
