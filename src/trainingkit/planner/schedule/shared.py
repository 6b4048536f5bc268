"""Simulate a pipeline whose stages share CPU cores.

Costs are measured with all stages busy. While some stages wait, the others get their cores and run faster.
"""

from __future__ import annotations

from trainingkit.planner.schedule.engine import coded_orders
from trainingkit.planner.schedule.registry import Shape
from trainingkit.planner.schedule.simulate import PipeCosts

SIMULATED_GROUPS = 4
"""The number of groups of one micro-batch per stage to simulate before extrapolating."""


def shared_makespan(schedule: str, costs: PipeCosts, micros: int, alone: float) -> float:
    """Return the seconds from the first forward pass to the last backward pass.

    Args:
        alone: The speedup of a stage while all other stages are idle.
    """
    if costs.stages == 1:
        return micros * costs.busy_s(0)
    few = SIMULATED_GROUPS * costs.stages + micros % costs.stages
    if micros <= few + costs.stages:
        return _simulate(schedule, costs, micros, alone)
    one, two = (_simulate(schedule, costs, count, alone) for count in (few, few + costs.stages))
    return two + (micros - few - costs.stages) / costs.stages * (two - one)


def _simulate(schedule: str, costs: PipeCosts, micros: int, alone: float) -> float:
    seconds = (costs.forward_s, costs.backward_s, costs.weight_s)
    waiting = [list(reversed(order)) for order in coded_orders(schedule, Shape(costs.stages, micros, costs.chunks))]
    ended: dict[tuple[int, int, int], float] = {}
    remaining: dict[int, float] = {}
    clock = 0.0
    while any(waiting):
        later = []
        for stage, order in enumerate(waiting):
            if stage in remaining or not order:
                continue
            kind, slot, where, need, other = order[-1]
            ready = ended.get((where, need, other), float("inf")) if where >= 0 else 0.0
            ready += costs.send_s if where not in (stage, -1) else 0.0
            if ready <= clock:
                remaining[stage] = seconds[kind][stage][slot % costs.chunks]
            elif ready < float("inf"):
                later.append(ready)
        speed = min(alone, costs.stages / max(1, len(remaining)))
        step = min([*(work / speed for work in remaining.values()), *(ready - clock for ready in later)])
        clock += step
        for stage in list(remaining):
            remaining[stage] -= step * speed
            if remaining[stage] <= 1e-12:
                kind, slot, *_ = waiting[stage].pop()
                ended[stage, kind, slot] = clock
                del remaining[stage]
    return clock
