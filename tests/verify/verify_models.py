"""A small user model with optional traits, some harmless and some wrong under distribution, and its data."""

from __future__ import annotations

import threading

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional


class Classifier(nn.Module):
    """A small classifier. `trait` selects a behavior for `verify` to handle, such as batch norm or a crash."""

    def __init__(self, trait: str = "", width: int = 8) -> None:
        super().__init__()
        self.trait = trait
        self.body = nn.Linear(4, width)
        self.norm = nn.BatchNorm1d(width) if trait == "batch norm" else nn.Identity()
        self.dropout = nn.Dropout(0.3)
        self.head = nn.Linear(width, 3)
        self.gate = nn.Linear(4, 1, bias=False)
        self.unused = nn.Linear(2, 2, bias=False)
        self.shift = nn.Linear(4, 1, bias=False)  # Softmax ignores it, so its gradient is rounding noise.

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        rank = dist.get_rank() if dist.is_initialized() else 0
        if self.trait == "hang" and dist.is_initialized():
            print("hanging", flush=True)
            threading.Event().wait()
        if self.trait == "noise":
            x = x + torch.randn_like(x)
        if self.trait == "crash" and rank == 1:
            raise RuntimeError("only on the second rank")
        if self.trait == f"writes on rank {rank}" and dist.is_initialized() and self.training:
            self.unused.weight.data.add_(1.0)
        hidden = functional.dropout(self.dropout(self.norm(self.body(x)).tanh()), 0.2)
        logits = self.head(hidden) + self.shift(x)
        if self.trait == "sum":
            return functional.cross_entropy(logits, labels, reduction="sum")
        gate = self.gate(x)
        penalty = gate.mean().square() if self.trait == "batch mean" else gate.square().mean()
        loss = functional.cross_entropy(logits, labels) + penalty
        return loss * 0 if self.trait == "no gradient" else loss


class Points(torch.utils.data.Dataset):
    """A data set of 64 random points in three classes. With `augment`, a point differs at every read."""

    def __init__(self, augment: bool) -> None:
        self.augment = augment

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        generator = None if self.augment else torch.Generator().manual_seed(index)
        return {"x": torch.randn(4, generator=generator), "labels": torch.tensor(index % 3)}


def points(augment: bool = False) -> tuple[Points, Points]:
    """Return the training and validation sets for `Classifier`."""
    return Points(augment), Points(False)


def decoder(experts: bool = False) -> nn.Module:
    """Build a tiny Llama, or with `experts` a tiny Mixtral that has an auxiliary router loss."""
    from transformers import LlamaConfig, LlamaForCausalLM, MixtralConfig, MixtralForCausalLM

    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "attention_dropout": 0.1, "use_cache": False}
    if experts:
        routing = {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 0.1}
        return MixtralForCausalLM(MixtralConfig(**sizes, **routing))
    return LlamaForCausalLM(LlamaConfig(**sizes, tie_word_embeddings=True))


def tokens() -> tuple[list, list]:
    """Return training and validation samples of random tokens, with unequal numbers of labels."""
    rows = torch.randint(32, (64, 8), generator=torch.Generator().manual_seed(0))
    samples = [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(8) < index % 6, -100)}
        for index, row in enumerate(rows)
    ]
    return samples, samples[:8]
