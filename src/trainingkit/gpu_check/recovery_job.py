"""The job in which `bench gpu` kills a worker: a model that causes the loss itself, and records its weights.

Every gradient is 1, whoever computes it. After a number of steps, each weight must therefore be minus that number, and
an update that is lost, repeated or made from a broken collective shows.
"""

from __future__ import annotations

import json
import os
import signal
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.gpu_check.recovery_check import FOLDER_VARIABLE, KILLED, WORKERS_VARIABLE, WorkerState

WEIGHTS = 1 << 16
STEPS_TOGETHER = 4
"""The passes with all workers before the kill, and again before the stop."""
WAITING_STEP_S = 0.5


class CountingModel(nn.Module):
    """Counts its updates in its weights. Its last rank dies once, and it stops the run after that one's return."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(WEIGHTS))
        self._folder = Path(os.environ[FOLDER_VARIABLE])
        self._workers = int(os.environ[WORKERS_VARIABLE])
        self._is_replacement = (self._folder / KILLED).exists()
        self._passes_together = 0

    def forward(self, labels: Tensor) -> Tensor:
        """Return a loss of 1."""
        if torch.is_grad_enabled():
            self._observe_step()
        total = self.weight.sum()
        return total - total.detach() + 1

    def _observe_step(self) -> None:
        state = WorkerState(self.weight.min().item(), self.weight.max().item(), self._is_replacement)
        (self._folder / f"worker-{os.getpid()}.json").write_text(json.dumps(asdict(state)), encoding="ascii")
        if not dist.is_initialized() or dist.get_world_size() < self._workers:
            time.sleep(WAITING_STEP_S)  # The replacement needs the CPU to start.
            return
        self._passes_together += 1
        if self._passes_together != STEPS_TOGETHER:
            return
        if self._is_replacement:
            signal.raise_signal(signal.SIGUSR1)
        elif dist.get_rank() == self._workers - 1:
            (self._folder / f"worker-{os.getpid()}.json").rename(self._folder / KILLED)
            signal.raise_signal(signal.SIGKILL)


def build_data() -> tuple[Any, Any]:
    """Return training and validation samples, whose content does not matter."""
    samples = [{"labels": torch.tensor(0)}] * 1024
    return samples, samples[:8]
