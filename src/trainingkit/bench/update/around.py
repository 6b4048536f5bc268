"""Measure the overhead of `kit.step` over an equivalent plain PyTorch loop, in one process on one thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from trainingkit.bench.paired import Plan, Turns
from trainingkit.bench.paired import measure as take_turns
from trainingkit.config.recipe import load_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model, find_loss
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.state.rng import seed_all

PLAIN, TWIN, KIT = "plain loop", "plain loop again", "kit.step"
TARGET_STEP_S = 0.030
MOST_SAMPLES = 256
TURN_STEPS = 12
SETTINGS = (
    "workers=1",
    "run.threads=1",
    "run.steps=1000000",
    "run.log_every=0",
    "step.clip_norm=0",
    "precision.compute='fp32'",
    "model.layers=2",
    "model.hidden=128",
    "model.feed_forward=352",
    "data.seq_len=64",
)
"""A decoder with about 0.4 M parameters, which processes a few hundred bytes of text in a 30 ms step."""
Batch = dict[str, Tensor]
Step = Callable[[Batch], None]


def measure(folder: Path, *, budget_s: float) -> tuple[Plan, Turns, dict[str, Any]]:
    """Time both loops in alternating trials, with a batch size at which a step takes about 30 ms."""
    recipe = load_recipe("default", SETTINGS)
    session = open_session(recipe, run=RunFolder(folder / "step"))
    corpus = recipe.data_section().open()

    def build() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        seed_all(0)
        model = recipe.model_section().build(corpus.info).to(session.device).train()
        return model, recipe.optimizer_section().build(model)

    batch = next(eval_batches(corpus.train, MOST_SAMPLES, limit=MOST_SAMPLES))
    with Kit(session, *build(), recipe, data=corpus.info) as kit:
        steps: dict[str, Step] = {PLAIN: _plain(*build()), TWIN: _plain(*build())}
        steps[KIT] = lambda part: _discard(kit.step(call_model, part))
        part = _slice_for_target_time(steps[PLAIN], batch)

        def turn(name: str) -> float:
            step = steps[name]
            step(part)
            began_s = time.perf_counter()
            for _ in range(TURN_STEPS):
                step(part)
            return (time.perf_counter() - began_s) / TURN_STEPS

        plan = Plan(PLAIN, TWIN, (KIT,), rounds=12, budget_s=budget_s / (TURN_STEPS + 1))
        return plan, take_turns(plan, turn), {"samples_of_a_step": len(next(iter(part.values())))}


def _plain(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> Step:
    def step(batch: Batch) -> None:
        loss = find_loss(call_model(model, batch))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        loss.item()

    return step


def _slice_for_target_time(step: Step, batch: Batch) -> Batch:
    """Return the slice of the batch whose step time is closest to 30 ms."""
    taken: dict[int, float] = {}
    for exponent in range(MOST_SAMPLES.bit_length()):
        part = {name: tensor[: 2**exponent] for name, tensor in batch.items()}
        step(part)
        began_s = time.perf_counter()
        step(part)
        taken[2**exponent] = time.perf_counter() - began_s
        if taken[2**exponent] > TARGET_STEP_S:
            break
    samples = min(taken, key=lambda count: abs(taken[count] - TARGET_STEP_S))
    return {name: tensor[:samples] for name, tensor in batch.items()}


def _discard(_loss: float) -> None:
    return None
