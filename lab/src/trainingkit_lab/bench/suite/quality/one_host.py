"""The runs of `bench quality --ranks`: the trainer on several ranks against one worker, on the same global batches.

The runs are not timed, so other work may run meanwhile. Each is cached under a hash of its recipe and data.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.cluster.machine import describe_versions
from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import load_recipe, read_recipe
from trainingkit.core.errors import StepError
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.trainer.setup.open_data import open_data
from trainingkit_lab.bench import curves
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.curves import Run
from trainingkit_lab.bench.result import hash_settings, require_writable
from trainingkit_lab.bench.throughput import STEADY
from trainingkit_lab.bench.trial import TrainingTrial
from trainingkit_lab.bench.workers import Worker

ONE_HOST = "one host"
FIXED = STEADY | {"run.threads": 1, "run.device": "cpu", "snapshot.every": 0, "snapshot.keep_best": False}
FIXED |= {"eval.samples": 128, "run.tune": False}
NOTES = ["Kept is the fall of the validation loss divided by its fall on one host, with the same seed and batches."]


def measure(
    name: str, overrides: Sequence[str], codecs: Sequence[str], ranks: int, seeds: int, cache: Path, context: Context
) -> list[dict[str, Any]]:
    """Train the recipe `name` on one worker and, if `ranks` > 1, with each codec. Return a row per run and seed.

    Raises:
        ConfigError, DataError, ModelError: If a setting or an input cannot be used.
        StepError: If one worker did not lower the loss, or a run diverged.
    """
    require_writable(cache)
    shared = [*as_overrides(FIXED), *overrides]
    recipe = load_recipe(name, shared)
    recipe.model_section().download()
    info = open_data(recipe).info
    alone = {"sync.codec": NO_CODEC} | ({} if recipe.batch.global_size else {"batch.size": recipe.batch.size * ranks})
    contenders = {ONE_HOST: (1, alone)} | {codec: (ranks, {"sync.codec": codec}) for codec in codecs if ranks > 1}
    jobs = {
        (label, seed): (workers, [*shared, *as_overrides(settings | {"run.seed": seed})])
        for seed in range(seeds)
        for label, (workers, settings) in contenders.items()
    }
    recipes = {key: load_recipe(name, own) for key, (_, own) in jobs.items()}  # refuses a wrong codec before any run
    runs: dict[tuple[str, int], Run] = {}
    for (label, seed), (workers, own) in jobs.items():
        identity = [recipes[label, seed].model_dump(mode="json"), workers, info.summary(), describe_versions()]
        path = cache / f"{recipe.name}-seed{seed}-{hash_settings(identity)[:16]}.json"
        watch = curves.show_progress(context.show, f"seed {seed}, {label}", recipe.total_steps(info, ranks))
        measure_run = partial(curves.train_on_loopback, train, (name, own), workers, watch)
        runs[label, seed] = context.store.get(path, Run, measure_run, info.sha256)
    return [_comparison_row(label, seed, run, runs[ONE_HOST, seed]) for (label, seed), run in runs.items()]


def with_extra_steps(rows: Sequence[dict[str, Any]], shorter: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add the fraction of extra steps with which each run would reach one host's loss.

    The loss is taken to be a power of the steps. Its exponent comes from one host's `shorter` runs.

    Raises:
        StepError: If those did not end at a higher loss.
    """
    alone = [row for row in rows if row["codec"] == ONE_HOST]
    gap = statistics.fmean(math.log(short["loss"] / full["loss"]) for short, full in zip(shorter, alone, strict=True))
    if gap <= 0:
        raise StepError(
            "More steps did not lower one host's loss, so extra steps cannot be estimated.",
            field="--extra-steps",
            next_step="Change --steps or the learning rate, or remove --extra-steps.",
        )
    exponent = math.log(alone[0]["steps"] / shorter[0]["steps"]) / gap
    return [row | {"extra_steps": row["loss_vs_one_host"] ** exponent - 1} for row in rows]


def train(job: tuple[str, list[str]], worker: Worker) -> Run | None:
    """Train a recipe with overrides on this rank. The trainer writes the loss curve to the run folder."""
    TrainingTrial(read_recipe(*job)).fit(worker)


def _comparison_row(label: str, seed: int, run: Run, alone: Run) -> dict[str, Any]:
    first_loss = alone.losses[0][1]
    if run.final_loss is None or alone.final_loss is None or alone.final_loss >= first_loss:
        raise StepError(
            "A run diverged, or one host did not lower the validation loss.",
            field="--codec",
            found=f"{first_loss:.4f} before and {run.final_loss} after training, for {label} with seed {seed}",
            next_step="Change the learning rate or --steps, or leave out this codec. The other runs are cached.",
        )
    return {
        "codec": label,
        "seed": seed,
        "steps": run.steps,
        "labels_per_step": round(alone.tokens),
        "first_loss": first_loss,
        "loss": run.final_loss,
        "loss_vs_one_host": run.final_loss / alone.final_loss,
        "kept": (first_loss - run.final_loss) / (first_loss - alone.final_loss),
        "sent_bytes": round(run.sent_bytes),
    }
