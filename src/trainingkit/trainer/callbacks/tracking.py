"""The callback that forwards a run's metrics to the trackers in `[[trackers]]`."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import time
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from trainingkit.config.local_settings import flatten
from trainingkit.core.files import write_atomic
from trainingkit.core.records import EvalRecord
from trainingkit.core.section import choose
from trainingkit.trackers import TRACKERS, BackgroundTracker, Point, TrackedRun
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics

ID_FILE = "tracker-id"
FLUSH_TIMEOUT_S = 60.0
"""How long the end of a run waits for all trackers together."""


class Tracking(Callback):
    """Sends step metrics, evaluations and `kit.log` values from rank 0 to each configured tracker."""

    def __init__(self) -> None:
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
        self._submit(metrics.step, values)
        self._report_problems(kit)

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
    """Read or create the run's id. The file covers a restart before the first snapshot."""
    with contextlib.suppress(OSError, ValueError):
        return uuid.UUID((folder / ID_FILE).read_text(encoding="ascii")).hex
    run_id = uuid.uuid4().hex
    with contextlib.suppress(OSError):  # a full disk must not stop training
        write_atomic(folder / ID_FILE, run_id.encode())
    return run_id
