"""Hierarchical exchange: reduce in fp32 within each island of fast links, then send compressed shards between islands.

    send       fp32 values; row l goes to local rank l in the island      all-to-all on communicator 0
    encode     sum in rank order; encode with its own residual            between islands, on communicator 1
    (reduce)   as in the sharded exchange, with more than two islands     all-gather between islands, communicator 2
    gather     decode the shard's mean                                    all-gather in the island, last communicator
    copy       copy the means back into the parts

Ranks with the same local rank run the gather or sharded exchange on their shard across the islands. With M islands of L
ranks, each island sends 2 (M-1)/M times the bucket's message size, independent of L. A flat sharded exchange would send
L times as much. The idea is that of hierarchical all-reduce (Jia et al., "Highly Scalable Deep Learning Training System
with Mixed-Precision", 2018).

Local rank l keeps the `own` residual of shard l. It is the error of the *sum* over the island, so it enters the mean
with the factor 1/N, as in the flat exchanges. A rank has residuals for other shards only after loading the state of a
flat exchange, and adds them to its next fp32 message. Within an island, the only rounding is that of fp32 sums.

On GPUs no fp32 value passes through the host. `launch` sends them with NCCL, and the island then gathers the compressed
results instead of the decoded ones. Every rank decodes all shards, which gives the same bits.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence

import torch

from trainingkit.cluster.islands import Islands
from trainingkit.device import Event, is_gpu
from trainingkit.exchange.communicator import Communicator, PendingWork
from trainingkit.exchange.fabric import collecting_requests
from trainingkit.exchange.messages import (
    HEADER_BYTES,
    mean_factors,
    new_messages,
    read_header,
    reply_parts,
    write_header,
)
from trainingkit.exchange.parts import Layout, Part, Piece, Residuals, Values, device_of
from trainingkit.exchange.registry import EXCHANGES, HIERARCHICAL, Grouping, Replayable, Role, Round, pick_exchange

HEADER_ELEMENTS = HEADER_BYTES // 4
"""Header size in fp32 elements."""
WEIGHT_COLUMN = 1
"""The fp32 element of the header that holds the sender's weight."""


