"""End a GPU rank's work when another rank has died, which NCCL does not notice by itself.

NCCL does not guarantee that aborting a blocking communicator from another thread returns, and PyTorch's watchdog may
end the process meanwhile. The outcome is therefore written and a deadline is set before anything is aborted. The
watchdog stays on, because only its timeout detects a host that has lost power.
"""

from __future__ import annotations

import faulthandler

import torch

from trainingkit.cluster.groups import abort_collectives
from trainingkit.cluster.membership.liveness import lost_rank_error
from trainingkit.core import outcome
from trainingkit.core.runfolder import RunFolder

STDERR = 2


class LostRankHandler:
    """The `on_lost` callback of a `PeerWatch`.

    Args:
        deadline_s: Seconds after which a process that has not called `close` prints its stacks and exits with 1.
            None never ends the process, which is right for a user's script.
    """

    def __init__(self, run: RunFolder, rank: int, device: torch.device, *, deadline_s: float | None) -> None:
        self._run = run
        self._rank = rank
        self._device = device
        self._deadline_s = deadline_s
        self._armed = False

    def __call__(self, lost: int) -> None:
        """Record the failure, then unblock the training thread, which replaces the outcome with its own."""
        outcome.leave_provisional_failure(self._run, self._rank, lost_rank_error(lost))
        if self._deadline_s is not None:
            # Unlike a Python timer, this also fires if the blocked call holds the GIL.
            faulthandler.dump_traceback_later(self._deadline_s, exit=True, file=STDERR)
            self._armed = True
        abort_collectives(self._device)

    def close(self) -> None:
        """Cancel the deadline."""
        if self._armed:
            faulthandler.cancel_dump_traceback_later()
            self._armed = False
