"""Find the machine that slows a pipeline down, from each rank's compute time per block."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from trainingkit.core.records import StartRecord
from trainingkit.parallel.stage_partition import StagePartition, slowest_speed_per_stage
from trainingkit.report.rundata import RankData
from trainingkit.report.slow_machine import MIN_SPEED_RATIO, MIN_STEPS, RECENT_STEPS, SlowMachine

KINDS = ("forward", "backward")


def slow_stage(starts: Sequence[StartRecord], ranks: Sequence[RankData]) -> SlowMachine | None:
    """Find the slow stage from the latest attempt's last steps, given the `starts` of all attempts, or return None."""
    newest = max((start.attempt for start in starts), default=0)
    stages = {start.rank: dict(start.stages) for start in starts if start.attempt == newest and start.stages}
    steps = [[step for step in rank.steps if step.attempt == newest][-RECENT_STEPS:] for rank in ranks]
    if len(ranks) < 2 or len(stages) != len(ranks) or min(map(len, steps)) < MIN_STEPS:
        return None
    places = [stages[rank.rank].pop("place") for rank in ranks]
    cut = StagePartition.from_table(stages[ranks[0].rank])
    phase_seconds = [
        [statistics.median(step.phases.get(kind, 0.0) for step in each) for kind in KINDS] for each in steps
    ]
    if not (cut.known and all(sum(seconds) > 0 for seconds in phase_seconds)):
        return None
    speeds = cut.speeds([sum(seconds) for seconds in phase_seconds], places)
    slowest = min(range(len(ranks)), key=speeds.__getitem__)
    typical = statistics.median(speed for index, speed in enumerate(speeds) if index != slowest)
    if typical < MIN_SPEED_RATIO * speeds[slowest]:
        return None
    better = [typical if index == slowest else speed for index, speed in enumerate(speeds)]
    now, then = slowest_speed_per_stage(speeds, places), slowest_speed_per_stage(better, places)
    best = cut.with_speeds(now)
    step_s = statistics.median(step.step_s for step in steps[slowest])
    rest_s = max(0.0, step_s - cut.step_s(now))
    return SlowMachine(
        ranks[slowest].rank,
        ranks[slowest].host,
        KINDS[phase_seconds[slowest].index(max(phase_seconds[slowest]))],
        typical / speeds[slowest],
        step_s,
        rest_s + best.step_s(now),
        rest_s + cut.with_speeds(then).step_s(then),
        same="blocks",
        shares=f"{best} blocks per stage instead of {cut}",
    )
