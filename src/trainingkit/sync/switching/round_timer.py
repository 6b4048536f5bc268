"""Measure the mean step time and the link speed over the local steps of one sync round.

As in `sync.step_timer`, a step's window runs from its first forward pass to its last gradient. Time that the training
thread spends on a round between two steps counts as exposed communication.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from trainingkit.device import device_clock
from trainingkit.exchange.meter import Transfer
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement, fit


@dataclass
class _Sums:
    """Seconds and transfers since the last round began."""

    steps: int = 0
    window_s: float = 0.0
    exposed_s: float = 0.0
    code_s: float = 0.0
    transfers: list[Transfer] = field(default_factory=list)


class RoundTimer:
    """Accumulates the timings of local steps, and reports their means once per round."""

    def __init__(self, module: nn.Module) -> None:
        self._clock = device_clock(next(module.parameters()).device)
        self._handles = [module.register_forward_pre_hook(self._forward)]
        self._handles += [
            p.register_post_accumulate_grad_hook(self._ready) for p in module.parameters() if p.requires_grad
        ]
        self.restart()

    def restart(self) -> None:
        """Discard the accumulated timings."""
        self._sums = _Sums()
        self._began: Any = None
        self._last_gradient: Any = None

    def add(self, code_s: float, spent_s: float, transfers: Sequence[Transfer]) -> None:
        """Record a finished step.

        Args:
            code_s: Seconds of encoding and decoding.
            spent_s: Seconds that the training thread spent in `commit` or `abort`.
            transfers: The transfers that finished during the step.
        """
        sums = self._sums
        if self._began is not None and self._last_gradient is not None:
            began_s, ready_s = self._clock.read([self._began, self._last_gradient])
            if began_s <= ready_s < math.inf:
                sums.steps += 1
                sums.window_s += ready_s - began_s
        sums.exposed_s += spent_s
        sums.code_s += code_s
        sums.transfers += transfers
        self._began = None

    def measurement(self, *, ends_round: bool, loss: float, committed: bool) -> Measurement:
        """Return a step's measurement, which includes timings only at the end of a round.

        Step times are means, and codec time is the round's total. The link is unknown until a transfer has finished.
        """
        step = Measurement(loss=loss if math.isfinite(loss) else UNKNOWN, committed=float(committed))
        if not ends_round:
            return step
        sums, self._sums = self._sums, _Sums()
        if not sums.steps:
            return step
        link = fit(sums.transfers)
        return Measurement(
            window_s=sums.window_s / sums.steps,
            exposed_s=sums.exposed_s / sums.steps,
            code_s=sums.code_s,
            rate=link.bytes_per_s if link is not None else UNKNOWN,
            latency_s=link.latency_s if link is not None else UNKNOWN,
            loss=step.loss,
            committed=step.committed,
        )

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _forward(self, _module: nn.Module, _args: Any) -> None:
        if torch.is_grad_enabled() and self._began is None:
            self._began = self._clock.mark()

    def _ready(self, _parameter: torch.Tensor) -> None:
        self._last_gradient = self._clock.mark(self._last_gradient)
