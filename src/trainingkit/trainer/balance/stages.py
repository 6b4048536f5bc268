"""Partition a pipeline by the speeds of its ranks, at startup and during training.

At startup the sources of the speeds are, in order, a manual `balance` list, measurements in this run's decision log
(from `StageBalancer` or `parallel = "auto"`), and a cluster file or an earlier run. Without any, speeds are equal.

During training, each rank reports its forward and backward time in the control all-reduce, and rank 0 reviews the times
every `WINDOW` steps. Moving blocks requires a restart from a snapshot. That happens once the current partition has
wasted as much time as a restart costs, so brief slowdowns are ignored and the total loss is at most about twice the
minimum.
"""

from __future__ import annotations

import math
import operator
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import nn

from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.config.compatibility import checkpointing_mode
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import AUTO_BALANCE, is_adaptive_split
from trainingkit.config.shares import check_shares, read_shares
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.data.contract import Corpus
from trainingkit.parallel.splitting import SplitModel
from trainingkit.parallel.stage_partition import StagePartition, slowest_speed_per_stage
from trainingkit.parallel.stage_planning import schedule_spec
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.known_speeds import (
    KnownSpeeds,
    SpeedCache,
    gather_rank_hardware,
    known_speeds,
    name_workers,
)
from trainingkit.trainer.balance.replicas import ReplicaBalancer
from trainingkit.trainer.balance.spare_memory import peak_growth
from trainingkit.trainer.balance.split_policy import SplitChange
from trainingkit.trainer.balance.stage_memory import StageMemory, StepTokens, checkpoint_by_length
from trainingkit.trainer.memory_model import MAX_TOKENS, MemoryModel, device_capacity
from trainingkit.trainer.session.session import Session

SPEEDS_CHOICE = "speeds"
"""Key in `decisions.jsonl` of each rank's speed relative to the fastest."""
BLOCK_LIMITS_CHOICE = "blocks that fit"
"""Key in `decisions.jsonl` of the number of blocks that fit in each stage's memory."""
PARTITION_CHOICE = "blocks by stage"
HEAD_SHARE_CHOICE = "share of tokens in the head"
"""Key in `decisions.jsonl` of `StepTokens.head_share`. Runs without it count the head for all tokens."""
UNEQUAL_SPEED_RATIO = 1.2
"""The smallest ratio between two ranks' speeds that a short measurement can detect."""
SAME_SPEED_RATIO = 1.05
"""Speeds that differ by less than this factor count as equal."""
WINDOW = 10
"""The number of steps over which the median time is taken."""
WARMUP_STEPS = 2
"""Initial steps that are ignored because they include one-time setup."""
MIN_GAIN = 0.05
"""A new partition must shorten the step by at least this fraction."""
INT8_HEAD_COST = 1.3
"""The cost of a FLOP in the head relative to one in the blocks, with int8 matmuls. The head's backward stays exact."""


