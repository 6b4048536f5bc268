"""Find the machine that slows a run down, and estimate the gain from rebalancing or replacing it.

Replicas are compared by their compute time per token, and pipeline stages by their compute time per block.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.units import format_seconds
from trainingkit.parallel.stage_partition import StagePartition, slowest_speed_per_stage
from trainingkit.report.rundata import RankData
from trainingkit.trainer.balance.batch_split import SCALING_PHASES, Speed, ideal_step_seconds

RECENT_STEPS = 50
"""Only this many recent steps are used, because speeds and batch sizes may have changed earlier."""
MIN_STEPS = 5
MIN_SPEED_RATIO = 1.1
"""The minimum speed ratio that counts as a real difference."""

STAGE_PHASES = ("forward", "backward")


@dataclass(frozen=True)
class SlowMachine:
    """The slowest rank, and the estimated step times after rebalancing the work or replacing its machine.

    Args:
        times: Its time for the same work, divided by the median of the other ranks.
        step_s: The current step time.
        balanced_s: The step time if work were assigned in proportion to speed.
        better_s: Like `balanced_s`, but with this machine replaced by one of the other ranks' median speed.
        work_unit: The unit of work to name in the message, such as "samples".
        rebalancing: The rebalancing to suggest in the message.
    """

    rank: int
    host: str
    phase: str
    times: float
    step_s: float
    balanced_s: float
    better_s: float
    work_unit: str = "samples"
    rebalancing: str = "batch sizes proportional to speed"

    @property
    def text(self) -> str:
        """The finding and the estimated gains, as text for the report."""
        who = f"rank {self.rank} on {self.host}" if self.host else f"rank {self.rank}"
        now_s, excess = self.step_s, f"{self.times:.1f}x the time of the others, most of it in {self.phase}"
        lines = [f"The machine of {who} holds the others back: for the same {self.work_unit} it needs {excess}."]
        if now_s > MIN_SPEED_RATIO * self.balanced_s:
            gain = f"{format_seconds(self.balanced_s)} instead of {format_seconds(now_s)}"
            lines.append(f'With {self.rebalancing} (balance = "auto") a step would take about {gain}.')
            now_s = self.balanced_s
        gain = now_s / self.better_s
        lines.append(
            f"With a machine like the others in its place it would take about {format_seconds(self.better_s)}: "
            f"{gain:.2f}x as fast."
        )
        return " ".join(lines)


def slow_machine(ranks: Sequence[RankData]) -> SlowMachine | None:
    """Find the slow machine from the latest steps. Return None if speeds are similar or the data is insufficient."""
    common = set.intersection(*({step.step for step in rank.steps} for rank in ranks)) if len(ranks) > 1 else set()
    last = set(sorted(common)[-RECENT_STEPS:])
    if len(last) < MIN_STEPS:
        return None
    steps = [[step for step in rank.steps if step.step in last] for rank in ranks]
    tokens = [statistics.median(step.tokens for step in each) for each in steps]
    if not all(tokens):
        return None  # ranks within one model-parallel replica do not all count tokens
    phase_seconds = [_median_seconds(each, SCALING_PHASES) for each in steps]
    if not all(sum(seconds) > 0 for seconds in phase_seconds):
        return None
    speeds = [
        Speed(sum(seconds) / count, statistics.median(map(_fixed_s, each)))
        for seconds, count, each in zip(phase_seconds, tokens, steps, strict=True)
    ]
    slowest = max(range(len(ranks)), key=lambda index: speeds[index].sample_s)
    others = [index for index in range(len(ranks)) if index != slowest]
    typical = Speed(
        statistics.median(speeds[index].sample_s for index in others),
        statistics.median(speeds[index].fixed_s for index in others),
    )
    times = speeds[slowest].sample_s / typical.sample_s
    if times < MIN_SPEED_RATIO:
        return None
    excess_s = [
        phase_seconds[slowest][kind] / tokens[slowest]
        - statistics.median(phase_seconds[o][kind] / tokens[o] for o in others)
        for kind in range(len(SCALING_PHASES))
    ]
    step_s = statistics.median(step.step_s for step in steps[slowest])
    own_s = max(speed.seconds(round(count)) for speed, count in zip(speeds, tokens, strict=True))
    total_tokens = round(sum(tokens))
    better = [typical if index == slowest else speed for index, speed in enumerate(speeds)]
    exchange_s = max(0.0, step_s - own_s)
    balanced_s, better_s = (exchange_s + ideal_step_seconds(total_tokens, each) for each in (speeds, better))
    phase = SCALING_PHASES[excess_s.index(max(excess_s))]
    return SlowMachine(ranks[slowest].rank, ranks[slowest].host, phase, times, step_s, balanced_s, better_s)


def _fixed_s(step: StepRecord) -> float:
    """Return the part of a rank's step time that does not depend on the batch size."""
    return max(0.0, step.step_s - sum(step.phases.get(phase, 0.0) for phase in (*SCALING_PHASES, "stall", "wire")))


def slow_stage(starts: Sequence[StartRecord], ranks: Sequence[RankData]) -> SlowMachine | None:
    """Find the slowest pipeline stage from recent steps. Return None if speeds are similar or data is insufficient."""
    newest = max((start.attempt for start in starts), default=0)
    stages = {start.rank: dict(start.stages) for start in starts if start.attempt == newest and start.stages}
    steps = [[step for step in rank.steps if step.attempt == newest][-RECENT_STEPS:] for rank in ranks]
    if len(ranks) < 2 or len(stages) != len(ranks) or min(map(len, steps)) < MIN_STEPS:
        return None
    places = [stages[rank.rank].pop("place") for rank in ranks]
    partition = StagePartition.from_table(stages[ranks[0].rank])
    phase_seconds = [_median_seconds(each, STAGE_PHASES) for each in steps]
    if not (partition.known and all(sum(seconds) > 0 for seconds in phase_seconds)):
        return None
    speeds = partition.speeds([sum(seconds) for seconds in phase_seconds], places)
    slowest = min(range(len(ranks)), key=speeds.__getitem__)
    typical = statistics.median(speed for index, speed in enumerate(speeds) if index != slowest)
    if typical < MIN_SPEED_RATIO * speeds[slowest]:
        return None
    better = [typical if index == slowest else speed for index, speed in enumerate(speeds)]
    current_speeds, better_speeds = slowest_speed_per_stage(speeds, places), slowest_speed_per_stage(better, places)
    best = partition.with_speeds(current_speeds)
    step_s = statistics.median(step.step_s for step in steps[slowest])
    rest_s = max(0.0, step_s - partition.step_s(current_speeds))
    return SlowMachine(
        ranks[slowest].rank,
        ranks[slowest].host,
        STAGE_PHASES[phase_seconds[slowest].index(max(phase_seconds[slowest]))],
        typical / speeds[slowest],
        step_s,
        rest_s + best.step_s(current_speeds),
        rest_s + partition.with_speeds(better_speeds).step_s(better_speeds),
        work_unit="blocks",
        rebalancing=f"{best} blocks per stage instead of {partition}",
    )


def _median_seconds(steps: Sequence[StepRecord], phases: Sequence[str]) -> list[float]:
    return [statistics.median(step.phases.get(phase, 0.0) for step in steps) for phase in phases]
