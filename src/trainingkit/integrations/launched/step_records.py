"""Write the step records of a launched script, from which `watch` and `report` draw."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from trainingkit.cluster.rank import Place
from trainingkit.core.records import Record, RecordWriter, StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import HostCopy
from trainingkit.integrations.patching import wrapped
from trainingkit.integrations.scripts.jobs.job_reports import RankReport

MAX_LOSSES = 4096
"""Limits the memory of a script that calls backward without ever taking a step."""


class _Step(NamedTuple):
    """A step whose losses may still be on their way from the GPU."""

    record: StepRecord
    losses: list[HostCopy]


class StepRecorder:
    """Observes the script's losses until `undo` closes. It never waits for the GPU's current step."""

    def __init__(self, run: RunFolder, place: Place, name: str, undo: contextlib.ExitStack) -> None:
        self._path = run.metrics(place.rank)
        self._place = place
        self._name = name
        self._losses: list[HostCopy] = []
        self._has_scaled = False
        self._began_at: float | None = None
        self._steps: list[_Step] = []
        self._counted_steps = 0
        self._counted = RankReport()
        undo.enter_context(wrapped(torch.autograd, "backward", self._backward))
        undo.enter_context(wrapped(GradScaler, "scale", self._scale))
        undo.enter_context(wrapped(GradScaler, "update", self._update_scale))

    def add_step(self, step: int, optimizer: Optimizer) -> None:
        """End a step. The first one counts from its first backward pass."""
        if step == 1:
            self._write([self._describe_start(optimizer)])
        now = time.monotonic()
        lr = optimizer.param_groups[0].get("lr")
        record = StepRecord(
            attempt=0,
            step=step,
            time_s=time.time(),
            loss=None,
            tokens=0,
            step_s=now - (self._began_at or now),
            phases={},
            wire_bytes=0,
            lr=lr if isinstance(lr, float) else 0.0,
        )
        self._steps.append(_Step(record, self._losses))
        self._losses = []
        self._began_at = now

    def flush(self, totals: RankReport, *, is_last: bool) -> None:
        """Divide the new traffic and waiting time among the new steps, and write all but the newest step."""
        new = self._steps[self._counted_steps :]
        if new:
            seconds = sum(step.record.step_s for step in new)
            stall_share = min(1.0, (totals.waited_s - self._counted.waited_s) / seconds) if seconds else 0.0
            n_bytes = max(0, totals.sent_bytes - self._counted.sent_bytes) // len(new)
            for index, (record, losses) in enumerate(new, self._counted_steps):
                phases = {"stall": stall_share * record.step_s, "script": (1 - stall_share) * record.step_s}
                self._steps[index] = _Step(replace(record, phases=phases, wire_bytes=n_bytes), losses)
            self._counted = replace(totals)
        due = self._steps if is_last else self._steps[:-1]
        self._steps = self._steps[len(due) :]
        self._counted_steps = len(self._steps)
        with contextlib.suppress(RuntimeError):  # A failed GPU must not hide the script's own error.
            self._write([replace(record, loss=_total(losses)) for record, losses in due])

    def _backward(self, original: Callable[..., None], tensors: Any, *arguments: Any, **keywords: Any) -> None:
        if not (torch.compiler.is_compiling() or self._has_scaled):
            self._observe(tensors)
        original(tensors, *arguments, **keywords)

    def _scale(self, original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        if not torch.compiler.is_compiling() and scaler.is_enabled():
            self._observe(outputs)
            self._has_scaled = True
        return original(scaler, outputs)

    def _update_scale(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if self._has_scaled:
            self._losses = []  # The scaler may have skipped their step.
        self._has_scaled = False
        original(*arguments, **keywords)

    def _observe(self, loss: object) -> None:
        self._began_at = self._began_at or time.monotonic()
        if type(loss) is Tensor and loss.numel() == 1 and not loss.is_meta and len(self._losses) < MAX_LOSSES:
            self._losses.append(HostCopy(loss.detach().clone()))

    def _describe_start(self, optimizer: Optimizer) -> StartRecord:
        parameters = sum(parameter.numel() for group in optimizer.param_groups for parameter in group["params"])
        return StartRecord(
            attempt=0,
            time_s=time.time(),
            rank=self._place.rank,
            world_size=self._place.world_size,
            host=socket.gethostname(),
            pid=os.getpid(),
            threads=torch.get_num_threads(),
            start_step=0,
            total_steps=None,
            model={"name": self._name, "parameters": parameters},
            versions={"torch": str(torch.__version__)},
        )

    def _write(self, records: Sequence[Record]) -> None:
        with contextlib.suppress(OSError):  # A full disk must not end the training.
            self._path.parent.mkdir(exist_ok=True)
            with contextlib.closing(RecordWriter(self._path)) as writer:
                for record in records:
                    writer.write(record)


def _total(losses: list[HostCopy]) -> float | None:
    return sum(float(loss.wait()) for loss in losses) if losses else None
