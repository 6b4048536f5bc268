"""A sync round whose only owner does not wait for a late host (`cluster.deadline`).

The owner leaves that host out of the mean, and says so in the header of its reply. The values of all replies are equal,
so the shared weights stay equal, and any rank's reply can be replayed. The late host returns to the shared weights.

A host sends only a header if it has no weight, or has missed a round since it was last expected. Its values would
otherwise queue up on a slow link.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from trainingkit.cluster.deadline import Arrival, Deadline
from trainingkit.core.failpoints import failpoint
from trainingkit.exchange import messages
from trainingkit.exchange.communicator import Communicator, PendingWork
from trainingkit.exchange.kinds.sharded import ShardedRound
from trainingkit.exchange.parts import Part
from trainingkit.exchange.timing import StageClock


def has_single_owner(communicator: Communicator, deadline: Deadline) -> bool:
    """Return whether each host sends one message, and the deadline's root sums them all."""
    return communicator.world_size == len(deadline.hosts) and communicator.owners == (deadline.root_host,)


class DeadlineRound(ShardedRound):
    """The sharded exchange of communicators for which `has_single_owner` holds. Their ranks number the hosts."""

    def __init__(
        self,
        parts: Sequence[Part],
        communicators: Sequence[Communicator],
        weight: Callable[[], float],
        clock: StageClock,
        *,
        deadline: Deadline,
    ) -> None:
        super().__init__(parts, communicators, weight, clock)
        self._deadline = deadline
        self._arrivals: list[Arrival] = []
        self._has_sent_values = True

    def decode_result(self, rows: torch.Tensor) -> None:
        """Decode result messages into the parts' values."""
        super().decode_result(rows)
        if messages.is_left_out(rows[0]):
            self.counted = False

    def _send_to_owners(self) -> None:
        failpoint("round.send")
        (sent,) = self._encode()
        self._has_sent_values = self._has_weight and (self.is_final or not self._deadline.withholds)
        if not self._has_sent_values:
            sent = messages.mark_left_out(sent[: messages.HEADER_BYTES])
        self._replies = self._new_replies(1)
        (owner,) = self._owners
        uploads, replies = self._communicators
        self._sending = PendingWork(uploads.send_and_receive([(owner, sent)], ()))
        timed_bytes = sent.numel() if self._has_sent_values else 0
        self._replying = PendingWork(replies.send_and_receive((), [(owner, self._replies[0])], timed_bytes=timed_bytes))

    def _encode_and_send(self) -> None:
        uploads = self._communicators[0]
        (own,) = self._encode()
        self._received = messages.new_messages(self.parts, uploads.world_size)
        self._received[uploads.rank] = own
        self._arrivals = [
            Arrival(peer, uploads.receive_by(self._deadline, peer, self._received[peer])) for peer in self._peers
        ]

    def _reduce_own_shard(self) -> None:
        with self._clock.stage("wire"):
            received, left_out = self._collect_uploads()
        with self._clock.stage("encode"):
            self._replies = self._new_replies(1)
            (reply,) = self._replies
            messages.reduce(self.parts, received, reply, scale_mean=self.scale_mean)
        failpoint("round.reply")
        marked = messages.mark_left_out(reply) if left_out else reply
        for peer in self._peers:
            self._communicators[1].send_by(self._deadline, peer, marked if peer in left_out else reply)

    def _collect_uploads(self) -> tuple[torch.Tensor, set[int]]:
        """Return one message per host, and the hosts that are left out. Their rows have the weight zero."""
        received = self._received
        assert received is not None
        self._received = None
        late = self._deadline.collect(self._arrivals, waits_for_all=self.is_final)
        self._arrivals = []
        if late:  # Their messages will still be written into the old buffer.
            received = received.clone()
        empty = {peer for peer in self._peers if peer not in late and messages.is_left_out(received[peer])}
        self._deadline.mark_late([peer for peer in empty if messages.read_header(received[peer])[1]])
        for peer in late | empty:
            # Valid codes keep the number of rows constant, for which a GPU has compiled its decoder.
            received[peer] = received[self._communicators[0].rank]
            messages.write_header(received[peer], finite=True, weight=0.0)
        return received, late | empty

    def _decode_replies(self) -> None:
        with self._clock.stage("wire"):
            if self._owned is None:
                assert self._replying is not None
                self._replying.wait()
            self._communicators[1].share_result(self._replies)
        with self._clock.stage("decode"):
            self.decode_result(self._replies)
        if self._has_sent_values and messages.is_left_out(self._replies[0]):
            self._deadline.withholds = True
