"""Split the wall time of a step into non-overlapping phases, such as forward, backward and waiting."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from operator import is_
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from trainingkit.core.records import PHASES
from trainingkit.device import Clock, HostClock
from trainingkit.models.parameters import ModuleCache

WATCHED_GRADIENTS = 16
EXCLUDED = "excluded"
PHASE_NAMES = frozenset((*PHASES, EXCLUDED))
_Span = tuple[tuple[str, ...], tuple[Any, ...]]
"""Consecutive phases and the timestamps of their boundaries."""


class PhaseClock:
    """Times the named phases of each step. Unattributed time counts as `other`.

    A step lasts from the end of the previous one until its own calls return, minus excluded time such as evaluation.
    GPU kernels that are still running then count toward the next step.

    Args:
        clock: The clock of the compute device.

    Attributes:
        mark: Returns a device timestamp for `add`. See `Clock.mark`.
        detailed: Whether `lap` fills `timeline`.
        timeline: The name, start and end (`time.perf_counter`) of each phase and piece of the latest step.
        bubble_s: The part of the latest step's `stall` that this rank spent inside a pipeline schedule.
    """

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or HostClock()
        self.mark = self._clock.mark
        self.detailed = False
        self.bubble_s = 0.0
        self.timeline: list[tuple[str, float, float]] = []
        self._pieces: list[tuple[str, str, Any, Any]] = []
        self._nested: list[tuple[str, str, Any, Any]] = []
        self._spans: list[_Span] = []
        self._moves: list[tuple[str, str, float]] = []
        self._start_s = self._clock.now()

    def phase(self, name: str) -> Phase:
        """Return a context manager that times a block as `name`, one of `PHASES`."""
        return Phase(self, name)

    def excluded(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager whose time counts toward no step."""
        return self.phase(EXCLUDED)

    @contextlib.contextmanager
    def piece(self, phase: str, name: str) -> Iterator[None]:
        """Time one forward or backward pass of a pipeline schedule. Gaps between a step's passes count as `stall`.

        Args:
            phase: "forward" or "backward".
            name: The label in the timeline.
        """
        begin = self.mark()
        yield
        self._pieces.append((phase, name, begin, self.mark()))

    def add(self, phases: tuple[str, ...], *marks: Any) -> None:
        """Record consecutive phases from the timestamps around them. Inner timestamps are clamped to the outer two."""
        self._spans.append((phases, marks))

    def seconds_between(self, begin: Any, end: Any) -> float:
        """Return the time between two timestamps. One that the device has not reached yet counts as now."""
        begin_s, end_s = (min(seconds, self._clock.now()) for seconds in self._clock.read([begin, end]))
        return max(0.0, end_s - begin_s)

    def move(self, source: str, target: str, seconds: float) -> None:
        """Reattribute up to `seconds` of this step from phase `source` to phase `target`."""
        self._moves.append((source, target, seconds))

    @contextlib.contextmanager
    def nested(self, outer: str, inner: str) -> Iterator[None]:
        """Time a block as phase `inner`, although it runs inside phase `outer`."""
        begin = self.mark()
        yield
        self._nested.append((outer, inner, begin, self.mark()))

    def restart(self) -> None:
        """Start a step now, discarding earlier timings."""
        self._spans, self._moves, self._nested = [], [], []
        self._start_s = self._clock.now()

    def lap(self) -> tuple[float, dict[str, float]]:
        """Return the step's duration and its seconds per phase, and start the next step."""
        times = self._clock.read([mark for _, marks in self._spans for mark in marks])
        start_s, end_s = self._start_s, self._clock.now()
        seconds: defaultdict[str, float] = defaultdict(float)
        unfinished: list[_Span] = []
        pieces = self._drain(self._pieces) if self._pieces else []
        self.timeline = [piece[1:] for piece in pieces] if self.detailed else []
        backward_s = 0.0
        at = 0
        for span in self._spans:
            phases = span[0]
            last = at + len(phases)
            lowest = times[at] if times[at] > start_s else start_s
            highest = times[last] if times[last] < end_s else end_s
            begin = lowest if lowest < highest else highest
            if phases[0] == "backward":
                backward_s += highest - begin
            for number, name in enumerate(phases, at + 1):
                end = highest if number == last else min(max(times[number], lowest), highest)
                seconds[name] += end - begin
                if self.detailed and end > begin:
                    self.timeline.append((name, begin, end))
                begin = end
            if times[last] == math.inf:
                unfinished.append(span)
            at = last + 1
        assert at == len(times) and PHASE_NAMES.issuperset(seconds), self._spans
        self.bubble_s = 0.0
        if pieces:
            self.bubble_s = max(0.0, backward_s - sum(end - begin for _, _, begin, end in pieces))
            _split_pipeline_time(seconds, pieces)
        for outer, inner, begin, end in self._drain(self._nested) if self._nested else ():
            self.move(outer, inner, end - begin)
        for source, target, wanted in self._moves:
            moved = min(wanted, seconds.get(source, 0.0))
            seconds[source] = seconds.get(source, 0.0) - moved
            seconds[target] = seconds.get(target, 0.0) + moved
        total = end_s - start_s - seconds.pop(EXCLUDED, 0.0)
        seconds["other"] += max(0.0, total - sum(seconds.values()))
        self._spans, self._moves, self._start_s = unfinished, [], end_s
        return total, dict(seconds)

    def _drain(self, blocks: list[tuple[str, str, Any, Any]]) -> list[tuple[str, str, float, float]]:
        """Empty `blocks`, and return those that have finished, with their timestamps in seconds."""
        times = iter(self._clock.read([mark for _, _, *marks in blocks for mark in marks]))
        timed = [(phase, name, next(times), next(times)) for phase, name, *_ in blocks]
        blocks.clear()
        return [block for block in timed if block[3] < math.inf]


