"""Synthetic cached runs for the tests of the frontier benchmark."""

from __future__ import annotations

from trainingkit_lab.bench.suite.frontier.sweep import CachedRun
from trainingkit_lab.bench.suite.frontier.tasks import find_task


def cached_run(task: str, scheme: str, seed: int, value: float | None, bits: float) -> CachedRun:
    """Build a fake `CachedRun`. A `value` of None marks it as diverged."""
    return CachedRun(
        task=task,
        scheme=scheme,
        seed=seed,
        value=value,
        bits=bits,
        carried_bits=bits,
        parameters=1000,
        carried_parameters=900,
        diverged_at=None if value is not None else 7,
        losses=[2.0, 1.0],
        seconds=1.5,
        settings=find_task(task).model_dump(),
        facts={"name": "some data"},
    )
