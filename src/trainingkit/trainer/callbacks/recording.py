"""The built-in callbacks that record a run.

Recorder    writes a rank's steps, evaluations and events to `metrics/rank-N.jsonl`
Timelines   profiles steps 3, 30, 300, ... after each start: a timeline of the phases, and memory use
Tracking    forwards the metrics to the trackers in `[[trackers]]`
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import resource
import socket
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.machine import describe_machine, describe_versions
from trainingkit.compat.parallel import local_bytes
from trainingkit.config.local_settings import flatten
from trainingkit.core import timeline
from trainingkit.core.files import write_atomic
from trainingkit.core.records import (
    LENGTH_EVENT,
    PHASES,
    EvalRecord,
    EventRecord,
    LogRecord,
    Record,
    RecordWriter,
    StartRecord,
    StepRecord,
    writer_id,
)
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import choose
from trainingkit.core.timeline import Span, Timeline
from trainingkit.device import gpu_name, is_gpu, peak_allocated_bytes, total_bytes
from trainingkit.models.parameters import describe_model
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.planner.cluster.catalog import find_gpu
from trainingkit.sync.contract import Sync
from trainingkit.trackers import TRACKERS, BackgroundTracker, Point, TrackedRun
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

FIRST_PROFILED_STEP, PROFILE_GROWTH = 3, 10
TRACKER_ID_FILE = "tracker-id"
FLUSH_TIMEOUT_S = 60.0
"""How long the end of a run waits for all trackers together."""


class Recorder(Callback):
    """Appends records to a file. A record that cannot be written, as on a full disk, is dropped.

    Args:
        describe: Returns the record with which an attempt starts. Its rank selects the file.
        on_error: Called for each dropped record.
    """

    def __init__(
        self, run: RunFolder, describe: Callable[[], StartRecord], on_error: Callable[[OSError], None]
    ) -> None:
        self._run = run
        self._describe = describe
        self._start = describe()
        self._total_steps = self._start.total_steps
        self._on_error = on_error
        self._writer: RecordWriter | None = None

    def on_train_start(self, kit: RunContext) -> None:
        """Record the model, the data and the machine."""
        self._write(self._start)

    def on_world_change(self, kit: RunContext) -> None:
        """Continue in the file of this worker's new rank, if a new attempt has started."""
        start = self._describe()
        if start.attempt != self._start.attempt:
            self._close()
            self._start = start
            self._total_steps = start.total_steps
            self._write(start)

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Record this rank's part of the step, and the run's length if that has changed."""
        total = kit.config.run.steps
        if total != self._total_steps:
            self._total_steps = total
            text = f"The run now has {total} steps."
            detail = {"total_steps": total}
            self._write(EventRecord(self._start.attempt, metrics.step, time.time(), LENGTH_EVENT, text, detail))
        self._write(
            StepRecord(
                attempt=self._start.attempt,
                step=metrics.step,
                time_s=time.time(),
                loss=metrics.local_loss,
                tokens=metrics.local_tokens,
                step_s=metrics.seconds,
                phases=metrics.phases,
                wire_bytes=metrics.wire_bytes,
                lr=metrics.lr,
                grad_norm=metrics.grad_norm,
                committed=metrics.skip_reason is None,
                reason=metrics.skip_reason,
                hidden=metrics.overlapped,
                computed_tokens=metrics.computed_tokens,
                real_tokens=metrics.real_tokens,
                branch=self._start.branch,
                flops=metrics.flops,
                peak_gpu_bytes=metrics.peak_gpu_bytes,
            )
        )

    def on_log(self, kit: RunContext, values: Mapping[str, float]) -> None:
        """Record custom metrics."""
        self._write(LogRecord(self._start.attempt, kit.step_number, time.time(), dict(values)))

    def on_eval(self, kit: RunContext, result: EvalRecord) -> None:
        """Record an evaluation on rank 0."""
        if kit.rank == 0:
            self._write(result)

    def on_event(self, kit: RunContext, event: EventRecord) -> None:
        """Record an event."""
        self._write(event)

    def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
        """Close the file."""
        self._close()

    def _write(self, record: Record) -> None:
        try:
            if self._writer is None:
                self._writer = RecordWriter(self._run.metrics(self._start.rank))
            self._writer.write(record)
        except OSError as error:
            self._close()  # Reopening the file terminates a partly written line.
            self._on_error(error)

    def _close(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            with contextlib.suppress(OSError):
                writer.close()


def start_record(state: TrainState, session: Session, sync: Sync) -> StartRecord:
    """Describe what this rank is about to train, and on which machine."""
    machine, parallel = describe_machine(), state.parallel
    machine["local_rank"] = session.place.local_rank
    if session.device.type == "cuda":
        machine |= describe_gpu(session.device, state.local_model)
    stages = {}
    if parallel is not None and parallel.stages:
        stages = {**parallel.stages.to_table(), "place": parallel.mesh.coordinate("pipeline")}
    return StartRecord(
        attempt=session.attempt,
        branch=session.membership.branch if session.membership else "",
        time_s=time.time(),
        rank=session.rank,
        world_size=session.world_size,
        host=machine["host"],
        pid=os.getpid(),
        threads=session.threads,
        start_step=state.step,
        total_steps=state.config.run.steps,
        model=parallel.summary if parallel else describe_model(state.model),
        data=state.data.summary() if state.data else {},
        machine={**machine, "device": str(session.device), "compute": session.compute},
        versions=describe_versions(),
        sync=sync.describe(),
        stages=stages,
        disks=len(session.disks.leaders),
        writer=writer_id(session.run.root),
    )


def describe_gpu(device: torch.device, model: nn.Module) -> dict[str, Any]:
    """Return the GPU's name and memory, and its dense 16-bit peak if the planner's catalog has it.

    `gpus` is present if a script has spread this rank's model over several GPUs.
    """
    name = gpu_name(device)
    description: dict[str, Any] = {"gpu": name, "gpu_bytes": total_bytes(device)}
    if gpu := find_gpu(name):
        description["peak_tflops"] = max(gpu.peak_rate("bf16"), gpu.peak_rate("fp16")) / 1e12
    gpus = len({parameter.device for parameter in model.parameters() if is_gpu(parameter.device)})
    return description | ({"gpus": gpus} if gpus > 1 else {})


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
        self._next = state.start_step + FIRST_PROFILED_STEP
        if isinstance(state.model, Pipeline):
            state.model.timer = state.clock.piece

    def on_world_change(self, kit: RunContext) -> None:
        """Restart the profiling schedule, so that all ranks profile the same steps after workers leave or join."""
        if self._state.start_step == kit.step_number:
            self._next, self._clock.detailed = kit.step_number + FIRST_PROFILED_STEP, False

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Write the timeline if this step was profiled, and decide whether to profile the next one."""
        if self._clock.detailed:
            self._write(kit.rank, metrics.step, metrics.exchange_spans)
            start = self._state.start_step
            self._next = start + (metrics.step - start) * PROFILE_GROWTH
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
            place=parallel.mesh.coordinates() if parallel else {},
            memory=self._memory(),
        )
        try:
            timeline.write(self._run.timeline(rank), profile)
        except OSError as error:
            self._on_error(error)

    def _memory(self) -> dict[str, int]:
        """Return the bytes of this rank's parameters, gradients and optimizer states, and its peak memory."""
        states = [value for state in self._state.optimizer.state.values() for value in _tensor_values(state)]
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


