"""The parts of a round: ranges of elements that share a codec and are split into one shard per owner.

All shards have the same whole number of granules, and the end is padded with zeros, so every size is known before
anything is sent. A granule is the smallest number of values that can be encoded independently of the others.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from trainingkit.codec import Codec
from trainingkit.codec.codec import Encoding
from trainingkit.device import Workspace

HOST = torch.device("cpu")


def new_state(elements: int, device: torch.device, *, offload: bool = False) -> torch.Tensor:
    """Return fp32 zeros for a codec that runs on `device`. With `offload`, they are in host memory."""
    return torch.zeros(elements, dtype=torch.float32, device=HOST if offload else device)


@dataclass
class Residuals:
    """Error-feedback residuals of one part: the errors from encoding this rank's values and its shard's mean.

    Both are double-buffered. A round writes the spare buffer, which takes effect only at `commit`. Parts that cover the
    same elements with different codecs share this object, so a codec can change between steps without loss.

    Args:
        own: [owners * shard] fp32, the error of this rank's messages.
        reply: [shard] fp32, the error from re-encoding the mean as its owner, or None. Snapshots call it `answer`.
        kept: Whether the last commit kept some old residuals (for `InheritedResiduals` in the hierarchical exchange).
    """

    own: torch.Tensor
    own_next: torch.Tensor
    reply: torch.Tensor | None
    reply_next: torch.Tensor | None
    kept: bool = False

    @staticmethod
    def zeros(layout: Layout, device: torch.device = HOST, *, offload: bool = False) -> Residuals:
        """Create zero-initialized residuals. See `new_state` for `offload`."""
        replies = layout.owners > 1 if layout.owners_reply is None else layout.owners_reply
        return Residuals(
            own=new_state(layout.padded, device, offload=offload),
            own_next=new_state(layout.padded, device, offload=offload),
            reply=new_state(layout.shard, device, offload=offload) if replies else None,
            reply_next=new_state(layout.shard, device, offload=offload) if replies else None,
        )

    def allocate_pending(self) -> None:
        """Allocate the buffer for the next residual again after `release_pending`. It starts uninitialized."""
        self.own_next = torch.empty_like(self.own)

    def release_pending(self) -> None:
        """Free the buffer for this rank's next residual. Without that buffer, encoding computes no residual."""
        self.own_next = self.own.new_empty(0)

    def commit(self, *, counted: bool = True) -> None:
        """Make the new residuals current after a successful exchange round.

        Args:
            counted: Whether this rank's messages counted in the mean. If not, its `own` residual is left unchanged.
        """
        if counted:
            self.own, self.own_next = self.own_next, self.own
        self.reply, self.reply_next = self.reply_next, self.reply


