"""Determine the relative speeds of a pipeline's ranks at startup.

The sources, in order, are a manual `balance` list, measurements in this run's decision log (from
`trainer.balance.stages` or `parallel = "auto"`), and a cluster file or an earlier run. Without any, speeds are equal.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn

from trainingkit.cluster.worker_memory import worker_bytes
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import is_adaptive_split
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.parallel.blocks import count_parameters, model_blocks, outline_model
from trainingkit.parallel.stage_partition import slowest_speed_per_stage
from trainingkit.parallel.stage_planning import SCHEDULES
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.balance.known_speeds import SpeedCache, name_workers
from trainingkit.trainer.balance.machines import gather_rank_hardware, known_speeds
from trainingkit.trainer.balance.memory import Memory
from trainingkit.trainer.setup.session import Session

CHOICE = "speeds"
"""Key in `decisions.jsonl` of each rank's speed relative to the fastest."""
MOST = "blocks that fit"
"""Key in `decisions.jsonl` of the number of blocks that fit in each stage's memory."""
STATE_FRACTION = 0.5
"""The fraction of free memory for parameters, gradients and optimizer states. The rest is for activations."""
SAME_SPEED_RATIO = 1.05
"""Speeds that differ by less than this factor count as equal."""


def stage_speeds(recipe: Recipe, session: Session) -> Sequence[float] | None:
    """Return the relative speed of each pipeline rank, or None if they are equal. Every rank must call this.

    Raises:
        ConfigError: If a new run's manual speeds do not match the number of pipeline ranks.
    """
    if session.mesh is None or session.mesh.degrees.pipeline == 1:
        return None
    degrees = session.mesh.degrees
    if not isinstance(recipe.balance, str):
        if len(recipe.balance) == degrees.pipeline:
            return recipe.balance
        if session.attempt == 1:
            raise ConfigError(
                "The shares of `balance` cannot be used.",
                field="balance",
                found=f"{len(recipe.balance)} speeds for a pipeline of {degrees.pipeline} ranks",
                expected=f"{degrees.pipeline} numbers",
                next_step="Name one for each rank of the pipeline, or set it to 'auto'.",
            )
        return None  # The run resumed on a different mesh; `make_balance` reports that.
    if not is_adaptive_split(recipe.balance):
        return None
    known = _read_last_decision(session, CHOICE)
    if known is None and session.attempt == 1:
        known = _look_up_speeds(recipe.balance, session)
    if known is None or len(known) != session.world_size:
        return None
    speeds = slowest_speed_per_stage(known, degrees.pipeline_places)
    return None if max(speeds) < SAME_SPEED_RATIO * min(speeds) else speeds


def _look_up_speeds(setting: str, session: Session) -> list[float] | None:
    """Look up cached or probed speeds, and record them so that a resume uses the same partition."""
    places = gather_rank_hardware(session)
    found = known_speeds(session, setting, [host for host, _ in places], SpeedCache(name_workers(places), task=""))
    if found is None:
        return None
    times = [speed.sample_s for speed in found.speeds]
    if max(times) < (SAME_SPEED_RATIO + max(speed.error for speed in found.speeds)) * min(times):
        return None
    speeds = [min(times) / each for each in times]
    if session.rank == 0:
        record_speeds(session.run, speeds, step=0, reason=found.source)
    return speeds


def max_blocks_per_stage(recipe: Recipe, session: Session, model: nn.Module) -> Sequence[int] | None:
    """Return how many blocks fit in each stage's memory. Every rank must call this.

    Uses the limits that the run has recorded, or else estimates them from the parameter count.

    Args:
        model: The model before it is split into stages.
    """
    if session.mesh is None or session.mesh.degrees.pipeline == 1 or not is_adaptive_split(recipe.balance):
        return None
    recorded = _read_last_decision(session, MOST)
    blocks = len(model_blocks(model, outline_model(model)))
    if recorded is not None or not blocks:
        return recorded
    degrees, kind = session.mesh.degrees, SCHEDULES[recipe.parallel.schedule]
    memory = Memory(session.device, sharing=session.place.local_world_size)
    free = on_all_ranks(session.snapshot_group, memory.free_bytes, doing="comparing memory")
    stage_bytes = [
        STATE_FRACTION * each / kind.chunks for each in slowest_speed_per_stage(free, degrees.pipeline_places)
    ]
    block_bytes = max(
        1.0, (worker_bytes(count_parameters(model)) - worker_bytes(0)) / blocks / degrees.shard / degrees.tensor
    )
    place = {stage: rank for rank in range(degrees.pipeline) for stage in kind.stages_of(rank, degrees.pipeline)}
    most = [max(1, int(min(blocks, stage_bytes[place[stage]] / block_bytes))) for stage in sorted(place)]
    if session.rank == 0:
        record_block_limits(session.run, most, step=0, reason="estimated from parameter counts and free memory")
    return most


def repartition_count(run: RunFolder) -> int:
    """Return how many times the run has repartitioned its pipeline."""
    return sum(row.get("choice") == CHOICE and row.get("step", 0) > 0 for row in decisions.read(run.decisions))


def record_speeds(run: RunFolder, speeds: Sequence[float], *, step: int, reason: str) -> None:
    """Record each rank's speed in the decision log, for the next start."""
    fastest = max(speeds)
    with run.written():
        decisions.record(
            run.decisions, step=step, choice=CHOICE, value=[float(f"{s / fastest:.3g}") for s in speeds], reason=reason
        )


def record_block_limits(run: RunFolder, most: Sequence[int], *, step: int, reason: str) -> None:
    """Record in the decision log how many blocks fit in each stage."""
    with run.written():
        decisions.record(run.decisions, step=step, choice=MOST, value=list(most), reason=reason)


def _read_last_decision(session: Session, choice: str) -> list[Any] | None:
    """Return the latest value of `choice` in rank 0's decision log, on every rank."""

    def newest() -> list[Any] | None:
        rows = decisions.read(session.run.decisions) if session.rank == 0 else []
        return next((row["value"] for row in reversed(rows) if row.get("choice") == choice), None)

    return on_all_ranks(session.snapshot_group, newest, doing="reading what is known of the machines")[0]
