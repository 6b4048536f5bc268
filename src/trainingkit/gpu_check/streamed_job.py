"""The job that `bench gpu` streams: a model that observes its own steps, with data for a recipe and a DDP loop.

The model writes what it has seen when it is evaluated, so the commands under test need no hooks for the benchmark.
"""

from __future__ import annotations

import contextlib
import gc
import json
import math
import os
import statistics
import time
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.compat.tensors import TorchDispatchMode
from trainingkit.device import peak_allocated_bytes, pinned_bytes, set_current_device
from trainingkit.gpu_check.streaming_checks import (
    BATCH,
    FOLDER_VARIABLE,
    LEARNING_RATE,
    SIZE_VARIABLE,
    SIZES,
    STEPS,
    RankObservation,
)
from trainingkit.sync.transport import RoundTransport

SAMPLES = 12
COUNTED_STEPS = range(8, 12)
"""One period of the stream, after its start. Counting slows these steps, so the following ones are timed."""
MOVES_DATA = ("copy", "empty", "index_select", "pin", "_local_scalar_dense", "lift_fresh", "record_stream", "set_")
"""Parts of the names of operators that compute nothing."""


class CpuArithmetic(TorchDispatchMode):
    """Counts the floating-point values that this thread's operators compute on the CPU."""

    def __init__(self) -> None:
        super().__init__()
        self.values = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace == "aten" and not func.is_view and not any(part in func.name() for part in MOVES_DATA):
            operands = [each for argument in args for each in (argument if isinstance(argument, list) else [argument])]
            tensors = [each for each in operands if isinstance(each, Tensor) and each.is_floating_point()]
            self.values += max((tensor.numel() for tensor in tensors if tensor.is_cpu), default=0)
        return func(*args, **(kwargs or {}))


class ObservedModel(nn.Module):
    """Matrices that learn to map a few fixed inputs to zero. A step needs little computation but the exchange."""

    inputs: Tensor

    def __init__(self) -> None:
        super().__init__()
        size = SIZES[os.environ[SIZE_VARIABLE]]
        generator = torch.Generator().manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(size.width, rows, bias=False) for rows in size.rows)
        inputs = torch.randn(SAMPLES, size.width, generator=generator) / math.sqrt(size.width)
        self.register_buffer("inputs", inputs, persistent=False)
        self._first_loss = math.nan
        self._starts_s: list[float] = []
        self._arithmetic = CpuArithmetic()
        self._counting = contextlib.ExitStack()
        self._placement: dict[str, object] = {}

    def forward(self, labels: Tensor) -> Tensor:
        """Return the mean loss of the inputs with the numbers `labels`."""
        if torch.is_grad_enabled():
            self._observe_step()
        elif len(self._starts_s) >= STEPS:
            self._write_observation()
        return self._compute_loss(self.inputs[labels])

    def _compute_loss(self, inputs: Tensor) -> Tensor:
        return torch.stack([layer(inputs).float().square().sum() for layer in self.layers]).sum() / len(inputs)

    def _observe_step(self) -> None:
        step = len(self._starts_s)
        if step == 0:
            self._first_loss = self._compute_loss(self.inputs).item()
        if step == COUNTED_STEPS.start:
            self._counting.enter_context(self._arithmetic)
        if step == COUNTED_STEPS.stop:
            self._counting.close()
            self._placement = _find_placement()
        self._starts_s.append(time.perf_counter())

    def _write_observation(self) -> None:
        device = self.inputs.device
        weights = list(self.parameters())
        steps_s = [end - start for start, end in pairwise(self._starts_s[COUNTED_STEPS.stop :])]
        observation = RankObservation(
            computes_on=str(self._placement.get("computes_on", "")),
            stores_on=str(self._placement.get("stores_on", "")),
            host_backend=str(self._placement.get("host_backend", "")),
            step_s=statistics.fmean(steps_s),
            cpu_values_per_step=self._arithmetic.values / len(COUNTED_STEPS),
            pinned_bytes=pinned_bytes(device),
            gpu_bytes=peak_allocated_bytes(device),
            loss_ratio=self._compute_loss(self.inputs).item() / self._first_loss,
            checksum=sum(weight.double().abs().sum().item() for weight in weights),
        )
        path = Path(os.environ[FOLDER_VARIABLE], f"observation-{os.environ.get('LOCAL_RANK', '0')}.json")
        path.write_text(json.dumps(asdict(observation)), encoding="ascii")


def _find_placement() -> dict[str, object]:
    """Describe this process's sync rounds, if it has any. A model has no reference to its synchronizer."""
    transports = [each for each in gc.get_objects() if type(each) is RoundTransport]
    return transports[-1].describe_placement() if transports else {}


def build_data() -> tuple[Any, Any]:
    """Return the training and validation samples of the recipe."""
    samples = [{"labels": torch.tensor(number % SAMPLES)} for number in range(STEPS * SAMPLES)]
    return samples, samples[:SAMPLES]


def train_with_ddp() -> None:
    """Run the loop of an ordinary torchrun script, and evaluate once."""
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    set_current_device(device)
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(ObservedModel().to(device), device_ids=[device.index])
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    torch.manual_seed(dist.get_rank())
    for _ in range(STEPS):
        model(torch.randint(SAMPLES, (BATCH,), device=device)).backward()
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        dist.all_reduce(model(torch.arange(SAMPLES, device=device)))
    dist.destroy_process_group()