@dataclass(frozen=True)
class Layout:
    """How elements are split into shards.

    Args:
        elements: Number of elements.
        owners: Number of shards, or 1 if every rank decodes everything itself.
        granule: The shard alignment, a common multiple of the granules of all codecs in use.
        owners_reply: Whether this rank re-encodes the mean of a shard. By default it does if there are several.
    """

    elements: int
    owners: int
    granule: int
    owners_reply: bool | None = None

    @property
    def shard(self) -> int:
        """The number of elements in each shard."""
        return max(1, -(-self.elements // (self.granule * self.owners))) * self.granule

    @property
    def padded(self) -> int:
        """Number of elements, including zero padding."""
        return self.shard * self.owners


class Piece(NamedTuple):
    """Consecutive elements of a part. `tensor` is [n] fp32 and begins at element `start`."""

    start: int
    tensor: torch.Tensor


class Values:
    """A part's elements as views that need not be adjacent in memory, which avoids copies.

    Attributes:
        pieces: Consecutive views that total [layout.padded] elements, with zeros as padding. Each starts at a multiple
            of the layout's granule. They hold the input before a round and the mean after it. Only the first stage
            reads them and only the last stage writes them, so they may be replaced in between.
    """

    def __init__(self, pieces: Sequence[Piece] = ()) -> None:
        self.pieces = tuple(pieces)


class Part:
    """The elements of a bucket that use the same codec.

    Attributes:
        shard: Elements per owner.
        message_bytes: The encoded size of one shard.
        workspace: Where the codec runs. By default, it is the residuals' device. If the workspace offloads, the
            residuals and any pieces of the values are on the host, and the codec takes one window at a time.
        reply_codec: The codec with which an owner encodes the mean, or None to use the same one.
    """

    def __init__(
        self,
        codec: Codec,
        layout: Layout,
        values: Values,
        residuals: Residuals,
        workspace: Workspace | None = None,
        *,
        reply_codec: Codec | None = None,
    ) -> None:
        assert layout.granule % codec.granule == 0
        self.codec = codec
        self.layout = layout
        self.values = values
        self.residuals = residuals
        self.shard = layout.shard
        self.workspace = workspace or Workspace(residuals.own.device)
        self.device = self.workspace.device
        self.message_bytes = codec.message_bytes(layout.shard)
        self.reply_codec = reply_codec

    def with_reply(self, codec: Codec | None) -> Part:
        """Return the same elements, whose mean an owner encodes with `codec`."""
        return Part(self.codec, self.layout, self.values, self.residuals, self.workspace, reply_codec=codec)

    def as_reply(self) -> Part:
        """Return the same elements, with the codec of an owner's reply."""
        if self.reply_codec is None:
            return self
        return Part(self.reply_codec, self.layout, self.values, self.residuals, self.workspace)

    def windows(self, elements: int) -> list[slice]:
        """Divide a length into ranges that the codec takes one after the other."""
        return self.workspace.windows(elements, self.layout.granule)

    @contextlib.contextmanager
    def encodings(self, code: torch.Tensor, window: slice) -> Iterator[list[Encoding]]:
        """Yield the codec's arguments for one of the `windows`. After the context, its new residuals are pending.

        Args:
            code: A buffer like that of `new_code`, whose bytes for this window are overwritten.
        """
        old = self.workspace.load(self.residuals.own[window])
        with self.workspace.writing(self.residuals.own_next[window]) as new:
            encodings = []
            for piece in _clip_pieces(self.values.pieces, window):
                first = piece.start - window.start
                elements = slice(first, first + piece.tensor.numel())
                pending = new[elements] if new.numel() else None
                values = self.workspace.load(piece.tensor)
                encodings.append(Encoding(values, old[elements], code[self.bytes_of(piece)], pending))
            yield encodings

    def decodes_at_once(self, piece: Piece) -> bool:
        """Return whether a piece is a single window on the codec's device, so that it does not need `outputs`."""
        return piece.tensor.device == self.device and len(self.windows(piece.tensor.numel())) == 1

    def outputs(self, piece: Piece) -> Iterator[Piece]:
        """Yield the windows of a piece on the codec's device. Each is stored once the caller has overwritten it.

        A piece that is already on that device has windows too, because they also bound the decoder's temporary memory.
        """
        for window in self.windows(piece.tensor.numel()):
            with self.workspace.writing(piece.tensor[window]) as values:
                yield Piece(piece.start + window.start, values)

    def encode(self, code: torch.Tensor, non_finite: torch.Tensor) -> None:
        """Encode all elements into a buffer from `new_code`. Set `non_finite` if a value is NaN or Inf."""
        for window in self.windows(self.layout.padded):
            with self.encodings(code, window) as encodings:
                self.codec.encode_batch(encodings, non_finite)

    def encode_reply(self, mean: torch.Tensor, code: torch.Tensor, non_finite: torch.Tensor) -> None:
        """Encode the [shard] mean that this rank owns. Set `non_finite` if a value is NaN or Inf."""
        reply, reply_next = self.residuals.reply, self.residuals.reply_next
        for window in self.windows(self.shard):
            values = self.workspace.load(mean[window])
            message = code[self.bytes_of(Piece(window.start, values))]
            old = None if reply is None else self.workspace.load(reply[window])
            with contextlib.nullcontext() if reply_next is None else self.workspace.writing(reply_next[window]) as new:
                self.codec.encode_async(values, old, message, new, non_finite)

    def decode(self, code: torch.Tensor, damaged: torch.Tensor) -> None:
        """Decode the bytes of all shards into the part's values. Set the flag `damaged` if they are corrupt."""
        for stored in self.values.pieces:
            for piece in self.outputs(stored):
                self.codec.decode_async(code[self.bytes_of(piece)], piece.tensor, damaged)

    def new_code(self) -> torch.Tensor:
        """Allocate an uninitialized buffer for `encode`."""
        return torch.empty(self.layout.owners * self.message_bytes, dtype=torch.uint8, device=self.device)

    def bytes_of(self, piece: Piece) -> slice:
        """Return the slice that `piece` occupies in the encoded bytes of the whole part."""
        return slice(self.codec.byte_offset(piece.start), self.codec.byte_offset(piece.start + piece.tensor.numel()))


def _clip_pieces(pieces: Sequence[Piece], window: slice) -> Iterator[Piece]:
    """Yield what lies inside a window."""
    for start, tensor in pieces:
        first = max(start, window.start)
        stop = min(start + tensor.numel(), window.stop)
        if first < stop:
            yield Piece(first, tensor[first - start : stop - start])


def device_of(parts: Sequence[Part]) -> torch.device:
    """Return the device that the parts of one exchange round share."""
    return parts[0].device if parts else HOST
