"""The callback that writes a rank's steps, evaluations and events to `metrics/rank-N.jsonl`."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping

from trainingkit.cluster.machine import describe_machine, describe_versions
from trainingkit.core.records import EvalRecord, EventRecord, LogRecord, Record, RecordWriter, StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import gpu_name, total_bytes
from trainingkit.models.summary import describe_model
from trainingkit.sync.contract import Sync
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics
from trainingkit.trainer.loop.state import TrainState
from trainingkit.trainer.setup.session import Session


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
            self._write(start)

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Record this rank's part of the step."""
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
        machine |= {"gpu": gpu_name(session.device), "gpu_bytes": total_bytes(session.device)}
    stages = {}
    if parallel is not None and parallel.stages:
        stages = {**parallel.stages.to_table(), "place": parallel.mesh.place("pipeline")}
    return StartRecord(
        attempt=session.attempt,
        time_s=time.time(),
        rank=session.rank,
        world_size=session.world_size,
        host=machine["host"],
        pid=os.getpid(),
        threads=session.threads,
        start_step=state.step,
        total_steps=state.config.run.steps,
        model=parallel.facts if parallel else describe_model(state.model),
        data=state.data.summary() if state.data else {},
        machine={**machine, "device": str(session.device), "compute": session.compute},
        versions=describe_versions(),
        sync=sync.describe(),
        stages=stages,
    )
