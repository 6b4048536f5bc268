"""Train a model in fp32 and with `precision.compute = "auto"`, alternating between them at each step."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from trainingkit.bench.precision.spec import Pair
from trainingkit.bench.suite.frontier.tasks import Job
from trainingkit.precision.build import build_compute
from trainingkit.precision.compute import ComputePrecision, choose_compute
from trainingkit.precision.policies import hidden_linear_layers
from trainingkit.precision.section import PrecisionSection

CPU = torch.device("cpu")
RATE, WARMUP, DECAY = 1e-3, 20, 0.1
AUTO = PrecisionSection(compute="auto", emulate=True)


class Training:
    """One model, its optimizer and its precision."""

    def __init__(self, job: Job, seed: int, section: PrecisionSection, steps: int) -> None:
        self.model = job.build(seed)
        self.model.train()
        self.compute = compute_of(section, self.model)
        self._job, self._seed = job, seed
        self._optimizer = torch.optim.AdamW(self.model.parameters(), lr=RATE, weight_decay=DECAY, betas=(0.9, 0.99))
        self._rate = torch.optim.lr_scheduler.LambdaLR(
            self._optimizer,
            lambda step: min((step + 1) / WARMUP, 0.5 + 0.5 * math.cos(math.pi * min(1.0, step / steps))),
        )

    def take(self, number: int) -> int:
        """Run one step and return the number of layers that changed format."""
        batch = self._job.batch(number, self._seed)
        self._optimizer.zero_grad()
        with self.compute.forward():
            loss = self._job.loss(self.model, batch)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self._optimizer.step()
        self._rate.step()
        return len(self.compute.after_step(loss.item(), committed=True))


def compute_of(section: PrecisionSection, model: nn.Module) -> ComputePrecision:
    """Build the precision policy of a single process on a CPU without native bf16."""
    usual, _ = choose_compute(section, CPU, cpu_has_bf16=False)
    return build_compute(section, usual, CPU, model, worst=list, gather=lambda offer: [offer])


def train_pair(name: str, job: Job, seed: int, steps: int, report: Callable[[int], None]) -> Pair:
    """Train in both precisions and return the results."""
    plain, auto = (Training(job, seed, section, steps) for section in (PrecisionSection(compute="fp32"), AUTO))
    shares = work_of(job, job.build(seed))
    low, moves = 0.0, 0
    for step in range(steps):
        formats = auto.compute.formats()
        low += sum(shares[layer] for layer, chosen in formats.items() if chosen == "fp8") / steps
        plain.take(step)
        moves += auto.take(step)
        report(step)
    losses = {"fp32": job.evaluate(plain.model.eval()), "auto": job.evaluate(auto.model.eval())}
    return Pair(name, seed, **losses, low=low, formats=dict(Counter(auto.compute.formats().values())), moves=moves)


def work_of(job: Job, model: nn.Module) -> dict[str, float]:
    """Return each inner layer's fraction of a step's total matmul FLOPs, including attention."""
    work: dict[str, float] = {}

    def count(name: str, layer: nn.Module, args: tuple[Any, ...]) -> None:
        assert isinstance(layer, nn.Linear)
        work[name] = work.get(name, 0.0) + 6.0 * args[0].numel() * layer.out_features  # forward, and two in backward

    layers = hidden_linear_layers(model)
    handles = [layer.register_forward_pre_hook(partial(count, name)) for name, layer in layers.items()]
    with FlopCounterMode(display=False) as counter, sdpa_kernel(SDPBackend.MATH):
        job.loss(model, job.batch(0, 0)).backward()
    for handle in handles:
        handle.remove()
    return {name: flops / counter.get_total_flops() for name, flops in work.items()}