def stage_speeds(recipe: Recipe, session: Session) -> Sequence[float] | None:
    """Return the relative speed of each pipeline rank, or None if they are equal. Every rank must call this.

    Raises:
        ConfigError: If a new run's manual speeds do not fit the mesh.
    """
    if session.mesh is None or session.mesh.degrees.pipeline == 1:
        return None
    degrees = session.mesh.degrees
    if not isinstance(recipe.balance, str):
        if session.attempt == 1:  # A run may resume on a different mesh, which `make_balance` reports.
            check_shares(recipe.balance, degrees)
        return read_shares(recipe.balance, degrees).stages
    if not is_adaptive_split(recipe.balance):
        return None
    known = _read_last_decision(session, SPEEDS_CHOICE)
    if known is None and session.attempt == 1:
        known = _look_up_speeds(recipe.balance, session)
    if known is None:
        return None
    if len(known) != session.world_size:
        # Another number of replicas keeps the partition, on which the disks' shards and the journal depend.
        replicas, rest = divmod(len(known), degrees.ranks // degrees.replicate)
        stages = degrees.pipeline * schedule_spec(recipe.parallel.schedule, recipe.parallel.chunks).chunks
        if rest or len(_read_last_decision(session, PARTITION_CHOICE) or ()) != stages:
            return None
        degrees = replace(degrees, replicate=replicas)
    speeds = slowest_speed_per_stage(known, degrees.pipeline_places)
    return None if max(speeds) < SAME_SPEED_RATIO * min(speeds) else speeds


class StageFit:
    """Fits a pipeline into the memory of its ranks. Every rank must create it, before the model is split.

    A resumed run keeps its recorded cuts, because each disk may hold only its own stage. With LoRA, they move if the
    ranks' memory no longer allows them.

    Attributes:
        max_blocks, head_share: The arguments of `plan_stages`.
    """

    def __init__(self, recipe: Recipe, session: Session, model: nn.Module, corpus: Corpus | None) -> None:
        assert session.mesh is not None
        degrees, on_gpu = session.mesh.degrees, session.device.type != "cpu"
        whole = MemoryModel.of(model, recipe, ranks=degrees.replicate, on_gpu=on_gpu, compute=session.compute)
        self._recipe, self._on_gpu = recipe, on_gpu
        self._tokens = StepTokens() if corpus is None else StepTokens.of(recipe, corpus, degrees.data_ranks)
        self._memory = StageMemory(model, recipe, whole, degrees, self._tokens)
        self._capacity = device_capacity(recipe, session.device, session.place.local_world_size)
        capacities = on_all_ranks(session.snapshot_group, lambda: self._capacity, doing="comparing memory")
        capacities = slowest_speed_per_stage(capacities, degrees.pipeline_places)
        # Recomputing a block involves its peers, so all must checkpoint alike.
        if recipe.parallel.splits_layers or degrees.context > 1:
            self._capacity = capacities[session.mesh.coordinate("pipeline")]
        decide = partial(self._decide, session, capacities, whole.activations.blocks)
        self.max_blocks, self.head_share = on_all_ranks(session.snapshot_group, decide, doing="cutting the pipeline")[0]

    def checkpoint(self, split: SplitModel) -> str | None:
        """Checkpoint this rank's blocks in micro-batches that would not fit otherwise. Return a line for the user."""
        assert split.stages is not None
        has_budget, lowest = self._recipe.memory.budget is not None, math.inf
        is_estimated = self._tokens.longest > 0 and hasattr(split.chunks[0].model, "config")
        if checkpointing_mode(self._recipe) != "none" or not (is_estimated or has_budget):
            return None
        for stage, chunk in zip(split.stages.by_rank[split.mesh.coordinate("pipeline")], split.chunks, strict=True):
            limits = self._memory.token_limits(stage, len(chunk.blocks), self._capacity * is_estimated)
            if split.mesh.degrees.expert > 1:  # Those peers have micro-batches of other lengths.
                limits = [0 if limit < self._tokens.longest else MAX_TOKENS for limit in limits]
            lowest = min([lowest, *limits])
            if has_budget or lowest < 2 * self._tokens.longest:
                checkpoint_by_length(chunk.model, chunk.blocks, limits)
        is_unsharded = split.mesh.degrees.stage_ranks == 1
        if (
            is_unsharded
            and not (has_budget or self._on_gpu)
            and lowest > max(self._tokens.longest, 2 * self._tokens.usual)
        ):
            keep_freed_memory()  # There is room for a fragmented heap, which saves a CPU the page faults.
        if lowest > self._tokens.longest:
            return None
        return f"This stage uses activation checkpointing{f' above about {lowest:,} tokens' if lowest else ''}."

    def _decide(self, session: Session, capacities: Sequence[float], blocks: int) -> list[Any]:
        """Choose and record the stages' block limits and the output head's cost factor. Only rank 0 returns them."""
        if session.rank != 0:
            return []
        choices = (BLOCK_LIMITS_CHOICE, PARTITION_CHOICE, HEAD_SHARE_CHOICE)
        recorded = {name: row.get("value") for name in choices for row in decisions.read(session.run.decisions, name)}
        limits, cuts = recorded.get(BLOCK_LIMITS_CHOICE), recorded.get(PARTITION_CHOICE) or ()
        share, fitting = recorded.get(HEAD_SHARE_CHOICE, 1.0), self._memory.fitting_blocks(capacities)
        is_new = len(cuts) != len(fitting)
        if is_new and self._tokens.head_share != share:
            recipe = self._recipe
            is_exact = self._on_gpu or recipe.quantization or recipe.precision.frozen not in ("auto", "int8")
            share = self._tokens.head_share * (INT8_HEAD_COST if recipe.lora.rank and not is_exact else 1.0)
            session.record_decision(0, HEAD_SHARE_CHOICE, share, "the head runs only for tokens that have a label")
        if not isinstance(self._recipe.balance, str):
            return [None, share]
        if is_new or (self._recipe.lora.rank and any(map(operator.gt, cuts, fitting, strict=False))):
            earlier, limits = limits, self._memory.block_limits(capacities)
            if earlier or min(limits) < blocks:
                record_block_limits(session.run, limits, step=0, reason="estimated from the model and the free memory")
        return [limits, share]


def record_speeds(run: RunFolder, speeds: Sequence[float], *, step: int, reason: str) -> None:
    """Record each rank's speed in the decision log, for the next start."""
    fastest = max(speeds)
    with run.written():
        decisions.record(
            run.decisions,
            step=step,
            choice=SPEEDS_CHOICE,
            value=[float(f"{s / fastest:.3g}") for s in speeds],
            reason=reason,
        )


def record_block_limits(run: RunFolder, max_blocks: Sequence[int], *, step: int, reason: str) -> None:
    """Record in the decision log how many blocks fit in each stage."""
    with run.written():
        decisions.record(run.decisions, step=step, choice=BLOCK_LIMITS_CHOICE, value=list(max_blocks), reason=reason)


@dataclass(frozen=True)
class Repartition:
    """A new stage partition whose gain justifies a restart.

    Args:
        speeds: The measured speed of each rank.
        max_blocks: The number of blocks that fit in each stage's memory.
        reason: An explanation with the measurements behind the change.
    """

    partition: StagePartition
    speeds: tuple[float, ...]
    max_blocks: tuple[int, ...]
    reason: str


class RepartitionPolicy:
    """Decides when to repartition the pipeline. Runs on one rank only.

    Args:
        partition: The current partition.
        places: Each rank's position in its pipeline.
        cost_s: The duration of a restart in seconds.
        name: Formats a rank for messages.
    """

    def __init__(
        self,
        partition: StagePartition,
        places: Sequence[int],
        *,
        cost_s: float,
        name: Callable[[int], str] = "rank {}".format,
    ) -> None:
        self._partition = partition
        self._places = places
        self._cost_s = cost_s
        self._name = name
        self._seen = 0
        self._window: list[Sequence[float]] = []
        self._lost_s = 0.0

    def observe(
        self, seconds: Sequence[float], *, left: int | None, headroom: Sequence[float] | None = None
    ) -> Repartition | None:
        """Record one step, and return a new partition if one is worthwhile.

        Args:
            seconds: Each rank's compute time, excluding waiting.
            left: The number of remaining steps, if known.
            headroom: The factor by which each rank's memory use could grow.
        """
        self._seen += 1
        if self._seen <= WARMUP_STEPS or not all(seconds):
            return None
        self._window.append(seconds)
        if len(self._window) < WINDOW:
            return None
        usual = [statistics.median(each) for each in zip(*self._window, strict=True)]
        self._window = []
        speeds = self._partition.speeds(usual, self._places)
        slowest = slowest_speed_per_stage(speeds, self._places)
        max_blocks = self._block_limits(headroom or [math.inf] * len(speeds))
        best = self._partition.with_speeds(slowest, max_blocks)
        now_s, then_s = self._partition.step_s(slowest), best.step_s(slowest)
        if now_s - then_s <= MIN_GAIN * now_s:
            self._lost_s = 0.0
            return None
        self._lost_s += WINDOW * (now_s - then_s)
        if self._lost_s < self._cost_s or (left is not None and left * (now_s - then_s) < self._cost_s):
            return None
        took = f"forward and backward time from {format_seconds(now_s)} to about {format_seconds(then_s)}"
        gain = f"using {best} blocks per stage instead of {self._partition} reduces {took}"
        return Repartition(best, tuple(speeds), max_blocks, f"{self._describe_slowest(speeds)}; {gain}")

    def _block_limits(self, headroom: Sequence[float]) -> tuple[int, ...]:
        """Return each stage's block limit: its current blocks scaled by its memory headroom."""
        times = slowest_speed_per_stage(headroom, self._places)
        place = {stage: place for place, own in enumerate(self._partition.by_rank) for stage in own}
        everything = len(self._partition.costs)
        return tuple(
            int(min(times[place[stage]] * own, everything)) for stage, own in enumerate(self._partition.blocks)
        )

    def _describe_slowest(self, speeds: Sequence[float]) -> str:
        slowest = min(range(len(speeds)), key=speeds.__getitem__)
        usual = statistics.median(speed for rank, speed in enumerate(speeds) if rank != slowest)
        return f"{self._name(slowest)}: {usual / speeds[slowest]:.1f}x slower for the same blocks"


class StageBalancer(ReplicaBalancer):
    """Balances a pipeline by moving blocks between its stages, in addition to the samples between its replicas.

    The stages are timed with their replicas' current shares, so the blocks move only for an imbalance that remains.

    Args:
        session: A session with a device mesh.
        partition: The current partition.
        places: The host and device of each rank.
        known: The speed of each replica before the first step.
        notify: Called with (event, text) to show a message.
        budget: This rank's `memory.budget` in bytes.
        can_move: False if a better partition is only reported, because every disk would need the whole snapshot.
    """

    def __init__(
        self,
        session: Session,
        partition: StagePartition,
        *,
        places: Sequence[tuple[str, str]],
        known: KnownSpeeds | None = None,
        notify: Callable[[str, str], None],
        budget: int | None = None,
        has_batch_norm: bool = False,
        can_move: bool = True,
    ) -> None:
        assert session.mesh is not None
        self._hosts = [host for host, _ in places]
        degrees = session.mesh.degrees
        super().__init__(
            AUTO_BALANCE,
            degrees,
            rank=session.rank,
            hosts=self._hosts,
            known=known,
            has_batch_norm=has_batch_norm,
            notify=notify,
        )
        self._session = session
        self._places = degrees.pipeline_places
        self._partition = partition
        self._stage_cache = SpeedCache(name_workers(places))
        self._repartition_policy: RepartitionPolicy | None = None
        self._budget = budget
        self._spent_s = self._headroom = 0.0
        self._wants_repartition = False
        self._can_move = can_move

    @property
    def width(self) -> int:
        """The number of control values: the replicas' timings, each rank's time and headroom, and a restart flag."""
        return super().width + 2 * len(self._places) + 1

    def control_values(self) -> list[float]:
        """Return this rank's values for the previous step, with zeros in the other ranks' slots."""
        values = [0.0] * (2 * len(self._places) + 1)
        values[self._session.rank] = self._spent_s
        values[len(self._places) + self._session.rank] = self._headroom
        values[-1] = float(self._wants_repartition and self._can_move)
        return super().control_values() + values

    def record_step(
        self,
        step: int,
        phases: Mapping[str, float],
        agreed: Sequence[float],
        *,
        left: int | None,
    ) -> SplitChange | None:
        """Record a finished step, request a restart if needed, and return the replicas' shares if they change."""
        replica_values = super().width
        self._spent_s = phases.get("forward", 0.0) + phases.get("backward", 0.0)
        if step % WINDOW == 0 or not self._headroom:
            sharing = self._hosts.count(self._hosts[self._session.rank])
            self._headroom = peak_growth(self._session.device, sharing=sharing, budget=self._budget)
        self.wants_restart = agreed[-1] > 0 and self.restart_s is not None and left != 0
        if self._session.rank == 0 and not self._wants_repartition:
            repartition = self._consider_repartition(agreed[replica_values:], left)
            if repartition is not None:
                self._wants_repartition = True
                self._report_repartition(repartition, step)
        return super().record_step(step, phases, agreed[:replica_values], left=left)

    def _consider_repartition(self, control_sums: Sequence[float], steps_left: int | None) -> Repartition | None:
        if self._repartition_policy is None:
            name = lambda rank: f"rank {rank} ({self._hosts[rank]})"  # noqa: E731
            rows = decisions.read(self._session.run.decisions, SPEEDS_CHOICE)
            repartitions = sum(row.get("step", 0) > 0 for row in rows)
            cost_s = (self.restart_s or 0.0) * 2**repartitions  # Exponential backoff.
            self._repartition_policy = RepartitionPolicy(self._partition, self._places, cost_s=cost_s, name=name)
        ranks = len(self._places)
        return self._repartition_policy.observe(control_sums[:ranks], left=steps_left, headroom=control_sums[ranks:-1])

    def _report_repartition(self, repartition: Repartition, step: int) -> None:
        if not self._can_move:
            self._notify("balance", f"Note: {repartition.reason}. Trained blocks do not move between invited hosts.")
            return
        record_speeds(self._session.run, repartition.speeds, step=step, reason=repartition.reason)
        fits = "estimated from each rank's current memory use"
        record_block_limits(self._session.run, repartition.max_blocks, step=step, reason=fits)
        # Later runs start with equal shares.
        counts = self._counted.loader.counts if self._counted is not None else [1] * self._ranks
        speeds = [speed * counts[rank // self._replica_size] for rank, speed in enumerate(repartition.speeds)]
        self._stage_cache.store([Speed(min(speeds) / speed) for speed in speeds])
        how = "Restarting from a snapshot to apply this" if self.restart_s is not None else "Resume to apply this"
        self._notify("balance", f"{repartition.reason[0].upper()}{repartition.reason[1:]}. {how}.")


def _look_up_speeds(setting: str, session: Session) -> list[float] | None:
    """Look up cached or probed speeds, and record them so that a resume uses the same partition."""
    places = gather_rank_hardware(session)
    known = known_speeds(session, setting, [host for host, _ in places], SpeedCache(name_workers(places)))
    if known is None:
        return None
    times = [speed.sample_s for speed in known.speeds]
    if max(times) < (SAME_SPEED_RATIO + max(speed.error for speed in known.speeds)) * min(times):
        return None
    speeds = [min(times) / each for each in times]
    if session.rank == 0:
        record_speeds(session.run, speeds, step=0, reason=known.source)
    return speeds


def _read_last_decision(session: Session, choice: str) -> list[Any] | None:
    """Return the latest value of `choice` in rank 0's decision log, on every rank."""

    def newest() -> list[Any] | None:
        rows = decisions.read(session.run.decisions, choice) if session.rank == 0 else []
        return rows[-1]["value"] if rows else None

    return on_all_ranks(session.snapshot_group, newest, doing="reading what is known of the machines")[0]
