"""In-process communicators that run many ranks stage by stage, for simulations and tests.

Every rank runs stage i before any rank runs stage i + 1. Sent data is copied when the receiver waits for it.

    >>> import torch
    >>> from trainingkit.cluster.islands import Islands
    >>> from trainingkit.codec import Codec
    >>> from trainingkit.exchange.timing import StageClock
    >>> from trainingkit.exchange import EXCHANGES
    >>> from trainingkit.exchange.parts import Layout, Part, Piece, Residuals, Values
    >>> kind, codec = EXCHANGES.get("sharded"), Codec("all|bf16")
    >>> layout = Layout(elements=6, owners=3, granule=codec.granule)
    >>> gradients = [torch.full([layout.padded], float(rank)) for rank in range(3)]
    >>> ranks = zip(gradients, memory_communicators("sharded", Islands.flat(3)), strict=True)
    >>> drive([
    ...     kind([Part(codec, layout, Values([Piece(0, own)]), Residuals.zeros(layout))],
    ...          groups, lambda: 1.0, StageClock())
    ...     for own, groups in ranks
    ... ])
    >>> gradients[0][:6]
    tensor([1., 1., 1., 1., 1., 1.])
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from trainingkit.cluster.islands import Islands
from trainingkit.exchange.communicator import Communicator, Messages, Waitable
from trainingkit.exchange.registry import EXCHANGES, Round

Pick = Callable[[torch.Tensor], torch.Tensor]
"""Selects the receiver's portion of what a rank sent."""


class MemoryGroup:
    """Holds the undelivered messages of one simulated process group."""

    def __init__(self, ranks: int) -> None:
        self.ranks = ranks
        self._calls: dict[int, dict[int, torch.Tensor]] = {}
        self._received: dict[int, int] = {}
        self.mail: dict[tuple[int, int, int], torch.Tensor] = {}
        """The point-to-point messages, by call, sender and receiver."""

    def post(self, call: int, rank: int, sent: torch.Tensor) -> None:
        """Store a rank's contribution to a collective."""
        self._calls.setdefault(call, {})[rank] = sent

    def deliver(self, call: int, received: torch.Tensor, pick: Pick) -> None:
        """Copy what every rank sent into the rows of `received`."""
        posted = self._calls[call]
        assert len(posted) == self.ranks, "a rank waits before all ranks have sent"
        for rank, row in enumerate(received.unbind()):
            row.copy_(pick(posted[rank]))
        self._received[call] = self._received.get(call, 0) + 1
        if self._received[call] == self.ranks:
            del self._calls[call], self._received[call]


class MemoryCommunicator(Communicator):
    """A communicator whose other ranks are in this process."""

    def __init__(self, group: MemoryGroup, rank: int, owners: tuple[int, ...] | None = None) -> None:
        self.rank = rank
        self.owners = owners
        self.world_size = group.ranks
        self.sent_bytes = 0
        self._memory = group
        self._calls = 0

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """See `Communicator.all_to_all`."""
        self.sent_bytes += sent.numel() // self.world_size * (self.world_size - 1)
        return self._start_collective(received, sent, lambda rows: rows[self.rank])

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """See `Communicator.all_gather`."""
        self.sent_bytes += sent.numel() * (self.world_size - 1)
        return self._start_collective(received, sent, lambda row: row)

    def send_and_receive(self, sent: Messages, received: Messages, *, timed_bytes: int = 0) -> Waitable:
        """See `Communicator.send_and_receive`."""
        call, self._calls, mail = self._calls, self._calls + 1, self._memory.mail
        self.sent_bytes += sum(row.numel() for _, row in sent)
        mail |= {(call, self.rank, peer): row for peer, row in sent}
        return _PendingDelivery(lambda: [row.copy_(mail.pop((call, peer, self.rank))) for peer, row in received])

    def _start_collective(self, received: torch.Tensor, sent: torch.Tensor, select_data: Pick) -> Waitable:
        call, self._calls = self._calls, self._calls + 1
        self._memory.post(call, self.rank, sent)
        return _PendingDelivery(lambda: self._memory.deliver(call, received, select_data))


class _PendingDelivery:
    def __init__(self, deliver: Callable[[], object]) -> None:
        self._deliver = deliver

    def wait(self) -> object:
        return self._deliver()


def memory_communicators(
    exchange: str, islands: Islands, owners: tuple[int, ...] | None = None
) -> list[list[Communicator]]:
    """Create the communicators of every rank, in rank order. `owners` is that of `Communicator`."""
    communicators: list[list[Communicator]] = [[] for _ in range(islands.ranks)]
    for grouping in EXCHANGES.get(exchange).groups(islands):
        for ranks in grouping:
            group = MemoryGroup(len(ranks))
            for group_rank, rank in enumerate(ranks):
                communicators[rank].append(MemoryCommunicator(group, group_rank, owners))
    return communicators


def drive(rounds: Sequence[Round]) -> None:
    """Run one exchange round per simulated rank to completion, advancing all ranks stage by stage."""
    for same_stage in zip(*(each.stages for each in rounds), strict=True):
        for stage in same_stage:
            stage()