class Tracking(Callback):
    """Sends step metrics, evaluations and `kit.log` values from rank 0 to each configured tracker.

    Args:
        gpu: The result of `describe_gpu`, which is empty on a CPU.
    """

    def __init__(self, gpu: Mapping[str, Any] | None = None) -> None:
        self._gpu = gpu or {}
        self._run_id: str | None = None
        self._is_open = False
        self._trackers: list[tuple[str, BackgroundTracker]] = []

    def on_train_start(self, kit: RunContext) -> None:
        """Open the trackers in the background."""
        if kit.rank != 0:
            return
        self._run_id, self._is_open = self._run_id or stored_run_id(kit.folder), True
        # The trackers' own settings are omitted because a URI can contain a password.
        settings = kit.config.model_dump(mode="json", exclude={"trackers"}, exclude_none=True)
        run = TrackedRun(self._run_id, kit.folder, kit.step_number, flatten(settings))
        for index, table in enumerate(kit.config.trackers):
            section = choose(TRACKERS, table, field="trackers")
            if importlib.util.find_spec(section.library) is None:
                advice = f"Install it with `pip install {section.library}`."
                kit.event("tracker", f"The {table['kind']} tracker is off because its package is missing. {advice}")
                continue
            tracker = BackgroundTracker(functools.partial(section.open, run), key=f"{run.id}-{index}")
            self._trackers.append((table["kind"], tracker))
            if command := section.viewer_command(run):
                kit.event("tracker", f"To see the metrics, run: {command}")

    def on_world_change(self, kit: RunContext) -> None:
        """Take over the trackers if this worker has become rank 0, or release them if it no longer is."""
        if kit.rank == 0 and not self._is_open:
            self.on_train_start(kit)
        elif kit.rank != 0 and self._is_open:
            self.on_train_end(kit, "restarting")

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Submit the step's metrics."""
        values = {
            "train/loss": metrics.loss,
            "train/lr": metrics.lr,
            "train/grad_norm": metrics.grad_norm,
            "train/skipped": float(metrics.skip_reason is not None),
            "speed/step_seconds": metrics.seconds,
            "speed/tokens_per_second": metrics.tokens / metrics.seconds if metrics.seconds else 0.0,
            "network/wait_seconds": metrics.phases.get("stall", 0.0),
            "network/bytes_sent": float(metrics.wire_bytes),
        }
        self._submit(metrics.step, values | self._utilization(metrics, kit.world_size))
        self._report_problems(kit)

    def _utilization(self, metrics: StepMetrics, ranks: int) -> dict[str, float]:
        """Return the figures per device that are known. Except for the tokens, they are those of this rank."""
        if not metrics.seconds or "gpus" in self._gpu:
            return {}
        values = {"speed/tokens_per_second_per_device": metrics.tokens / metrics.seconds / ranks}
        if metrics.flops is not None:
            tflops = metrics.flops / metrics.seconds / 1e12
            values["speed/tflops_per_device"] = tflops
            if "peak_tflops" in self._gpu:
                values["speed/mfu"] = tflops / self._gpu["peak_tflops"]
        if metrics.peak_gpu_bytes:
            values["memory/peak_gpu_bytes"] = float(metrics.peak_gpu_bytes)
        return values

    def on_eval(self, kit: RunContext, result: EvalRecord) -> None:
        """Submit the validation metrics."""
        self._submit(result.step, {f"eval/{name}": value for name, value in result.metrics.items()})

    def on_log(self, kit: RunContext, values: Mapping[str, float]) -> None:
        """Submit custom metrics under their own names."""
        self._submit(kit.step_number, dict(values))

    def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
        """Close the trackers, and wait for them unless training is about to restart."""
        for _, tracker in self._trackers:
            tracker.close(failed=status == "failed")
        if status != "restarting":
            # After a stop request, the launcher kills workers that outlast the grace period.
            timeout_s = FLUSH_TIMEOUT_S if status == "done" else min(FLUSH_TIMEOUT_S, kit.config.run.grace_s / 4)
            deadline_s = time.monotonic() + timeout_s
            for _, tracker in self._trackers:
                tracker.join(max(0.0, deadline_s - time.monotonic()))
        self._report_problems(kit)
        self._trackers, self._is_open = [], False

    def state_dict(self) -> dict[str, Any]:
        """Return the run id, so that a resume from another host's disk continues the same tracker run."""
        return {"run_id": self._run_id}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the run id."""
        self._run_id = state_dict.get("run_id")

    def _submit(self, step: int, values: Mapping[str, float]) -> None:
        for _, tracker in self._trackers:
            tracker.submit(Point(step, time.time(), values))

    def _report_problems(self, kit: RunContext) -> None:
        for kind, tracker in self._trackers:
            for problem in tracker.take_problems():
                kit.event("tracker", f"The {kind} tracker {problem}. All metrics are still in the run folder.")


def stored_run_id(folder: Path) -> str:
    """Read or create the run's id. It is kept in a file so that it survives a restart before the first snapshot."""
    with contextlib.suppress(OSError, ValueError):
        return uuid.UUID((folder / TRACKER_ID_FILE).read_text(encoding="ascii")).hex
    run_id = uuid.uuid4().hex
    with contextlib.suppress(OSError):  # a full disk must not stop training
        write_atomic(folder / TRACKER_ID_FILE, run_id.encode())
    return run_id


def _tensor_values(state: Any) -> list[torch.Tensor]:
    return [value for value in state.values() if isinstance(value, torch.Tensor)] if isinstance(state, dict) else []
