"""Write metrics to TensorBoard event files."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from pydantic import Field

from trainingkit.core.files import short_path
from trainingkit.trackers.base import TRACKERS, Point, TrackedRun, Tracker, TrackerSection


@TRACKERS.register("tensorboard")
class TensorBoardSection(TrackerSection):
    """Settings of the TensorBoard tracker."""

    library: ClassVar[str] = "tensorboard"

    log_dir: str | None = Field(
        default=None, description="folder that gets one subfolder per run; by default, events go to RUN/tensorboard"
    )

    def open(self, run: TrackedRun) -> Tracker:
        """Start a new event file in the run's log folder."""
        return TensorBoardTracker(self._log_folder(run), run.start_step)

    def output_paths(self) -> dict[str, str]:
        """Return `log_dir`, if it is set."""
        return {"log_dir": self.log_dir} if self.log_dir else {}

    def viewer_command(self, run: TrackedRun) -> str:
        """Return the command that serves the run's event files."""
        return f"tensorboard --logdir {shlex.quote(short_path(self._log_folder(run)))}"

    def _log_folder(self, run: TrackedRun) -> Path:
        return Path(self.log_dir).expanduser() / run.folder.name if self.log_dir else run.folder / "tensorboard"


class TensorBoardTracker:
    """Writes scalars with PyTorch's `SummaryWriter`."""

    def __init__(self, folder: Path, start_step: int) -> None:
        from torch.utils.tensorboard import SummaryWriter

        # purge_step hides the steps that a crash or a rollback discarded.
        self._writer = SummaryWriter(str(folder), purge_step=start_step + 1)

    def write(self, points: Sequence[Point]) -> None:
        """Append the points to the event file."""
        for point in points:
            for name, value in point.values.items():
                self._writer.add_scalar(name, value, point.step, walltime=point.time_s)
        self._writer.flush()

    def close(self, *, failed: bool) -> None:
        """Close the event file. TensorBoard has no run status."""
        self._writer.close()
