"""Measure the speed of a loop that a script runs itself, under `launch` or `compress` (see `cluster.speed`)."""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import time
import weakref
from collections import defaultdict
from collections.abc import Sequence

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.speed import UNKNOWN, SpeedMeter, SpeedReport, StepTimes
from trainingkit.compat.distributed import default_store
from trainingkit.core.logging import LOG
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.rule import quality_note
from trainingkit.sync.contract import Sync
from trainingkit.sync.hooks import call_uncompiled, weak_hook
from trainingkit.sync.script.waits import WaitClock

STORE_KEY = "trainingkit/speed"
READ_DELAY_STEPS = 2
"""The steps after its own measurement at which rank 0 reads those of the others."""


class LoopTimer:
    """Times one model's steps. Everything but waiting counts as computation, and all ranks count as equally loaded.

    Attributes:
        level: The compression level of the latest step.
        waited_s: The time spent waiting since the first step.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], ranks: int, host_ranks: int = 1) -> None:
        self.meter = SpeedMeter(host_ranks)
        self.level = Level(PLAIN)
        self.waited_s = 0.0
        self._parameters = parameters
        self._ranks = ranks
        self._replicas = ranks // host_ranks
        self._clock: WaitClock | None = None
        self._stepped_at_s = 0.0
        self._clock_s = 0.0
        self._hooks = contextlib.ExitStack()
        weakref.finalize(self, self._hooks.close)

    def step(self, sync: Sync | None) -> None:
        """End a step, and begin the next."""
        self.level = Level(PLAIN) if sync is None else sync.current_level
        now_s = time.perf_counter()
        if self._clock is None:
            self._clock = WaitClock.current() or WaitClock(self._parameters[0].device)
            self._clock.watch_backward(self._parameters, self._hooks)
            self._clock_s = self._clock.read_seconds()
        else:
            seconds = now_s - self._stepped_at_s
            waited_s = self._clock.read_seconds() - self._clock_s
            self._clock_s += waited_s
            self.waited_s += waited_s
            times = StepTimes(seconds, seconds - waited_s, samples=1, all_samples=self._ranks)
            extra_steps = typical_extra_steps(self.level, self._replicas)
            self.meter.add(times, self.level, self.level.steps_per_message, extra_steps)
        self._stepped_at_s = now_s


class SpeedLog:
    """Lets rank 0 log the speed of a model under `compress`.

    The other ranks write their measurements to the job's store, which does not acknowledge writes. Rank 0, whose host
    normally serves the store, reads them once per window.
    """

    def __init__(self, sync: Sync, parameters: Sequence[nn.Parameter]) -> None:
        self._sync = sync
        self._parameters = set(parameters)
        self._timer = LoopTimer(parameters, sync.ranks)
        self._optimizers_of_step: set[int] = set()
        self._hosts: list[str] = []  # The report shares this list.
        self._report = SpeedReport(self._hosts)
        self._published = UNKNOWN
        self._steps_since_publishing = READ_DELAY_STEPS
        weakref.finalize(self, register_optimizer_step_pre_hook(weak_hook(self._on_optimizer_step)).remove)

    def _on_optimizer_step(self, optimizer: Optimizer, *_: object) -> None:
        call_uncompiled(functools.partial(self._step, optimizer))

    def _step(self, optimizer: Optimizer) -> None:
        if not dist.is_initialized() or not self._begins_step(optimizer):
            return
        self._timer.step(self._sync)
        self._steps_since_publishing += 1
        with contextlib.suppress(RuntimeError):  # The store's host may have finished.
            if self._steps_since_publishing == READ_DELAY_STEPS and dist.get_rank() == 0:
                self._log()
            if self._timer.meter.solo_speed != self._published and self._steps_since_publishing >= READ_DELAY_STEPS:
                self._published = self._timer.meter.solo_speed
                self._steps_since_publishing = 0
                entry = json.dumps([host_key(), socket.gethostname(), self._published])
                default_store().set(f"{STORE_KEY}/{dist.get_rank()}", entry)

    def _begins_step(self, optimizer: Optimizer) -> bool:
        """Return whether one of the model's optimizers steps again. Several may take part in one step."""
        if all(self._parameters.isdisjoint(group["params"]) for group in optimizer.param_groups):
            return False
        begins = not self._optimizers_of_step or id(optimizer) in self._optimizers_of_step
        if begins:
            self._optimizers_of_step.clear()
        self._optimizers_of_step.add(id(optimizer))
        return begins

    def _log(self) -> None:
        store = default_store()
        keys = [f"{STORE_KEY}/{rank}" for rank in range(self._sync.ranks)]
        if not store.check(keys):
            return
        by_host = defaultdict[tuple[str, str], float](float)
        for key, name, solo_speed in map(json.loads, map(store.get, keys)):
            by_host[key, name] += solo_speed
        self._hosts[:] = [name for _, name in by_host]
        solo_speeds = list(by_host.values())
        quality = quality_note(self._timer.level)
        if self._report.take_news(solo_speeds, quality):
            LOG.warning("%s", self._report.format(solo_speeds, quality))
