"""Measure how 8-bit optimizer states affect the loss of a short training run on real text.

A second fp32 run, whose initial weights are perturbed by one part in a million, gives the noise level. Its loss differs
by up to 1 %, so a few seeds can reveal only larger gaps.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.bench.stats import Interval, mean_interval
from trainingkit.config.recipe import load_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Pace
from trainingkit.data.batch import eval_batches
from trainingkit.data.loader import Loader
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.state.rng import seed_all

FP32, AGAIN, SMALL = "fp32", "fp32_again", "8bit"
STATES = (FP32, AGAIN, SMALL)
PERTURBATION = 1e-6
STEPS = 160
SAMPLES = 256
SETTINGS = (
    "workers=1",
    f"run.steps={STEPS}",
    "run.log_every=0",
    "snapshot.every=0",
    "precision.compute='fp32'",
    "model.layers=2",
    "model.hidden=128",
    "model.feed_forward=352",
    "data.seq_len=64",
)


def measure(folder: Path, *, seeds: int, budget_s: float, report: Pace) -> list[dict[str, Any]]:
    """Return one row of losses per seed. Seeds after the first are skipped if they would exceed `budget_s`."""
    began_s, rows = time.monotonic(), []
    for seed in range(seeds):
        spent_s = time.monotonic() - began_s
        if seed and spent_s * (seed + 1) / seed > budget_s:
            break
        losses = {}
        for number, states in enumerate(STATES):
            report("trainings", (seed + number / len(STATES)) / seeds, seed=seed, states=states)
            losses[states] = _loss(folder / f"{states}-{seed}", states, seed)
        rows.append({"part": "training", "way": f"seed {seed}", **{f"loss_{k}": v for k, v in losses.items()}})
    return rows


def gap(rows: list[dict[str, Any]]) -> Interval:
    """Return the relative loss increase of 8-bit states over the two fp32 runs, with its 90 % interval."""
    return mean_interval([2 * row["loss_8bit"] / (row["loss_fp32"] + row["loss_fp32_again"]) - 1 for row in rows])


def noise(rows: list[dict[str, Any]]) -> float:
    """Return the mean relative difference between the losses of the two fp32 runs."""
    return statistics.fmean(abs(row["loss_fp32_again"] / row["loss_fp32"] - 1) for row in rows)


def _loss(folder: Path, states: str, seed: int) -> float:
    state_format = SMALL if states == SMALL else FP32
    recipe = load_recipe("default", [*SETTINGS, f"optimizer.states='{state_format}'", f"run.seed={seed}"])
    session = open_session(recipe, run=RunFolder(folder))
    corpus = recipe.data_section().open()
    seed_all(seed)
    model = recipe.model_section().build(corpus.info).to(session.device).train()
    if states == AGAIN:
        _perturb(model)
    optimizer = recipe.optimizer_section().build(model)
    rate = RecipeSchedule(optimizer, recipe.schedule_section(), STEPS)
    with Kit(session, model, optimizer, recipe, rate=rate, data=corpus.info) as kit:
        for batch in kit.batches(Loader(corpus.train, recipe.batch.size, seed, 0, 1)):
            kit.step(call_model, batch)
        return kit.evaluate(eval_batches(corpus.validation, recipe.batch.size, limit=SAMPLES))["loss"]


@torch.no_grad()
def _perturb(model: nn.Module) -> None:
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        change = torch.randn(parameter.shape, generator=generator).to(parameter.device)
        parameter.mul_(1 + PERTURBATION * change)
