"""Run and cache the single-process training runs of `bench papers`, and tune the plain loop."""

from __future__ import annotations

import dataclasses
import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import load_recipe
from trainingkit.config.schema import Recipe
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit.trainer.setup.open_data import open_data
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.result import finite_or_none, hash_settings
from trainingkit_lab.bench.store import machine_path
from trainingkit_lab.bench.suite.papers import plain_loop
from trainingkit_lab.bench.suite.papers.workloads import Workload, data_path, write_config
from trainingkit_lab.bench.suite.rates import QUIET_SETTINGS, final_metrics

TUNING_SEED = 0
AUGMENTATION = {"data.augment": ["crop", "flip"]}


class FinalError(Section):
    """A run's `Workload.error`, or None if the run diverged."""

    error: float | None


@dataclass(frozen=True)
class Tuned:
    """The best settings of the plain loop, and the error at each rate that was tried."""

    rate: float
    augments: bool
    errors: dict[float, float]


def search_rate(error: Callable[[float], float], start: float) -> dict[float, float]:
    """Return the errors of rates that are a factor of two apart, extending the grid until the best is not at an edge.

    >>> sorted(search_rate(lambda rate: abs(rate - 4), start=1))
    [0.5, 1, 2, 4, 8]
    """
    errors = {rate: error(rate) for rate in (start, start / 2, start * 2)}
    while True:
        best = min(errors, key=errors.__getitem__)
        untried = [rate for rate in (best / 2, best * 2) if rate not in errors]
        if not untried:
            return errors
        errors[untried[0]] = error(untried[0])


@dataclass(frozen=True)
class Runs:
    """Returns the errors of runs, and trains those that `folder` does not hold yet.

    Attributes:
        downloads: The folder of the data.
    """

    context: Context
    folder: Path
    downloads: Path

    def recipe(self, workload: Workload, seed: int, changes: Mapping[str, Any] | None = None) -> Recipe:
        """Return the recipe `pretrain` for a workload."""
        model = write_config(workload, self.folder / f"model-{hash_settings(workload.config)[:16]}.json")
        inputs = {"model.path": str(model), "data.path": str(data_path(workload, self.downloads))}
        settings = QUIET_SETTINGS | inputs | workload.settings(seed) | dict(changes or {})
        return load_recipe("pretrain", as_overrides(settings))

    def ours(self, workload: Workload, seed: int) -> float:
        """Return the error with TrainingKit's defaults."""
        recipe = self.recipe(workload, seed)
        return self._error("ours", workload, recipe, derived_settings(recipe), lambda: final_metrics(recipe))

    def plain(self, workload: Workload, seed: int, rate: float, *, augments: bool = False) -> float:
        """Return the error of the plain loop."""
        recipe = self.recipe(workload, seed, AUGMENTATION if augments else None)
        published = workload.published
        key = [dataclasses.replace(published, rate=rate).__dict__, augments]
        return self._error("plain", workload, recipe, key, lambda: plain_loop.train(recipe, published, rate))

    def tune(self, workload: Workload) -> Tuned:
        """Find the plain loop's best rate. Images are augmented only if that helps in a run of this length."""
        errors = search_rate(lambda rate: self.plain(workload, TUNING_SEED, rate), workload.published.rate)
        rate = min(errors, key=errors.__getitem__)
        if workload.seq_len or self.plain(workload, TUNING_SEED, rate, augments=True) >= errors[rate]:
            return Tuned(rate, augments=False, errors=errors)
        errors = search_rate(lambda rate: self.plain(workload, TUNING_SEED, rate, augments=True), rate)
        return Tuned(min(errors, key=errors.__getitem__), augments=True, errors=errors)

    def path(self, side: str, workload: Workload, recipe: Recipe, key: object) -> tuple[Path, str]:
        """Return the cache file of a run, and the digest of its data."""
        corpus = open_data(recipe)
        # The files' digest does not show how text is tokenized and masked.
        sample = b"".join(values.tobytes() for _, values in sorted(corpus.validation.sample(0).items()))
        work = [workload.config, workload.batch, recipe.run.steps, recipe.run.seed, key]
        (self.folder / side).mkdir(exist_ok=True)
        digests = corpus.info.sha256, hashlib.sha256(sample).hexdigest()
        return machine_path(self.folder / side, work, *digests), corpus.info.sha256

    def _error(
        self, side: str, workload: Workload, recipe: Recipe, key: object, train: Callable[[], Mapping[str, float]]
    ) -> float:
        def measure() -> FinalError:
            text = f"{side}, {recipe.run.steps} steps, seed {recipe.run.seed}"
            self.context.show(Status(workload.config["model_type"], text=text))
            return FinalError(error=finite_or_none(workload.error(train())))

        path, digest = self.path(side, workload, recipe, key)
        error = self.context.store.get(path, FinalError, measure, digest).error
        return math.inf if error is None else error


def derived_settings(recipe: Recipe) -> list[object]:
    """Return the defaults whose change outdates a cached run."""
    return [recipe.model, recipe.optimizer, recipe.schedule, recipe.data.get("augment")]
