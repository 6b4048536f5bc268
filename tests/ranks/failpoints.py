"""Hold a forked command at one of the product's failpoints, so that a test can cause a mishap exactly there.

A test and the processes of one host share the folder that `RANKS_FAILPOINTS` names:

    armed-NAME     The next process to reach NAME, at or after the step in this file, takes the file and waits.
    reached-NAME   It holds the ID of that process, which continues once the test has deleted it.
    slow           While it exists, the steps are so slow that the run cannot end before the test is ready.
                   They are slower still with fewer workers than the number in this file, which is 2 if it is empty.
    steps          Each step adds a line with its number of workers.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch.distributed as dist

from ranks.polling import until
from trainingkit.core.files import write_atomic

VARIABLE = "RANKS_FAILPOINTS"
DEADLINE_S = 600.0
FIRST_SLOW_STEP = 6
FIRST_CRAWLING_STEP = 35


class Failpoints:
    """The failpoints of one host. `handle` runs in its processes, and the other methods in the test."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.slow = folder / "slow"
        self._steps = folder / "steps"

    def arm(self, name: str, step: int = 0) -> None:
        write_atomic(self.folder / f"armed-{name}", str(step))

    def waiting_pid(self, name: str) -> int | None:
        path = self.folder / f"reached-{name}"
        return int(path.read_text()) if path.exists() else None

    def release(self, name: str) -> None:
        (self.folder / f"reached-{name}").unlink()

    def world_sizes(self) -> list[int]:
        """Return the number of workers in each step since `forget_steps`."""
        return list(map(int, self._steps.read_text().split())) if self._steps.exists() else []

    def forget_steps(self) -> None:
        self._steps.unlink(missing_ok=True)

    def handle(self, name: str, step: int | None) -> None:
        if name == "step.begin":
            self._pace(step or 0)
        armed = self.folder / f"armed-{name}"
        try:
            if (step or 0) < int(armed.read_text()):
                return
            armed.unlink()
        except FileNotFoundError:  # It is not armed, or another worker of this host was first.
            return
        reached = self.folder / f"reached-{name}"
        write_atomic(reached, str(os.getpid()))
        until(lambda: not reached.exists(), deadline_s=DEADLINE_S, what=f"the release of {name}", every_s=0.05)

    def _pace(self, step: int) -> None:
        workers = dist.group.WORLD.size() if dist.group.WORLD else 1
        with open(self._steps, "a") as file:
            file.write(f"{workers}\n")
        if step < FIRST_SLOW_STEP:
            return
        try:
            all_workers = int(self.slow.read_text() or 2)
        except FileNotFoundError:
            return
        end_s = time.monotonic() + (0.6 if workers < all_workers else 0.1) + 0.5 * max(0, step - FIRST_CRAWLING_STEP)
        until(
            lambda: time.monotonic() > end_s or not self.slow.exists(),
            deadline_s=DEADLINE_S,
            what="a step",
            every_s=0.05,
        )
