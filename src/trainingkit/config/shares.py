"""Interpret a list in `balance` for a run whose replicas span several ranks. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from trainingkit.core.errors import ConfigError
from trainingkit.parallel.section import Degrees


class Shares(NamedTuple):
    """The relative speeds that `balance` lists. None means that they are equal.

    Attributes:
        replicas: One speed per replica, which divides the samples.
        stages: One speed per pipeline rank, which divides the layers.
    """

    replicas: Sequence[float] | None = None
    stages: Sequence[float] | None = None


def read_shares(balance: str | Sequence[float], degrees: Degrees) -> Shares:
    """Return the speeds in a list with one number per pipeline stage, per replica or per rank, tried in that order.

    Any other setting gives equal speeds.

    >>> read_shares([2, 2, 1, 1], Degrees(replicate=2, pipeline=2))
    Shares(replicas=[2.0, 1.0], stages=[1.0, 1.0])
    """
    if isinstance(balance, str):
        return Shares()
    if len(balance) == degrees.pipeline > 1:
        return Shares(stages=balance)
    if len(balance) == degrees.replicate:
        return Shares(replicas=balance)
    if len(balance) != degrees.ranks:
        return Shares()

    # The ranks of a stage run in lockstep, so the slowest one sets their pace.
    stage_ranks = degrees.stage_ranks
    paces = [min(balance[start : start + stage_ranks]) for start in range(0, len(balance), stage_ranks)]
    pipelines = [paces[start : start + degrees.pipeline] for start in range(0, len(paces), degrees.pipeline)]
    # All replicas have the same partition.
    stages = [min(own[stage] / max(own) for own in pipelines) for stage in range(degrees.pipeline)]
    replicas = [min(pace / stage for pace, stage in zip(own, stages, strict=True)) for own in pipelines]
    return Shares(replicas, stages if degrees.pipeline > 1 else None)


def check_shares(balance: str | Sequence[float], degrees: Degrees) -> None:
    """Raise ConfigError if `balance` is a list whose length does not fit the mesh."""
    if isinstance(balance, str) or read_shares(balance, degrees) != Shares():
        return
    units = {degrees.ranks: "rank", degrees.replicate: "replica"}
    found = f"{len(balance)} shares for {degrees.ranks} ranks"
    if degrees.pipeline > 1:
        units[degrees.pipeline] = "rank of the pipeline"
        found = f"{len(balance)} speeds for a pipeline of {degrees.pipeline} ranks"
    choices = [f"{count} numbers, one for each {unit}" for count, unit in sorted(units.items()) if count > 1]
    raise ConfigError(
        "The shares of `balance` cannot be used.",
        field="balance",
        found=found,
        expected=", or ".join(choices) or "1 number",
        next_step="Change the list, or set it to 'auto'.",
    )
