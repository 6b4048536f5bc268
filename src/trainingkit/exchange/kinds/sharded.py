"""Owner-sharded exchange: bytes and memory per rank do not grow with the number of ranks.

    encode   row r of the messages goes to owner r                       all-to-all on communicator 0
    reduce   sum in rank order, fp32; encode again with its own residual   all-gather on communicator 1
    decode   every owner's reply

If all N ranks own a shard, each sends 2 (N-1)/N times the bucket's message size. Among invited hosts, only K ranks may
own one (`core.exchange_plan`). The others then send and receive one message, and a single owner is a summing hub.

The sum of N sparse messages has up to N times their values, so a part may name a denser codec for the reply.

The sequence of all-to-all, fp32 sum and all-gather, with residuals on both sides, follows the compressed all-reduce of
1-bit Adam (Tang et al., ICML 2021).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from trainingkit.cluster.islands import Islands
from trainingkit.exchange import messages
from trainingkit.exchange.communicator import Communicator, Messages, PendingWork
from trainingkit.exchange.registry import EXCHANGES, Grouping, Role, Round


@EXCHANGES.register("sharded")
class ShardedRound(Round):
    """Averages one bucket by splitting it into one shard per owner. Each owner reduces its shard."""

    @staticmethod
    def groups(islands: Islands) -> tuple[Grouping, ...]:
        """Return two communicators that span all ranks."""
        return (Islands.flat(islands.ranks).groups,) * 2

    @staticmethod
    def role(communicators: Sequence[Communicator]) -> Role:
        """Return this rank's role, which depends on whether it is one of the communicators' owners."""
        rank, ranks, owners = communicators[0].rank, communicators[0].world_size, _list_owners(communicators[0])
        if rank not in owners:
            return Role(shards=len(owners), owned=None, copies=len(owners), trips=2)
        owned = owners.index(rank) if communicators[0].uses_link else None
        return Role(shards=len(owners), owned=owned, copies=len(owners) + ranks - 2, trips=2)

    def _set_up(self) -> None:
        first = self._communicators[0]
        self._owners = _list_owners(first)
        self._owned = self.role(self._communicators).owned
        self._peers = [rank for rank in range(first.world_size) if rank != first.rank]
        self._is_collective = len(self._owners) == first.world_size
        self._has_weight = True
        self._received: torch.Tensor | None = None
        self._replies = self._new_replies(0)
        self._sending: PendingWork | None = None
        self._replying: PendingWork | None = None

    @property
    def stages(self) -> Sequence[Callable[[], None]]:
        """The functions that perform the exchange, in the order in which they run."""
        if self._owned is None:
            return self._send_to_owners, self._wait_until_sent, self._decode_replies
        return self._encode_and_send, self._reduce_own_shard, self._decode_replies

    def release(self) -> None:
        """Free the received messages."""
        self._replies = self._new_replies(0)

    @property
    def result_messages(self) -> torch.Tensor:
        """The encoded mean of every shard, as sent by the rank that owns it."""
        return self._replies

    def decode_result(self, rows: torch.Tensor) -> None:
        """Decode result messages into the parts' values."""
        self.finite = messages.decode(self.parts, rows)
        self.counted = self._has_weight or not messages.read_header(rows[0])[1]

    def _new_replies(self, count: int) -> torch.Tensor:
        return messages.new_messages(messages.reply_parts(self.parts), count)

    def _encode(self) -> torch.Tensor:
        with self._clock.stage("encode"):
            sent = messages.new_messages(self.parts, len(self._owners))
            messages.encode(self.parts, sent, weight=self._communicators[0].replica_ranks * self._weight())
        self._has_weight = messages.read_header(sent[0])[1] != 0
        return sent

    def _encode_and_send(self) -> None:
        communicator, sent = self._communicators[0], self._encode()
        self._received = received = messages.new_messages(self.parts, communicator.world_size)
        if self._is_collective:
            self._sending = PendingWork(communicator.all_to_all(received, sent))
            return
        received[communicator.rank] = sent[self._owned]
        incoming = [(peer, received[peer]) for peer in self._peers]
        self._sending = PendingWork(communicator.send_and_receive(self._by_owner(sent), incoming))

    def _send_to_owners(self) -> None:
        """Send this rank's shards, and ask for the replies at once, so that the meter times the whole round trip."""
        sent = self._encode()
        self._replies = self._new_replies(len(self._owners))
        self._sending = PendingWork(self._communicators[0].send_and_receive(self._by_owner(sent), ()))
        incoming = self._by_owner(self._replies)
        self._replying = PendingWork(self._communicators[1].send_and_receive((), incoming, timed_bytes=sent.numel()))

    def _wait_until_sent(self) -> None:
        assert self._sending is not None
        with self._clock.stage("wire"):
            self._sending.wait()

    def _reduce_own_shard(self) -> None:
        assert self._received is not None
        self._wait_until_sent()
        with self._clock.stage("encode"):
            self._replies = replies = self._new_replies(len(self._owners))
            reply = replies[self._owned]
            messages.reduce(
                self.parts, self._received, reply, summed_ranks=self._summed_ranks, scale_mean=self.scale_mean
            )
            self._received = None
        communicator = self._communicators[1]
        if self._is_collective:
            self._replying = PendingWork(communicator.all_gather(replies, reply))
            return
        outgoing = [(peer, reply) for peer in self._peers]
        self._replying = PendingWork(communicator.send_and_receive(outgoing, self._by_owner(replies)))

    def _decode_replies(self) -> None:
        assert self._replying is not None
        with self._clock.stage("wire"):
            self._replying.wait()
            self._communicators[1].share_result(self._replies)
        with self._clock.stage("decode"):
            self.decode_result(self._replies)

    def _by_owner(self, rows: torch.Tensor) -> Messages:
        """Pair the rows of [owners, bytes] with their owners, without this rank's own."""
        pairs = zip(self._owners, rows.unbind(), strict=True)
        return [(owner, row) for owner, row in pairs if owner != self._communicators[0].rank]


def _list_owners(communicator: Communicator) -> Sequence[int]:
    return communicator.owners or range(communicator.world_size)
