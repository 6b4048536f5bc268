"""All-gather exchange: every rank sends its full message to all other ranks and computes the mean itself.

    encode   the message goes to every rank    all-gather on communicator 0
    decode   sum in rank order, fp32

Each rank sends N-1 messages. With two ranks, that is as many bytes as the sharded exchange, but it takes one collective
instead of two and rounds once instead of twice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from trainingkit.cluster.islands import Islands
from trainingkit.exchange import messages
from trainingkit.exchange.communicator import Communicator, PendingWork
from trainingkit.exchange.registry import EXCHANGES, Grouping, Role, Round


@EXCHANGES.register("gather")
class GatherRound(Round):
    """One bucket's all-gather exchange. The bucket is not split into shards."""

    @staticmethod
    def groups(islands: Islands) -> tuple[Grouping, ...]:
        """Return one communicator that spans all ranks."""
        return (Islands.flat(islands.ranks).groups,)

    @staticmethod
    def role(communicators: Sequence[Communicator]) -> Role:
        """Return this rank's role, which owns no shard because every rank computes the whole mean."""
        return Role(shards=1, owned=None, copies=communicators[0].world_size - 1, trips=1)

    def _set_up(self) -> None:
        self._received = messages.new_messages(self.parts, 0)
        self._sending: PendingWork | None = None

    @property
    def stages(self) -> Sequence[Callable[[], None]]:
        """The functions that perform the exchange, in the order in which they run."""
        return self._encode_and_send, self._receive_and_decode

    def release(self) -> None:
        """Free the received messages."""
        self._received = messages.new_messages(self.parts, 0)

    @property
    def result_messages(self) -> torch.Tensor:
        """The messages of all ranks."""
        return self._received

    def decode_result(self, rows: torch.Tensor) -> None:
        """Decode result messages into the parts' values."""
        self.finite, factors = messages.read_headers(rows)
        self.counted = factors[self._communicators[0].rank] != 0
        pieces = [part.values.pieces for part in self.parts]
        messages.mean(self.parts, rows, factors, pieces, summed_ranks=self._summed_ranks)

    def _encode_and_send(self) -> None:
        communicator = self._communicators[0]
        with self._clock.stage("encode"):
            self._received = messages.new_messages(self.parts, communicator.world_size)
            own = self._received[communicator.rank]
            messages.encode(self.parts, own.unsqueeze(0), weight=communicator.replica_ranks * self._weight())
        self._sending = PendingWork(communicator.all_gather(self._received, own))

    def _receive_and_decode(self) -> None:
        assert self._sending is not None
        with self._clock.stage("wire"):
            self._sending.wait()
            self._communicators[0].share_result(self._received)
        with self._clock.stage("decode"):
            self.decode_result(self._received)
