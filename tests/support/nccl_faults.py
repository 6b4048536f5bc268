"""The usual model of split runs, whose construction schedules the NCCL fault that `NCCL_FAULT` names."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from parallel import combinations
from ranks import until
from trainingkit.cluster import nccl
from trainingkit.cluster.membership.interruption import Interruption
from trainingkit.core.errors import PeerLost
from trainingkit.core.failpoints import add_handler
from trainingkit.trainer.session.session import Session

VARIABLE = "NCCL_FAULT"
STEP = 3
DEADLINE_S = 60
_MODELS: list[nn.Module] = []


def tied() -> nn.Module:
    """Return the model. Only the run's initial workers get the fault."""
    if dist.is_initialized() and _is_first(f"built-{dist.get_rank()}"):
        FAULTS[os.environ[VARIABLE]](dist.get_rank())
    _MODELS.append(combinations.tied())
    return _MODELS[-1]


def _is_first(name: str) -> bool:
    try:
        Path(f".{name}").mkdir()
    except FileExistsError:
        return False
    return True


def _once_at(name: str, action: Callable[[], object]) -> None:
    def handle(reached: str, step: int | None) -> None:
        if reached == name and step == STEP and _is_first(f"struck-{os.getpid()}"):
            action()

    add_handler(handle)


def _die() -> None:
    signal.raise_signal(signal.SIGKILL)


def death(rank: int) -> None:
    """Rank 1 dies, while the others are in their collectives."""
    if rank == 1:
        _once_at("step.begin", _die)


def second_death(rank: int) -> None:
    """Rank 1 dies, and rank 2 dies when the survivors connect their next communicator."""
    death(rank)
    if rank == 2:
        _once_at("step.begin", lambda: setattr(nccl, "check_group", lambda *_: _die()))


def dead_link(rank: int) -> None:
    """Rank 0 starts a collective that its living peers never answer. Only PyTorch's watchdog notices that."""
    Interruption.timing_step = lambda _: contextlib.nullcontext()

    def block() -> None:
        if rank == 0:
            dist.all_reduce(torch.ones(1, device="cuda"))
        else:
            _wait_for_abort()

    _once_at("step.begin", block)


def blocked_call(_rank: int) -> None:
    """All ranks block before a kernel is launched, where no watchdog sees them."""
    _once_at("step.begin", _wait_for_abort)


def garbage(rank: int) -> None:
    """Rank 1 gives up a step's all-reduce. Rank 0 gets a wrong sum from it, and has noticed nothing by then."""

    def give_up() -> None:
        until(Path(".received").exists, deadline_s=DEADLINE_S, what="rank 0's result")
        raise PeerLost("The collectives were aborted.")

    def corrupt() -> None:
        for parameter in _MODELS[-1].parameters():
            parameter.grad.mul_(-3)
        check_peers = Session.check_peers

        def check_early(session: Session, **options: Any) -> None:
            Session.check_peers = check_peers
            check_peers(session, **options)
            Path(".received").touch()

        Session.check_peers = check_early

    _once_at("step.exchanged", give_up if rank == 1 else corrupt)


def _wait_for_abort() -> None:
    world = dist.group.WORLD
    until(lambda: world in nccl._ABORTS, deadline_s=DEADLINE_S, what="an abort")


FAULTS = {fault.__name__: fault for fault in (death, second_death, dead_link, blocked_call, garbage)}
