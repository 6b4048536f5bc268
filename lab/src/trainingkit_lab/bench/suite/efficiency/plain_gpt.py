"""The baseline of the case "pretrain": a GPT-2 decoder in a plain PyTorch loop, with nanoGPT's training settings.

Its start-up is timed, so it imports neither transformers nor the trainer, and reads tokens that are already prepared.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, gelu, linear, scaled_dot_product_attention

from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.machine import has_fast_bf16
from trainingkit_lab.bench.loop import StockLoop
from trainingkit_lab.bench.suite.efficiency.pretraining import Launch, Outcome
from trainingkit_lab.bench.workers import Worker

WARMUP_SHARE, FINAL_LR_SHARE = 0.05, 0.1


@dataclass(frozen=True)
class GptJob:
    """The inputs of a plain GPT run: its settings, the arguments of `Gpt`, and the file of tokenized data."""

    launch: Launch
    shape: dict[str, int]
    tokens_file: Path


class Block(nn.Module):
    """Causal self-attention and a GELU MLP, each after a LayerNorm, without biases."""

    def __init__(self, width: int, heads: int, mlp_width: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width, bias=False), nn.LayerNorm(width, bias=False)
        self.qkv, self.attention_out = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.mlp_in, self.mlp_out = nn.Linear(width, mlp_width, bias=False), nn.Linear(mlp_width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Transform activations [batch, seq_len, width]."""
        projections = self.qkv(self.attention_norm(x)).chunk(3, -1)
        query, key, value = (each.unflatten(-1, (self.heads, -1)).transpose(1, 2) for each in projections)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp_out(gelu(self.mlp_in(self.mlp_norm(x))))


class Gpt(nn.Module):
    """A decoder with learned positions, a tied head and GPT-2's initialization."""

    def __init__(self, vocab_size: int, seq_len: int, layers: int, width: int, heads: int, mlp_width: int) -> None:
        super().__init__()
        self.embedding, self.positions = nn.Embedding(vocab_size, width), nn.Parameter(torch.empty(seq_len, width))
        self.blocks = nn.Sequential(*(Block(width, heads, mlp_width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02 / math.sqrt(2 * layers if "_out." in name else 1))

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the mean loss of predicting each token but the first."""
        hidden = self.norm(self.blocks(self.embedding(tokens) + self.positions[: tokens.shape[1]]))[:, :-1]
        return cross_entropy(linear(hidden, self.embedding.weight).flatten(0, 1), tokens[:, 1:].flatten())


def matching_shape(config: Mapping[str, Any], parameters: int, seq_len: int) -> dict[str, int]:
    """Return the arguments of a `Gpt` with the depth and width of `config`, and an MLP that matches `parameters`."""
    width, layers, vocab_size = config["hidden_size"], config["num_hidden_layers"], config["vocab_size"]
    per_mlp = (parameters - (vocab_size + seq_len) * width) / layers - 4 * width**2
    shape = {"vocab_size": vocab_size, "seq_len": seq_len, "layers": layers, "width": width}
    return shape | {"heads": config["num_attention_heads"], "mlp_width": 16 * round(per_mlp / (2 * width) / 16)}


def train(job: GptJob, worker: Worker) -> Outcome:
    """Train with fused AdamW and a cosine schedule, evaluate once, and save the weights."""
    launch, (samples, validation) = job.launch, torch.load(job.tokens_file, weights_only=True)
    keep_freed_memory()
    torch.manual_seed(launch.seed)
    model, steps = Gpt(**job.shape), max(2, launch.tokens // (launch.batch * samples.shape[1]))
    groups = [
        {"params": [each for each in model.parameters() if each.dim() == dim], "weight_decay": decay}
        for dim, decay in ((2, 0.1), (1, 0.0))
    ]
    compiled: Any = torch.compile(model) if launch.compiled else model
    loop = StockLoop(
        compiled,
        torch.optim.AdamW(groups, launch.lr, betas=(0.9, 0.99), fused=True),
        loss=lambda module, batch: module(batch),
        forward_context=partial(torch.autocast, "cpu", torch.bfloat16, enabled=has_fast_bf16()),
        clip_norm=1.0,
        lr_factor=lambda step: _lr_factor((step + 1) / steps),
    )
    order = torch.cat([torch.randperm(len(samples)) for _ in range(math.ceil(steps * launch.batch / len(samples)))])
    clock_s = [time.monotonic()]
    for indices in order.split(launch.batch)[: min(steps, launch.max_steps or steps)]:
        loop.step(samples[indices].long())
        clock_s.append(time.monotonic())
    with torch.no_grad(), loop.forward_context():
        loss = statistics.fmean([model(row[None]).item() for row in validation], [len(row) - 1 for row in validation])
    torch.save(model.state_dict(), worker.folder / "model.pt")
    return Outcome.from_clock(clock_s, loss, launch.batch * samples.shape[1])


def _lr_factor(progress: float) -> float:
    if progress < WARMUP_SHARE:
        return progress / WARMUP_SHARE
    cosine = math.cos(math.pi * (progress - WARMUP_SHARE) / (1 - WARMUP_SHARE))
    return FINAL_LR_SHARE + (1 - FINAL_LR_SHARE) * (1 + cosine) / 2
