"""Lower bounds on pipeline time, which let the search skip most layouts.

A stage waits for the first micro-batch, computes all micro-batches, and is followed by the last backward pass of the
earlier stages. For equal stages this bound is exact under 1F1B and interleaved 1F1B. If backward is split, a stage may
end with a weight gradient, so the last term is omitted.
"""

from __future__ import annotations

from trainingkit.planner.layout import Layout
from trainingkit.planner.schedule import SCHEDULES, PipeCosts


def pipe_bound_s(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Return a lower bound on the time of `micros` micro-batches under `schedule`."""
    splits = SCHEDULES.get(schedule).splits
    head, best = 0.0, 0.0
    tails = [0.0] * costs.chunks
    work = zip(costs.forward_s, costs.backward_s, costs.weight_s, strict=True)
    for forward, backward, weight in work:
        tail = 0.0 if splits else min(tails)
        best = max(best, head + micros * (sum(forward) + sum(backward) + sum(weight)) + tail)
        head += forward[0] + costs.send_s
        if not splits:
            tails = [t + b + costs.send_s for t, b in zip(tails, backward, strict=True)]
    return best


def shared_bound_s(alone: float, layout: Layout, costs: PipeCosts, micros: int) -> float:
    """Return a lower bound on the time of a pipeline whose stages share CPU cores.

    Args:
        alone: The speedup of a stage while all other stages are idle.
    """
    work = micros * sum(costs.busy_s(stage) for stage in range(costs.stages)) / costs.stages
    return max(work, pipe_bound_s(layout.schedule, costs, micros) / alone)
