"""Measure the overhead of automatic precision and the speedup of bf16 in alternating steps.

The overhead is measured in two ways. Comparing whole steps captures every effect but is noisy. Timing only the
selection code is precise but misses side effects such as cache misses. Both use process CPU time, so other programs
have little influence.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial

import torch

from trainingkit.bench.paired import order
from trainingkit.bench.precision.trainings import CPU, Training
from trainingkit.bench.suite.frontier.tasks import Job
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.matmuls import FORMATS, FakeQuantized, FormatOption
from trainingkit.precision.operands import LayerCall, OperandSamples
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policies import FormatChange, MeasuredPolicy, hidden_linear_layers
from trainingkit.precision.section import PrecisionSection

PLAIN, WATCHED, SAMPLED = "plain", "watched", "sampled"
"""Steps without automatic precision, with it between samples, and with it while sampling operands."""
INSIDE = "{}, choosing alone"
"""The label for the time spent in the format selection code alone."""
FP32 = PrecisionSection(compute="fp32")


class Stopwatch:
    """Accumulates the CPU time spent in its context. `laps` holds the total of each trial."""

    def __init__(self) -> None:
        self.laps: list[float] = []
        self._sum = self._began = 0.0

    def __enter__(self) -> None:
        self._began = time.process_time()

    def __exit__(self, *_: object) -> None:
        self._sum += time.process_time() - self._began

    def lap(self) -> None:
        """Record the current total and reset it."""
        self.laps.append(self._sum)
        self._sum = 0.0


class TimedSamples(OperandSamples):
    """Times the sampling of operands in the forward and backward passes."""

    def __init__(self, watch: Stopwatch) -> None:
        super().__init__()
        self._watch = watch

    def add(self, call: LayerCall, name: str, values: torch.Tensor) -> None:
        """Sample an operand and time the call."""
        with self._watch:
            super().add(call, name, values)


class TimedCompute(ComputePrecision):
    """Times the format selection that runs between steps."""

    watch: Stopwatch

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Update the formats and time the call."""
        with self.watch:
            return super().after_step(loss, committed=committed)


def take_turns(
    contenders: Mapping[str, Callable[[int], object]], rounds: int, clock: Callable[[], float] = time.perf_counter
) -> dict[str, list[float]]:
    """Return each contender's trial times, after one warm-up trial."""
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    for number in range(rounds + 1):
        for name in order(list(contenders), number, seed=0):
            began = clock()
            contenders[name](number)
            if number:
                seconds[name].append(clock() - began)
    return seconds


def cost_of_choosing(job: Job, rounds: int) -> dict[str, list[float]]:
    """Time steps with and without format selection. All compute in fp32 to isolate its overhead."""
    plain, watched, sampled = (Training(job, 0, FP32, rounds) for _ in range(3))
    watches = {WATCHED: _enable_selection(watched, always=False), SAMPLED: _enable_selection(sampled, always=True)}
    steps = {PLAIN: plain.take, WATCHED: watched.take, SAMPLED: sampled.take}

    def take(name: str, number: int) -> None:
        steps[name](number)
        if name in watches:
            watches[name].lap()

    seconds = take_turns({name: partial(take, name) for name in steps}, rounds, clock=time.process_time)
    return seconds | {INSIDE.format(name): watch.laps[1:] for name, watch in watches.items()}


def speed_of_bf16(job: Job, rounds: int) -> dict[str, list[float]]:
    """Time alternating steps in fp32 and bf16."""
    trainings = {name: Training(job, 0, PrecisionSection(compute=name), rounds) for name in ("fp32", "bf16")}
    return take_turns({name: training.take for name, training in trainings.items()}, rounds)


def _enable_selection(training: Training, *, always: bool) -> Stopwatch:
    """Enable a format selection that always keeps fp32, and return its stopwatch."""
    watch = Stopwatch()
    overrides = {name: FormatOverride(layer, CPU) for name, layer in hidden_linear_layers(training.model).items()}
    options = [FormatOption("fp8", FakeQuantized(FORMATS["fp8"])), FormatOption("fp32")]
    policy = MeasuredPolicy(
        overrides, options, "fp32", worst=list, least_db=1e9, due=lambda _: always, sampling=lambda: TimedSamples(watch)
    )
    training.compute = compute = TimedCompute("fp32", CPU, training.model, own=overrides, policy=policy)
    compute.watch = watch
    return watch
