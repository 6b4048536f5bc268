"""The callback that profiles steps 3, 30, 300, ... after each start: a timeline of the phases, and memory use."""

from __future__ import annotations

import resource
import socket
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch

from trainingkit.core import timeline
from trainingkit.core.records import PHASES
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.timeline import Span, Timeline
from trainingkit.device import peak_allocated_bytes
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.recovery.dtensors import local_bytes
from trainingkit.trainer.callbacks.base import Callback, RunContext, StepMetrics
from trainingkit.trainer.loop.state import TrainState

FIRST_STEP, GROWTH = 3, 10


class Timelines(Callback):
    """Profiles selected steps and writes the latest profile to the run folder.

    Args:
        on_error: Called if the file cannot be written.
    """

    def __init__(
        self, state: TrainState, run: RunFolder, device: torch.device, on_error: Callable[[OSError], None]
    ) -> None:
        self._state = state
        self._clock = state.clock
        self._run = run
        self._device = device
        self._on_error = on_error
        self._next = state.start_step + FIRST_STEP
        if isinstance(state.model, Pipeline):
            state.model.timer = state.clock.piece

    def on_world_change(self, kit: RunContext) -> None:
        """Profile the new ranks soon, and at the same steps on all of them."""
        if self._state.start_step == kit.step_number:
            self._next, self._clock.detailed = kit.step_number + FIRST_STEP, False

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Write the timeline if this step was profiled, and decide whether to profile the next one."""
        if self._clock.detailed:
            self._write(kit.rank, metrics.step, metrics.exchange_spans)
            start = self._state.start_step
            self._next = start + (metrics.step - start) * GROWTH
        self._clock.detailed = metrics.step + 1 == self._next

    def _write(self, rank: int, step: int, intervals: Iterable[tuple[str, float, float]]) -> None:
        offset = time.time() - time.perf_counter()
        events = [("step" if name in PHASES else "stages", name, *times) for name, *times in self._clock.timeline]
        events += [("exchange", name, *times) for name, *times in intervals]
        spans = (Span(row, name, begin + offset, end - begin) for row, name, begin, end in events)
        parallel = self._state.parallel
        profile = Timeline(
            rank,
            socket.gethostname(),
            step,
            tuple(sorted(spans, key=lambda span: span.begin_s)),
            place=parallel.mesh.places() if parallel else {},
            memory=self._memory(),
        )
        try:
            timeline.write(self._run.timeline(rank), profile)
        except OSError as error:
            self._on_error(error)

    def _memory(self) -> dict[str, int]:
        """Return the bytes of this rank's parameters, gradients and optimizer states, and its peak memory."""
        states = [value for state in self._state.optimizer.state.values() for value in _tensors(state)]
        parameters = list(self._state.local_model.parameters())
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        gradients = gradients or [parameter for parameter in parameters if parameter.requires_grad]  # already freed
        device = self._device
        peak = (
            peak_allocated_bytes(device)
            if device.type == "cuda"
            else resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        )
        categories = {"parameters": parameters, "gradients": gradients, "optimizer states": states}
        return {name: local_bytes(tensors) for name, tensors in categories.items()} | {"peak": peak}


def _tensors(state: Any) -> list[torch.Tensor]:
    return [value for value in state.values() if isinstance(value, torch.Tensor)] if isinstance(state, dict) else []
