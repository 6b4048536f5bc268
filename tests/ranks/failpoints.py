"""Hold a forked command at one of the product's failpoints, so that a test can cause a mishap exactly there.

A test and the processes of one host share the folder that `RANKS_FAILPOINTS` names:

    armed-NAME     The next process to reach NAME, at or after the step in this file, takes the file and waits.
    reached-NAME   It holds the ID of that process, which continues once the test has deleted it.
    slow           While it exists, the steps are so slow that the run cannot end before the test is ready.
                   They are slower still with fewer than all workers, and near the end. `slow_down` writes it.
    dead-link-PID  Once this process is released, its simulated NCCL communicators reach no peer. Nor do later ones,
                   if the file says "permanent".
    steps          Each step adds a line with its number of workers, and with the most ranks among which the simulated
                   NCCL has moved data since this worker's previous line.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch.distributed as dist

from ranks.polling import until
from simulated_cuda import library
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

    def slow_down(self, *, workers: int = 2, crawls_from: int = FIRST_CRAWLING_STEP) -> None:
        """Pace a run of so many workers until `slow` is deleted. From the step `crawls_from`, it gets ever slower."""
        write_atomic(self.slow, f"{workers} {crawls_from}")

    def arm(self, name: str, step: int = 0) -> None:
        write_atomic(self.folder / f"armed-{name}", str(step))

    def waiting_pid(self, name: str) -> int | None:
        path = self.folder / f"reached-{name}"
        return int(path.read_text()) if path.exists() else None

    def release(self, name: str) -> None:
        (self.folder / f"reached-{name}").unlink()

    def break_link(self, pid: int, *, permanently: bool = False) -> None:
        """Let the NCCL link of a waiting process fail when it is released."""
        write_atomic(self.folder / f"dead-link-{pid}", "permanent" if permanently else "")

    def world_sizes(self) -> list[int]:
        """Return the number of workers in each step since `forget_steps`."""
        return [workers for workers, _ in self._read_steps()]

    def count_nccl_ranks(self, workers: int) -> int:
        """Return the most ranks of an NCCL operation in the steps of so many workers, since `forget_steps`."""
        return max(nccl_ranks for size, nccl_ranks in self._read_steps() if size == workers)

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
        dead_link = self.folder / f"dead-link-{os.getpid()}"
        if dead_link.exists():
            library.native().break_links(dead_link.read_text() == "permanent")
            dead_link.unlink()

    def _read_steps(self) -> list[tuple[int, ...]]:
        lines = self._steps.read_text().splitlines() if self._steps.exists() else []
        return [tuple(map(int, line.split())) for line in lines]

    def _pace(self, step: int) -> None:
        workers = dist.group.WORLD.size() if dist.group.WORLD else 1
        nccl_ranks = library.native().take_connected_ranks() if library.is_active() else 0
        with open(self._steps, "a") as file:
            file.write(f"{workers} {nccl_ranks}\n")
        if step < FIRST_SLOW_STEP:
            return
        try:
            all_workers, crawls_from = map(int, self.slow.read_text().split())
        except FileNotFoundError:
            return
        end_s = time.monotonic() + (0.6 if workers < all_workers else 0.1) + 0.5 * max(0, step - crawls_from)
        until(
            lambda: time.monotonic() > end_s or not self.slow.exists(),
            deadline_s=DEADLINE_S,
            what="a step",
            every_s=0.05,
        )
