"""The entry point of the frontier benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from trainingkit.bench.result import Result
from trainingkit.bench.suite.frontier.schemes import CATALOG
from trainingkit.bench.suite.frontier.simulate import WORKERS
from trainingkit.bench.suite.frontier.summary import summarise
from trainingkit.bench.suite.frontier.sweep import chosen_pairs, default_cache, sweep
from trainingkit.core.errors import ConfigError
from trainingkit.core.status import Show, ignore


def run(
    *,
    tasks: Sequence[str],
    schemes: Sequence[str] | None,
    seeds: int,
    jobs: int,
    cache: Path | None,
    steps: int | None,
    only_near: bool,
    command: str,
    show: Show = ignore,
) -> Result:
    """Run the uncached configurations and summarize all of them.

    Args:
        schemes: Scheme names, or None for each task's default schemes.
        cache: The cache folder, or None for the default.
        steps: The length of every run, or None for each task's default.
        only_near: Whether to run further seeds only for schemes near a frontier.

    Raises:
        ConfigError: If a name or a number is invalid.
        DataError: If data is missing and cannot be downloaded.
        StepError: If a worker process was killed.
    """
    for name, number in (("--seeds", seeds), ("--jobs", jobs), ("--steps", steps)):
        if number is not None and number < 1:
            raise ConfigError(
                "The sweep would contain no runs.",
                field=name,
                found=number,
                expected="1 or more",
                next_step="Raise it.",
            )
    pairs = chosen_pairs(tasks, schemes)
    place = (cache or default_cache()).expanduser().absolute()
    more = {"steps": steps, "only_near": only_near, "show": show}
    runs = sweep(pairs, seeds=seeds, jobs=jobs, workers=WORKERS, cache=place, **more)
    settings = {"seeds": seeds, "only_near_frontier": only_near}
    return summarise(runs, CATALOG, workers=WORKERS, command=command, settings=settings)
