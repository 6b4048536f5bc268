"""Train a small Llama on several split replicas in the test pool, and the same model in plain PyTorch."""

from __future__ import annotations

import contextlib
import functools
import json
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn

from parallel import combinations
from parallel.mesh_runs import model_of
from support.clocks import ManualTime, shifted_step_clock
from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.data.order import SampleOrder
from trainingkit.trainer.layout import layout_choice
from trainingkit.trainer.layout.layout_choice import LayoutChoice

SAMPLES, LENGTH, SEED = 61, 12, 3
SAMPLE_S = 100.0
"""The simulated time of one sample in one block. Real delays are negligible beside it."""
_PATCHES = contextlib.ExitStack()
SETTINGS = {
    "model.kind": "python",
    "model.ref": f"{combinations.__file__}:tied",
    "data.kind": "python",
    "data.ref": f"{__file__}:masked_rows",
    "optimizer.kind": "sgd",
    "optimizer.lr": combinations.LR,
    "optimizer.momentum": 0.5,
    "optimizer.weight_decay": 0.0,
    "schedule.kind": "constant",
    "schedule.warmup_steps": 0,
    "step.clip_norm": 0.0,
    "precision.compute": "fp32",
    "sync.codec": "none",
    "eval.every": 0,
    "run.steps": 3,
    "run.seed": SEED,
    "run.threads": 1,
    "run.tune": False,
    "run.device": "cpu",
}


def masked_rows() -> tuple[list[Any], list[Any]]:
    """Return training and validation samples whose numbers of labels differ."""
    tokens = torch.randint(3, 50, (SAMPLES, LENGTH), generator=torch.Generator().manual_seed(2))
    samples = [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(LENGTH) > 1 + index % LENGTH, -100)}
        for index, row in enumerate(tokens)
    ]
    return samples, samples[:2]


def slower_on_second_host() -> nn.Module:
    """Return the usual model. On this process's step clock, it takes three times as long in the folder `h1`."""
    clock = ManualTime()
    _PATCHES.enter_context(shifted_step_clock(clock.monotonic))
    sample_s = 3 * SAMPLE_S if Path.cwd().name == "h1" else SAMPLE_S
    model = combinations.tied()
    for name, module in model.named_modules():
        if name.endswith(".mlp"):
            module.register_forward_hook(lambda _module, _args, output: clock.sleep(sample_s * len(output)))
    return model


def needs_all_ranks() -> nn.Module:
    """Return the usual model. Building it makes "auto" shard over all ranks, as for one that fits in no other way."""
    if dist.is_initialized():
        choice = LayoutChoice({"shard": dist.get_world_size()}, "nothing else fits")
        _PATCHES.enter_context(mock.patch.object(layout_choice, "LayoutChoice", lambda *_, **__: choice))
    return combinations.tied()


def write_recipe(folder: Path, settings: dict[str, Any]) -> str:
    """Write `SETTINGS` with these changes to a recipe file, and return its path. None removes a setting."""
    path = folder / "recipe.toml"
    chosen = {key: value for key, value in (SETTINGS | settings).items() if value is not None}
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in chosen.items()))
    return str(path)


def make_recipe(folder: Path, settings: dict[str, Any]) -> Recipe:
    return load_recipe(write_recipe(folder, settings))


@functools.cache
def train_plainly(samples_per_step: int, steps: int, *, lr: float = combinations.LR) -> nn.Module:
    """Train in one process, with each step's samples in one batch. Callers must not change the result."""
    model = combinations.tied().train()
    rows = masked_rows()[0]
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)
    for step in range(steps):
        indices = SampleOrder(SAMPLES, SEED).indices(step * samples_per_step, samples_per_step)
        optimizer.zero_grad()
        model(**torch.utils.data.default_collate([rows[index] for index in indices])).loss.backward()
        optimizer.step()
    return model


def update_error(run: Path, samples_per_step: int, steps: int, *, lr: float = combinations.LR) -> float:
    """Return the largest difference of a parameter from `train_plainly`, relative to its whole update."""
    saved = model_of(run)
    start = combinations.tied().state_dict()
    model = train_plainly(samples_per_step, steps, lr=lr)
    trained = {name: each.detach() for name, each in model.named_parameters()}
    return max(
        float((saved[f"model/{name}"] - each).norm() / (each - start[name]).norm()) for name, each in trained.items()
    )
