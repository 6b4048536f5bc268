"""A model for elastic runs that counts in its own weights how often each sample was trained on, and injects faults.

`seen` has one element per sample hash, and the loss includes the mean of the batch's elements. Under plain SGD, each
use of a sample therefore lowers its element by lr / global batch size, whichever process computed it.

The environment variable STRIKE holds `WHERE:COUNT:SIGNAL[:LOCAL_RANK]`: the signal is sent at the COUNT-th time that
this process reaches `forward`, `backward` (after the last layers' buckets were sent), `update` or `merge` (during a
recovery).
At `spike`, which is reached with each `forward`, the loss is multiplied by 100 instead.
At `late`, backward starts only after a peer was lost, and the process is killed if it still reaches the first layer.
At `slow_link`, a joining process finds its link too slow to catch up while the others train, or for an exact copy.
At `t4`, the process has the number formats of a GPU without bf16.
At `census`, the process collects no garbage by itself, and appends the number of its compressing synchronizers to
`census.txt` at each update.
At `last_bucket`, the process loses the end of an exchange that the other ranks complete, and falls one step behind.

While the file `fault` exists, some gradients are multiplied by the number in it.
"""

from __future__ import annotations

import gc
import itertools
import os
import signal
import sys
import threading
import time
import traceback
import zlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.core.errors import PeerLost
from trainingkit.core.failpoints import add_handler

SLOTS = 1 << 14
WIDTH = 64


def slot_of(tokens: Any) -> int:
    """Hash a sample to its index in `Counting.seen`."""
    return zlib.crc32(np.ascontiguousarray(tokens, dtype="<i8").tobytes()) % SLOTS


class Counting(nn.Module):
    """Predicts bytes, injects the scheduled faults, and tallies the samples it trains on in the parameter `seen`."""

    def __init__(self, pause_s: float = 0.0) -> None:
        super().__init__()
        self.table = nn.Embedding(256, WIDTH)
        self.layers = nn.Sequential(nn.Linear(WIDTH, 128), nn.Tanh(), nn.Linear(128, WIDTH), nn.Tanh())
        self.head = nn.Linear(WIDTH, 256)
        self.seen = nn.Parameter(torch.zeros(SLOTS))
        self.pause_s = pause_s

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, Any]:
        hidden = self.table(input_ids[:, :-1])
        if hidden.requires_grad:
            strike("forward")
            hidden.register_hook(lambda _: strike("backward"))
            threading.Event().wait(self.pause_s)
            keep_pace()
            if (fault := Path("fault")).exists():
                hidden.register_hook(lambda gradient: gradient * float(fault.read_text() or 1))
        loss = nn.functional.cross_entropy(self.head(self.layers(hidden)).transpose(1, 2), labels[:, 1:])
        if hidden.requires_grad and is_due("spike") is not None:
            loss = 100 * loss
        if hidden.requires_grad and (number := is_due("late")) is not None:
            _find_loop().session.membership.wait_for_interruption(60)
            hidden.register_hook(lambda _: os.kill(os.getpid(), number))
        return {"loss": loss + self.seen[[slot_of(row) for row in input_ids.numpy()]].mean()}


_COUNTS: defaultdict[str, Iterator[int]] = defaultdict(lambda: itertools.count(1))


def keep_pace() -> None:
    """Wait for the seconds in the file `pace`, if there is one. A test may change it meanwhile."""
    began_s, file = time.monotonic(), Path("pace")
    while file.exists() and time.monotonic() < began_s + float(file.read_text()):
        threading.Event().wait(0.02)


def is_due(where: str) -> signal.Signals | None:
    """Count a visit to the fault point `where`, and return the signal that `STRIKE` schedules for it, if any."""
    count = next(_COUNTS[where])
    for planned in filter(None, os.environ.get("STRIKE", "").split(",")):
        place, number, name, *slot = planned.split(":")
        is_replacement = '"join": [[' in os.environ.get("TRAININGKIT_ELASTIC", "") and bool(slot)
        if (place, int(number)) == (where, count) and slot in ([], [os.environ["LOCAL_RANK"]]) and not is_replacement:
            return signal.Signals[name]
    return None


def strike(where: str) -> None:
    """Send this process the signal that is scheduled for this visit to the fault point `where`, if any."""
    if (number := is_due(where)) is not None:
        os.kill(os.getpid(), number)


def counting(pause_s: float = 0.0, link_bytes_per_s: float = 0.0) -> nn.Module:
    """Build a `Counting` model for a recipe, and install the faults in the environment variable `STRIKE`."""
    from trainingkit.trainer.membership import download

    download.MIN_DONOR_RATE_SHARE = 0  # On loopback, the measured rates of the donors differ only by chance.
    if link_bytes_per_s:  # A joiner measures this rate instead of that of loopback.
        download.transfer_rate = lambda *_: link_bytes_per_s
    if "STRIKE" in os.environ:
        _install_faults()
    return Counting(pause_s)


class Normalizing(Counting):
    """Also keeps BatchNorm statistics of its raw input, which training does not affect."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(16, affine=False)

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, Any]:
        self.norm(input_ids.float())
        return super().forward(input_ids, labels)


def _count_synchronizers(*_: Any) -> None:
    """Append the number of live `SynchronousMode` objects to `census.txt`."""
    from trainingkit.sync.modes.synchronous import SynchronousMode

    with open("census.txt", "a") as file:
        print(sum(issubclass(type(each), SynchronousMode) for each in gc.get_objects()), file=file)


def _find_loop() -> Any:
    """Return the training loop that has called this code."""
    return next(
        frame.f_locals["loop"] for frame, _ in traceback.walk_stack(sys._getframe()) if "loop" in frame.f_locals
    )


def _on_failpoint(name: str, _step: int | None) -> None:
    if name == "regroup.copy":
        strike("merge")
    elif name == "step.exchanged" and is_due("last_bucket") is not None:
        loop = _find_loop()
        loop.runtime.engine.wait_for_control()
        loop.session.membership.wait_for_interruption(60)
        raise PeerLost("The last message was lost with its sender.")


def _install_faults() -> None:
    from trainingkit.precision import build, matmuls
    from trainingkit.trainer.membership import changes, download

    if is_due("census") is not None:
        gc.disable()
        changes.SMALL_STATE_SHARE = 0
        register_optimizer_step_pre_hook(_count_synchronizers)
        return
    if is_due("slow_link") is not None:
        download.MIN_PROBED_STATE_BYTES = download.MAX_MESSAGE_SHARE = download.MAX_EXACT_PAUSE_S = 0
    if is_due("t4") is not None:
        options = [matmuls.FormatOption("fp16", matmuls.Autocast("cpu", torch.float16)), matmuls.FormatOption("fp32")]
        build.available_formats = lambda *_, **__: options
    add_handler(_on_failpoint)
    register_optimizer_step_pre_hook(lambda *_: strike("update"))
