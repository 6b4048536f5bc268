"""The pretrained models and the data of the life-cycle test. Uses only PyTorch, transformers and peft."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import transformers
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from lifecycle.cases import GLOBAL_BATCH, STEPS, Case
from support.pretrained import tiny_chat_model, tiny_encoder, tiny_image_model

Batch = dict[str, torch.Tensor]
ROWS, VALIDATION_ROWS, LENGTH, CLASSES, IGNORED = STEPS * GLOBAL_BATCH, 3, 10, 5, -100
WIDE = 256
"""The width of the largest layers. Half of such a matrix is still large enough for codecs and 8-bit states."""
LORA_RANK, LORA_ALPHA = 32, 32

_AUTO_CLASSES = {"encoder": "AutoModelForMaskedLM", "vision": "AutoModelForImageClassification"}


def save_pretrained(case: Case, folder: Path) -> Path:
    """Save the case's model in bf16, as published models are."""
    config = {"num_hidden_layers": case.blocks, "intermediate_size": WIDE, "initializer_range": 0.08}
    if case.family == "tied":
        config |= {"tie_word_embeddings": True, "num_key_value_heads": 2}
    if case.family == "moe":
        config |= {"model_class": transformers.MixtralForCausalLM, "num_local_experts": 4, "intermediate_size": 48}
        config |= {"head_dim": WIDE // 4, "num_key_value_heads": 4}
        config |= {"output_router_logits": True, "router_aux_loss_coef": 0.1}
    save = {"encoder": tiny_encoder, "vision": tiny_image_model}.get(case.family, tiny_chat_model)
    return save(folder, dtype=torch.bfloat16, **config)


def load(case: Case, folder: Path) -> Any:
    """Load a complete model in fp32."""
    auto_class = getattr(transformers, _AUTO_CLASSES.get(case.family, "AutoModelForCausalLM"))
    model, report = auto_class.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not any(report.values()), report
    model.config.use_cache = False
    return model


def load_for_training(case: Case, folder: Path) -> Any:
    """Load the model and add the case's adapters, with the initial values that `run.seed = 0` gives them."""
    torch.manual_seed(0)
    model = load(case, folder)
    if case.adapter == "lora":
        from peft import LoraConfig, get_peft_model

        head = ["classifier"] if case.family == "vision" else None
        config = LoraConfig(r=LORA_RANK, lora_alpha=LORA_ALPHA, target_modules=wide_layers(model), modules_to_save=head)
        model = get_peft_model(model, config)
    return model.train()


def wide_layers(model: nn.Module) -> list[str]:
    """Return the names of the linear layers with `WIDE` inputs or outputs."""
    return [
        name for name, layer in model.named_modules() if isinstance(layer, nn.Linear) and WIDE in layer.weight.shape
    ]


def samples(family: str, padding: str) -> tuple[list[Batch], list[Batch]]:
    """Return the training and validation samples. The first input value of a sample encodes its index."""
    generator = torch.Generator().manual_seed(1)
    make = _image if family == "vision" else _text
    rows = [make(index, family, padding, generator) for index in range(ROWS + VALIDATION_ROWS)]
    # The load-balancing loss depends on how rows are batched, unless they are equal.
    return rows[:ROWS], rows[-1:] * VALIDATION_ROWS if family == "moe" else rows[ROWS:]


def indices_of(batch: Batch) -> list[int]:
    """Decode each sample's dataset index from its first input value."""
    first = batch["input_ids"][:, 0] if "input_ids" in batch else batch["pixel_values"][:, 0, 0, 0] * ROWS
    return first.long().tolist()


def collate(rows: list[Batch]) -> Batch:
    if "input_ids" not in rows[0]:
        return torch.utils.data.default_collate(rows)
    return {key: pad_sequence([row[key] for row in rows], True, IGNORED * (key == "labels")) for key in rows[0]}


def count_targets(case: Case, batch: Batch) -> int:
    """Return the denominator of the model's mean loss."""
    labels = batch["labels"][:, 1:] if case.family in ("tied", "moe") else batch["labels"]
    return int((labels != IGNORED).sum())


def _image(index: int, _family: str, padding: str, generator: torch.Generator) -> Batch:
    """Return a noisy image of its class. With padding, one image has no label."""
    label = index % 3
    pixels = torch.randn(3, 16, 16, generator=generator)
    pixels[label] += 0.2
    pixels[0, 0, 0] = index / ROWS
    return {"pixel_values": pixels, "labels": torch.tensor(IGNORED if padding == "padded" and index == 5 else label)}


def _text(index: int, family: str, padding: str, generator: torch.Generator) -> Batch:
    """Return a row of tokens. Ragged rows are padded per batch, so shapes differ between ranks and between steps."""
    length = LENGTH if padding == "unpadded" else (2, 4, LENGTH, 4, 2)[index % 5]
    tokens = torch.randint(40, 72, (length if padding == "ragged" else LENGTH,), generator=generator)
    tokens[0] = index
    positions = torch.arange(len(tokens))
    labeled = positions < length
    labels = tokens.masked_fill(~labeled, IGNORED)
    if family == "encoder":
        masked = positions % 2 == 1
        tokens, labels = tokens.masked_fill(masked, 3), labels.masked_fill(~masked, IGNORED)
    return {"input_ids": tokens, "attention_mask": labeled.long(), "labels": labels}
