"""A communicator with which one process runs the exchange of a whole job."""

from __future__ import annotations

import torch

from trainingkit.advise.codec_bytes import UnconnectedRank


class _CompletedWork:
    """The handle of a collective that has already completed."""

    def wait(self) -> None:
        """Return immediately."""


class Loopback(UnconnectedRank):
    """Simulates rank 0 of a job in which all `ranks` ranks send the same data."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> _CompletedWork:
        """Fill every received row with the row addressed to rank 0."""
        received.copy_(sent[:1].expand_as(received))
        return _CompletedWork()

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor) -> _CompletedWork:
        """Fill every received row with this rank's row."""
        received.copy_(sent.expand_as(received))
        return _CompletedWork()