def _split_pipeline_time(seconds: dict[str, float], pieces: list[tuple[str, str, float, float]]) -> None:
    """Split a pipeline schedule's time, which was all recorded as "backward", into forward, backward and stall."""
    left_s = seconds.pop("backward", 0.0) + seconds.get("stall", 0.0)
    for phase, _, begin, end in pieces:
        own_s = min(end - begin, left_s)
        seconds[phase] = seconds.get(phase, 0.0) + own_s
        left_s -= own_s
    seconds["stall"] = left_s


class Phase:
    """A context manager that times one phase."""

    __slots__ = ("_begin", "_clock", "_name")

    def __init__(self, clock: PhaseClock, name: str) -> None:
        self._clock = clock
        self._name = name

    def __enter__(self) -> None:
        self._begin = self._clock.mark()

    def __exit__(self, *_error: object) -> None:
        self._clock.add((self._name,), self._begin, self._clock.mark())


class GradientClock:
    """Records when this rank's last gradient was ready, to separate computation from waiting for peers.

    All ranks leave an all-reduce together, so only the time at which they enter it reveals a straggler.

    The first step shows the order of the gradients. Afterward, `WATCHED_GRADIENTS` evenly spaced ones keep their hooks,
    including the last. So do the parameters that had no gradient.

    Args:
        on_gradient: Called with each hooked parameter whose gradient is ready. If it raises, the backward pass ends.
        watches_all: Whether `on_gradient` needs every parameter.
    """

    def __init__(
        self,
        model: nn.Module,
        clock: PhaseClock,
        on_gradient: Callable[[torch.Tensor], None] | None = None,
        *,
        watches_all: bool = False,
    ) -> None:
        self._clock = clock
        self._on_gradient = on_gradient
        self._watches_all = watches_all
        self._ready: Any = None
        self._handles: dict[int, RemovableHandle] = {}
        self._trainable: list[nn.Parameter] = []
        self._order: list[int] | None = None  # The `id` of each parameter that is reached while all have hooks.
        self._module_cache = ModuleCache(model)
        self.update_hooks()

    def update_hooks(self) -> None:
        """Prepare a step. If other parameters are trainable now, all of them are hooked to learn their order."""
        trainable = self._module_cache.list_trainable()
        if len(trainable) != len(self._trainable) or not all(map(is_, trainable, self._trainable, strict=False)):
            self.close()
            self._trainable = trainable
            self._order = None if self._watches_all else []
            for parameter in trainable:
                self._handles[id(parameter)] = parameter.register_post_accumulate_grad_hook(self._mark_gradient_ready)
        elif self._order:
            last_first = list(dict.fromkeys(reversed(self._order)))
            self._order = None
            watched = last_first[:: math.ceil(len(last_first) / WATCHED_GRADIENTS)]
            for key in self._handles.keys() & set(last_first).difference(watched):
                self._handles.pop(key).remove()

    def take(self, begin: Any) -> Any:
        """Return and clear the timestamp of the latest gradient, or return `begin` if there was none."""
        ready, self._ready = self._ready, None
        return begin if ready is None else ready

    def _mark_gradient_ready(self, parameter: torch.Tensor) -> None:
        self._ready = self._clock.mark(self._ready)
        if self._order is not None:
            self._order.append(id(parameter))
        if self._on_gradient is not None:
            self._on_gradient(parameter)

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles.values():
            handle.remove()
        self._handles = {}
