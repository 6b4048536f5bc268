"""Compare the learning rates that `pretrain` derives with a quarter, half, twice and four times those rates.

Trains each size on each corpus five times, with all rates scaled together. The defaults take about 15 minutes per
corpus on one core. Finished runs are cached, so an interrupted command resumes.

Examples:
  trainingkit bench rates --json rates.json
  trainingkit bench rates --data corpus/ --sizes 10M,30M --tokens 200M
"""

from __future__ import annotations

import contextlib
import io
import itertools
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import Field

from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.store import machine_path

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

FACTORS = (0.25, 0.5, 1, 2, 4)
RATES = ("muon_lr", "lr")
STDLIB = "stdlib"
QUIET_SETTINGS = {"snapshot.every": 0, "run.log_every": 0, "run.tune": False}
FIXED_SETTINGS = QUIET_SETTINGS | {"eval.every": 0, "eval.samples": 256}


class RatesSettings(CachedSettings):
    """The options of `bench rates`."""

    data: tuple[str, ...] = Field(default=(STDLIB,), min_length=1)
    """Corpora, separated by commas: files, folders, or stdlib for the source of Python's standard library."""
    sizes: tuple[str, ...] = Field(default=("300K", "1M", "2M"), min_length=1)
    """Numbers of parameters, separated by commas."""
    tokens: str = "400K"
    """The token budget of each run."""
    seed: int = Field(default=0, ge=0)
    """Determines the initial weights and the data order."""


class FinalLoss(Section):
    """The validation loss at the end of one run."""

    bits_per_byte: float


def measure(settings: RatesSettings, context: Context) -> list[dict[str, Any]]:
    """Train at multiples of the default learning rates. Return a row of final bits per byte per corpus and size."""
    from trainingkit.config.local_settings import as_overrides
    from trainingkit.config.recipe import load_recipe
    from trainingkit_lab.bench.stdlib_text import write_stdlib_text

    folder, recipes, rows = settings.cache_folder("rates"), {}, []
    paths = {name: str(write_stdlib_text(folder / "stdlib.txt")) if name == STDLIB else name for name in settings.data}
    for size, corpus in itertools.product(settings.sizes, paths):
        target = {"data.path": paths[corpus], "pretrain.size": size, "pretrain.tokens": settings.tokens}
        recipes[corpus, size] = load_recipe(
            "pretrain", as_overrides(target | FIXED_SETTINGS | {"run.seed": settings.seed})
        )
    for (corpus, size), derived in recipes.items():
        info, rates = derived.data_section().open().info, {key: derived.optimizer[key] for key in RATES}
        row = {"corpus": corpus, "size": size, "steps": derived.run.steps, **rates}
        for number, factor in enumerate(FACTORS):
            context.show(Status(f"{size} on {corpus}", number / len(FACTORS), text=f"rates x{factor}"))
            optimizer = derived.optimizer | {key: factor * rate for key, rate in rates.items()}
            recipe = derived.model_copy(update={"optimizer": optimizer})
            work = [recipe.model, optimizer, recipe.schedule, recipe.batch.global_size, recipe.run.steps, settings.seed]
            path = machine_path(folder, work, info.sha256, info.seq_len)
            row[f"x{factor}"] = context.store.get(path, FinalLoss, partial(_train, recipe), info.sha256).bits_per_byte
        rows.append(row)
    return rows


def _train(recipe: Recipe) -> FinalLoss:
    return FinalLoss(bits_per_byte=final_metrics(recipe)["bits_per_byte"])


def final_metrics(recipe: Recipe) -> dict[str, float]:
    """Train in this process and a temporary folder, and return the metrics of the last evaluation."""
    from trainingkit.trainer.trainer import Trainer

    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        result = Trainer(recipe, run=Path(folder, "run")).fit()
    if result.exit_code:  # A signal stopped the run, so its loss must not be cached.
        raise SystemExit(result.exit_code)
    return result.metrics


def summarize(settings: RatesSettings, rows: list[dict[str, Any]]) -> Result:
    """Check that the default learning rates give a final loss within 1% of that of the best rates tried."""
    checks = []
    for row in rows:
        gap = 100 * (row["x1"] / min(row[f"x{factor}"] for factor in FACTORS) - 1)
        checks.append(
            make_check(f"above_best[{row['corpus']}, {row['size']}]", gap, "<= 1", unit="%", bounds="one seed")
        )
    note = f"Columns x0.25 to x4 are bits per byte after {settings.tokens} tokens, at that multiple of the rates."
    return make_result("rates", checks=checks, rows=rows, notes=[note])


BENCHMARK = Benchmark(RatesSettings, measure, summarize, smallest="--sizes 150K --tokens 4K")
