"""Simulate a pipeline in which each stage runs its next pass as soon as the inputs are available.

A chunk's forward pass depends on that of the previous chunk, and its backward pass on that of the next chunk. A message
between stages takes `send_s`. The cost is stages * micro-batches * chunks * 2 events, kept in plain lists for speed.
Passes are encoded once per schedule and shape as (kind, slot, dependency's stage or -1, dependency's kind, dependency's
slot). A slot is `micro * chunks + chunk`. Kinds are 0 for forward, 1 for backward and 2 for weight gradients.

The makespan is the time from the first forward pass to the last backward pass. Once the pipeline of p stages is full,
every further group of p micro-batches takes the same time. Only a few groups are therefore simulated, and the rest is
extrapolated. If all stages are equal, the exact closed form is used instead.

Stages on CPUs may share cores. Their costs are measured with all stages busy, so while some stages wait, the others get
their cores and run faster.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from operator import add

from trainingkit.planner.schedule.registry import SCHEDULES, PipeShape, Work, folded_dependency, looped_dependency

EncodedPass = tuple[int, int, int, int, int]
KINDS = "FBW"

Seconds = tuple[tuple[float, ...], ...]

STEADY_STATE_GROUPS = {1: 3, 2: 4}
"""Groups of p micro-batches needed to reach the steady state, with one chunk per stage and with more.

If stage times differ by as much as 1 to 30, interleaving settles later and the result is off by up to 3%.
"""

SIMULATED_GROUPS = 4
"""The number of groups of one micro-batch per stage to simulate if the stages share cores."""


@dataclass(frozen=True)
class PipeCosts:
    """Pass times in seconds, indexed by `[stage][chunk]`. `weight_s` is 0 unless backward is split."""

    forward_s: Seconds
    backward_s: Seconds
    weight_s: Seconds
    send_s: float = 0.0

    @property
    def stages(self) -> int:
        """The number of stages."""
        return len(self.forward_s)

    @property
    def chunks(self) -> int:
        """The number of chunks per stage."""
        return len(self.forward_s[0])

    def busy_s(self, stage: int) -> float:
        """Return a stage's compute time per micro-batch."""
        return sum(self.forward_s[stage]) + sum(self.backward_s[stage]) + sum(self.weight_s[stage])

    @cached_property
    def busiest_s(self) -> float:
        """The longest compute time per micro-batch of any stage."""
        return max(map(self.busy_s, range(self.stages)))

    @cached_property
    def last_backward_s(self) -> float:
        """The longest backward time per micro-batch of any stage."""
        return max(map(add, map(sum, self.backward_s), map(sum, self.weight_s), strict=False))


