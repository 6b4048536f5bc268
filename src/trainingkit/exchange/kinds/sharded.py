"""Owner-sharded exchange: bytes and memory per rank do not grow with the number of ranks.

    encode   row r of the messages goes to owner r                       all-to-all on communicator 0
    reduce   sum in rank order, fp32; encode again with its own residual   all-gather on communicator 1
    decode   every owner's reply

Each rank sends 2 (N-1)/N times the bucket's message size. The sequence of all-to-all, fp32 sum and all-gather, with
residuals on both sides, follows the compressed all-reduce of 1-bit Adam (Tang et al., ICML 2021).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from trainingkit.cluster.islands import Islands
from trainingkit.exchange import messages
from trainingkit.exchange.communicator import Communicator, PendingWork
from trainingkit.exchange.registry import EXCHANGES, Grouping, Role, Round


@EXCHANGES.register("sharded")
class ShardedRound(Round):
    """Averages one bucket by splitting it into one shard per rank. Each rank reduces the shard that it owns."""

    @staticmethod
    def groups(islands: Islands) -> tuple[Grouping, ...]:
        """Return two communicators that span all ranks."""
        return (Islands.flat(islands.ranks).groups,) * 2

    @staticmethod
    def role(communicators: Sequence[Communicator]) -> Role:
        """Make this rank the owner of one shard."""
        ranks = communicators[0].world_size
        return Role(shards=ranks, owned=communicators[0].rank, copies=2 * (ranks - 1), trips=2)

    def _set_up(self) -> None:
        self._received: torch.Tensor | None = None
        self._replies = messages.new_messages(self.parts, 0)
        self._sending: PendingWork | None = None
        self._replying: PendingWork | None = None

    @property
    def stages(self) -> Sequence[Callable[[], None]]:
        """The functions that perform the exchange, in the order in which they run."""
        return self._encode_and_send, self._reduce_own_shard, self._decode_replies

    def release(self) -> None:
        """Free the received messages."""
        self._replies = messages.new_messages(self.parts, 0)

    @property
    def result_messages(self) -> torch.Tensor:
        """The encoded mean of every shard, as sent by the rank that owns it."""
        return self._replies

    def decode_result(self, rows: torch.Tensor) -> None:
        """Decode result messages into the parts' values."""
        self.finite = messages.decode(self.parts, rows)

    def _encode_and_send(self) -> None:
        ranks = self._communicators[0].world_size
        with self._clock.stage("encode"):
            sent, self._received = messages.new_messages(self.parts, ranks), messages.new_messages(self.parts, ranks)
            messages.encode(self.parts, sent, weight=self._weight())
        self._sending = PendingWork(self._communicators[0].all_to_all(self._received, sent))

    def _reduce_own_shard(self) -> None:
        assert self._sending is not None and self._received is not None
        rank = self._communicators[0].rank
        with self._clock.stage("wire"):
            self._sending.wait()
        with self._clock.stage("encode"):
            self._replies = messages.new_messages(self.parts, len(self._received))
            factors = messages.reduce(self.parts, self._received, self._replies[rank], summed_ranks=self._summed_ranks)
            self.counted, self._received = factors[rank] != 0, None
        self._replying = PendingWork(self._communicators[1].all_gather(self._replies, self._replies[rank]))

    def _decode_replies(self) -> None:
        assert self._replying is not None
        with self._clock.stage("wire"):
            self._replying.wait()
        with self._clock.stage("decode"):
            self.decode_result(self._replies)
