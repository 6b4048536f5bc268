"""Compute a pipeline's time from the first forward pass to the last backward pass.

Once the pipeline of p stages is full, every further group of p micro-batches takes the same time. Only a few groups are
therefore simulated, and the rest is extrapolated. If all stages are equal, the exact closed form is used instead.
"""

from __future__ import annotations

from functools import lru_cache

from trainingkit.planner.schedule.engine import coded_orders, starts
from trainingkit.planner.schedule.registry import Shape
from trainingkit.planner.schedule.simulate import PipeCosts

STEADY_STATE_GROUPS = {1: 3, 2: 4}
"""Groups of p micro-batches needed to reach the steady state, with one chunk per stage and with more.

If stage times differ by as much as 1 to 30, interleaving settles later and the result is off by up to 3%.
"""


@lru_cache(maxsize=20_000)
def makespan(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Return the seconds that `micros` micro-batches take under `schedule`."""
    if costs.stages == 1:
        return micros * costs.busy_s(0)
    closed = _closed_form(schedule, costs, micros)
    if closed is not None:
        return closed
    stages = costs.stages
    few = STEADY_STATE_GROUPS[min(2, costs.chunks)] * stages + micros % stages
    if micros <= few + stages:
        return _simulate(schedule, costs, micros)
    one, two = (_simulate(schedule, costs, count) for count in (few, few + stages))
    return two + (micros - few - stages) / stages * (two - one)


def _closed_form(schedule: str, costs: PipeCosts, micros: int) -> float | None:
    """Return (m + p - 1)(F + B) for 1F1B or GPipe with equal stages and no transfer time, otherwise None."""
    alike = len(set(costs.forward_s)) == 1 and len(set(costs.backward_s)) == 1
    if schedule not in ("1f1b", "gpipe") or not alike or costs.send_s:
        return None
    return (micros + costs.stages - 1) * costs.busy_s(0)


def _simulate(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Simulate the schedule and return the time at which the last pass ends."""
    shape = Shape(costs.stages, micros, costs.chunks)
    seconds = (costs.forward_s, costs.backward_s, costs.weight_s)
    found = starts(schedule, shape, seconds, costs.send_s)
    orders = coded_orders(schedule, shape)
    lasts = ((line[-1], stage, orders[stage][-1]) for stage, line in enumerate(found))
    return max(start + seconds[work[0]][stage][work[1] % costs.chunks] for start, stage, work in lasts)