@EXCHANGES.register(HIERARCHICAL)
class HierarchicalRound(Round):
    """Averages one bucket in two stages: first within each island of fast links, then between the islands.

    Each rank of an island handles one slice of a part, and the exchange between islands may divide that slice into
    several consecutive shards. The first and the last communicator connect the ranks of this island, and the others
    connect the islands.
    """

    @staticmethod
    def fits(islands: Islands) -> bool:
        """Return whether there are several equally sized islands with more than one rank each."""
        return len(islands.groups) > 1 and islands.size is not None and islands.size > 1

    @staticmethod
    def groups(islands: Islands) -> tuple[Grouping, ...]:
        """Return the groups of the three phases: within the island, across islands, and within it again."""
        across = _pick_cross_island_exchange(len(islands.groups)).groups(Islands.flat(len(islands.groups)))
        return (islands.groups, *(islands.across() for _ in across), islands.groups)

    @staticmethod
    def role(communicators: Sequence[Communicator]) -> Role:
        """Assign a range of shards by local rank. The cross-island exchange decides who re-encodes each shard."""
        local = communicators[0]
        across = _pick_cross_island_exchange(communicators[1].world_size).role(communicators[1:-1])
        owned = None if across.owned is None else local.rank * across.shards + across.owned
        return across._replace(shards=local.world_size * across.shards, owned=owned)

    def _set_up(self) -> None:
        parts, island = self.parts, self._communicators[0]
        self._columns = _columns(parts, island.world_size)
        self._device = device_of(parts)
        self._cross_island_parts = [_cross_island_part(part, self._communicators) for part in parts]
        self._inherited = [InheritedResiduals(part.residuals, _span(part, island)) for part in parts]
        self._island_weight = 0.0
        between, summed_ranks = self._communicators[1:-1], self._summed_ranks * island.world_size
        kind = _pick_cross_island_exchange(between[0].world_size)
        this = weakref.proxy(self)  # a reference cycle would keep the residuals alive
        self._cross_island = kind(
            self._cross_island_parts, between, lambda: this._island_weight, self._clock, summed_ranks=summed_ranks
        )
        self._sent: torch.Tensor | None = None
        self._received: torch.Tensor | None = None
        self._pending: PendingWork | None = None

    @property
    def stages(self) -> Sequence[Callable[[], None]]:
        """The functions that perform the exchange, in the order in which they run."""
        between = self._cross_island.stages[1:-1]
        if is_gpu(self._device):
            return lambda: None, self._encode_shard, *between, self._gather_messages_in_island, self._decode_messages
        return self._send_in_island, self._encode_shard, *between, self._gather_in_island, self._receive_means

    @property
    def launch(self) -> Callable[[], Event] | None:
        """On a GPU, the function that starts the all-to-all within the island."""
        return self._send_on_gpu if is_gpu(self._device) else None

    def _new_rows(self, count: int) -> torch.Tensor:
        width = self._columns[-1].stop if self.parts else HEADER_ELEMENTS
        return torch.empty(count, width, dtype=torch.float32, device=self._device)

    @contextlib.contextmanager
    def _bind_shard(self, shard: torch.Tensor) -> Iterator[None]:
        """Temporarily use `shard` as the input or output buffer of the exchange between islands."""
        for part, columns in zip(self._cross_island_parts, self._columns, strict=True):
            part.values.pieces = (Piece(0, shard[columns]),)
        yield
        for part in self._cross_island_parts:
            part.values.pieces = ()

    def _receive(self) -> torch.Tensor:
        """Wait for the collective within the island, and return the tensor that it received."""
        if self._pending is not None:
            with self._clock.stage("wire"):
                self._pending.wait()
        received = self._received
        assert received is not None
        self._sent = self._received = self._pending = None
        return received

    def _send_in_island(self) -> None:
        self._pending = PendingWork(self._communicators[0].all_to_all(*self._fill_rows()))

    def _send_on_gpu(self) -> Event:
        return self._communicators[0].all_to_all_on_gpu(*self._fill_rows())

    def _fill_rows(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Build the receive and send buffers of the all-to-all among the ranks that share a fast link (an island)."""
        with self._clock.stage("encode"):
            rows = self._sent = self._new_rows(self._communicators[0].world_size)
            self._received = torch.empty_like(rows)
            for part, columns, inherited in zip(self.parts, self._columns, self._inherited, strict=True):
                block = rows[:, columns]
                for row, start, values in _split_by_row(part.values.pieces, block.shape[1]):
                    block[row, start : start + values.numel()] = values
                inherited.add_to(block)
            rows[:, :HEADER_ELEMENTS].zero_()
            rows[:, WEIGHT_COLUMN].fill_(self._weight())
        return _as_bytes(self._received), _as_bytes(rows)

    def _encode_shard(self) -> None:
        received, shard = self._receive(), self._new_rows(1)[0]
        with self._clock.stage("encode"):
            weights = received[:, WEIGHT_COLUMN].tolist()
            factors = mean_factors(weights)
            self._island_weight = sum(weights)
            _sum_rows(received[:, HEADER_ELEMENTS:], factors, shard[HEADER_ELEMENTS:])
            for part, cross_part, inherited in zip(self.parts, self._cross_island_parts, self._inherited, strict=True):
                inherited.settle(counted=factors[self._communicators[0].rank] != 0)
                _view_range(cross_part.residuals, part.residuals, _span(part, self._communicators[0]))
        self._cross_island.scale_mean = self.scale_mean
        with self._bind_shard(shard):
            self._cross_island.stages[0]()  # this waits for the stream, so `received` can be freed afterwards

    def _gather_in_island(self) -> None:
        island = self._communicators[-1]
        self._received = self._new_rows(island.world_size)
        shard = self._received[island.rank]
        with self._bind_shard(shard):
            self._cross_island.stages[-1]()
        self._cross_island.release()
        self.counted = self._cross_island.counted
        write_header(_as_bytes(shard), finite=self._cross_island.finite, weight=0.0)
        with collecting_requests(None):  # The codec may be on the CPU because the GPU has no room for fp32 values.
            self._pending = PendingWork(island.all_gather(_as_bytes(self._received), _as_bytes(shard)))

    def _receive_means(self) -> None:
        rows = self._receive()
        with self._clock.stage("decode"):
            self.finite = all(read_header(message)[0] for message in _as_bytes(rows).unbind())
            self._copy_rows_to_parts(rows)

    def _gather_messages_in_island(self) -> None:
        with self._bind_shard(self._new_rows(1)[0]):
            self._cross_island.stages[-1]()
        self.counted = self._cross_island.counted
        assert isinstance(self._cross_island, Replayable)
        island, own = self._communicators[-1], self._cross_island.result_messages
        parts = reply_parts(self._cross_island_parts)
        self._received = new_messages(parts, island.world_size * len(own)).view(-1, *own.shape)
        self._pending = PendingWork(island.all_gather(self._received.flatten(1), own.view(-1)))

    def _decode_messages(self) -> None:
        assert isinstance(self._cross_island, Replayable)
        results = self._receive()
        self._cross_island.release()
        with self._clock.stage("decode"):
            self.finite, rows = True, self._new_rows(len(results))
            for row, messages in zip(rows.unbind(), results.unbind(), strict=True):
                with self._bind_shard(row):
                    self._cross_island.decode_result(messages)
                self.finite &= self._cross_island.finite
            self._copy_rows_to_parts(rows)

    def _copy_rows_to_parts(self, rows: torch.Tensor) -> None:
        for part, columns in zip(self.parts, self._columns, strict=True):
            block = rows[:, columns]
            for row, start, values in _split_by_row(part.values.pieces, block.shape[1]):
                values.copy_(block[row, start : start + values.numel()])


class InheritedResiduals:
    """The double-buffered residuals of one part that lie outside this rank's own range.

    They come from shards that changed owner on resume, and are kept until they have been sent.
    Buffers that may hold such residuals are tracked by address, because a commit swaps them without notice.

    Args:
        residuals: The part's residuals.
        own_range: The elements that this rank encodes, whose residuals the codec manages.
    """

    def __init__(self, residuals: Residuals, own_range: slice) -> None:
        self._residuals = residuals
        self._range = own_range
        self._addresses: set[int] = set()
        if any(bool(each.any()) for each in self._slices_outside_range(residuals.own)):
            self._addresses.add(residuals.own.data_ptr())
        self._zero_outside_range(residuals.own_next)

    def add_to(self, rows: torch.Tensor) -> None:
        """Add the inherited residuals to `rows`, the fp32 values that are about to be sent, one row per rank."""
        if self._residuals.kept:
            self._addresses.add(self._residuals.own.data_ptr())
            self._residuals.kept = False
        if self._has_inherited_residuals:
            own = self._residuals.own.view(rows.shape)
            own_row = self._range.start // rows.shape[1]
            for row in range(len(rows)):
                if row != own_row:
                    rows[row].add_(own[row].to(rows.device))

    def settle(self, *, counted: bool) -> None:
        """Drop the inherited residuals at the next commit, unless this rank was excluded from the mean."""
        buffer = self._residuals.own_next
        if self._has_inherited_residuals and not counted:
            for new, old in zip(
                self._slices_outside_range(buffer), self._slices_outside_range(self._residuals.own), strict=True
            ):
                new.copy_(old)
            self._addresses.add(buffer.data_ptr())
        elif buffer.data_ptr() in self._addresses:
            self._zero_outside_range(buffer)

    @property
    def _has_inherited_residuals(self) -> bool:
        return self._residuals.own.data_ptr() in self._addresses

    def _zero_outside_range(self, buffer: torch.Tensor) -> None:
        for each in self._slices_outside_range(buffer):
            each.zero_()
        self._addresses.discard(buffer.data_ptr())

    def _slices_outside_range(self, buffer: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return buffer[: self._range.start], buffer[self._range.stop :]


def _pick_cross_island_exchange(islands: int) -> type[Round]:
    """Return the exchange used between islands."""
    return EXCHANGES.get(pick_exchange(islands))


def _as_bytes(rows: torch.Tensor) -> torch.Tensor:
    return rows.view(torch.uint8)


def _columns(parts: Sequence[Part], island_size: int) -> list[slice]:
    """Return the position of each part's elements within a row."""
    columns, start = [], HEADER_ELEMENTS
    for part in parts:
        columns.append(slice(start, start + part.layout.padded // island_size))
        start = columns[-1].stop
    return columns


def _span(part: Part, local: Communicator) -> slice:
    """Return the slice of the part's elements that this rank sends to other islands."""
    length = part.layout.padded // local.world_size
    return slice(local.rank * length, (local.rank + 1) * length)


def _cross_island_part(part: Part, communicators: Sequence[Communicator]) -> Part:
    """Build the part that this rank sends between islands, with a view of the original residuals."""
    layout = part.layout
    shards = layout.owners // communicators[0].world_size
    own = Layout(shards * layout.shard, shards, layout.granule, layout.owners_reply)
    residuals = Residuals(part.residuals.own, part.residuals.own_next, None, None)
    _view_range(residuals, part.residuals, _span(part, communicators[0]))
    return Part(part.codec, own, Values(), residuals, part.workspace, reply_codec=part.reply_codec)


def _view_range(view: Residuals, whole: Residuals, span: slice) -> None:
    """Make `view` refer to the slice `span` of the current residual buffers in `whole`."""
    view.own, view.own_next = whole.own[span], whole.own_next[span]
    view.reply, view.reply_next = whole.reply, whole.reply_next


def _split_by_row(pieces: Sequence[Piece], length: int) -> Iterator[tuple[int, int, torch.Tensor]]:
    """Split pieces at row boundaries into (row, offset, values)."""
    for piece in pieces:
        done = 0
        while done < piece.tensor.numel():
            row, start = divmod(piece.start + done, length)
            count = min(length - start, piece.tensor.numel() - done)
            yield row, start, piece.tensor[done : done + count]
            done += count


def _sum_rows(rows: torch.Tensor, factors: Sequence[float], out: torch.Tensor) -> None:
    """Write the weighted sum of the rows to `out` in rank order, skipping ranks with weight zero."""
    first = True
    for row, factor in zip(rows.unbind(), factors, strict=True):
        if factor == 0.0:
            continue
        scaled = row if factor == 1.0 else row * factor
        if first:
            out.copy_(scaled)
        else:
            out.add_(scaled)
        first = False