@lru_cache(maxsize=20_000)
def makespan(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Return the seconds that `micros` micro-batches take under `schedule`."""
    if costs.stages == 1:
        return micros * costs.busy_s(0)
    equal_stages = len(set(costs.forward_s)) == 1 and len(set(costs.backward_s)) == 1
    if schedule == "1f1b" and equal_stages and not costs.send_s:
        return (micros + costs.stages - 1) * costs.busy_s(0)  # the closed form, (m + p - 1)(F + B)
    groups = STEADY_STATE_GROUPS[min(2, costs.chunks)]
    return _extrapolate(lambda count: _simulated_makespan(schedule, costs, count), costs.stages, groups, micros)


def _extrapolate(seconds: Callable[[int], float], stages: int, groups: int, micros: int) -> float:
    """Estimate `seconds(micros)`, extrapolating linearly beyond `groups` groups of `stages` micro-batches."""
    few = groups * stages + micros % stages
    if micros <= few + stages:
        return seconds(micros)
    one, two = seconds(few), seconds(few + stages)
    return two + (micros - few - stages) / stages * (two - one)


def _simulated_makespan(schedule: str, costs: PipeCosts, micros: int) -> float:
    """Simulate the schedule and return the time at which the last pass ends."""
    shape = PipeShape(costs.stages, micros, costs.chunks)
    seconds = (costs.forward_s, costs.backward_s, costs.weight_s)
    times = start_times(schedule, shape, seconds, costs.send_s)
    orders = encoded_orders(schedule, shape)
    lasts = ((line[-1], stage, orders[stage][-1]) for stage, line in enumerate(times))
    return max(start + seconds[work[0]][stage][work[1] % costs.chunks] for start, stage, work in lasts)


def shared_makespan(schedule: str, costs: PipeCosts, micros: int, alone: float) -> float:
    """Return the seconds from the first forward pass to the last backward pass.

    Args:
        alone: The speedup of a stage while all other stages are idle.
    """
    if costs.stages == 1:
        return micros * costs.busy_s(0)
    return _extrapolate(
        lambda count: _simulate_shared(schedule, costs, count, alone), costs.stages, SIMULATED_GROUPS, micros
    )


def _simulate_shared(schedule: str, costs: PipeCosts, micros: int, alone: float) -> float:
    seconds = (costs.forward_s, costs.backward_s, costs.weight_s)
    orders = encoded_orders(schedule, PipeShape(costs.stages, micros, costs.chunks))
    waiting = [list(reversed(order)) for order in orders]
    ended: dict[tuple[int, int, int], float] = {}
    remaining: dict[int, float] = {}
    clock = 0.0
    while any(waiting):
        later = []
        for stage, order in enumerate(waiting):
            if stage in remaining or not order:
                continue
            kind, slot, source_stage, source_kind, source_slot = order[-1]
            ready = ended.get((source_stage, source_kind, source_slot), float("inf")) if source_stage >= 0 else 0.0
            ready += costs.send_s if source_stage not in (stage, -1) else 0.0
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


@lru_cache(maxsize=256)
def encoded_orders(schedule: str, shape: PipeShape) -> tuple[tuple[EncodedPass, ...], ...]:
    """Return each stage's passes in order, encoded as integer tuples."""
    entry = SCHEDULES.get(schedule, field="schedule")
    return tuple(
        tuple(_encode_pass(shape, stage, work, entry.folded) for work in entry.order(shape, stage))
        for stage in range(shape.stages)
    )


def _encode_pass(shape: PipeShape, stage: int, work: Work, folded: bool) -> EncodedPass:
    dependency = folded_dependency(shape, stage, work) if folded else looped_dependency(shape, stage, work)
    own = KINDS.index(work.kind), work.micro * shape.chunks + work.chunk
    if dependency is None:
        return (*own, -1, 0, 0)
    source_stage, source = dependency
    return (*own, source_stage, KINDS.index(source.kind), source.micro * shape.chunks + source.chunk)


def start_times(
    schedule: str, shape: PipeShape, seconds: tuple[Seconds, Seconds, Seconds], send_s: float
) -> list[list[float]]:
    """Return the start times of each stage's passes, in order.

    Args:
        seconds: The forward, backward and weight-gradient times, each indexed by stage and chunk.
        send_s: The delay between the end of a pass and the time when another stage can use its result.
    """
    orders = encoded_orders(schedule, shape)
    slots, chunks = shape.micros * shape.chunks, shape.chunks
    ends = [[[-1.0] * slots for _ in KINDS] for _ in orders]
    times: list[list[float]] = [[] for _ in orders]
    clocks, waiting = [0.0] * len(orders), list(range(len(orders)))
    while waiting:
        progressed = False
        for stage in waiting:
            order, starts, own, clock = orders[stage], times[stage], ends[stage], clocks[stage]
            while len(starts) < len(order):
                kind, slot, source_stage, source_kind, source_slot = order[len(starts)]
                start = clock
                if source_stage >= 0:
                    ready = ends[source_stage][source_kind][source_slot]
                    if ready < 0:
                        break
                    ready += send_s if source_stage != stage else 0.0
                    start = max(clock, ready)
                starts.append(start)
                clock = start + seconds[kind][stage][slot % chunks]
                own[kind][slot] = clock
                progressed = True
            clocks[stage] = clock
        waiting = [stage for stage in waiting if len(times[stage]) < len(orders[stage])]
        assert progressed, f"schedule {schedule} waits for itself"
    return times
