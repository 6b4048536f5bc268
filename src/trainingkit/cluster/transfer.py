"""Compare tensors by digest, and send tensors or bytes to other ranks over a link of any speed.

A process group's timeout applies to one collective, so a single large broadcast fails on a slow link even while data
is flowing. Here data is sent in chunks that take about `CHUNK_S` seconds each. After every chunk all ranks of the
group, including those that only wait, join a small collective that acknowledges it and sets the size of the next one.
A transfer therefore times out only when it stalls.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import torch
import torch.distributed as dist
import xxhash

from trainingkit.cluster.groups import GROUP_SOCKETS, is_interruptible
from trainingkit.cluster.messages import SIZE_BYTES, broadcast_row, broadcast_tensor, reduce_max
from trainingkit.cluster.point_to_point import Transfers, TransferWaiter
from trainingkit.core.errors import PeerLost
from trainingkit.core.file_copier import Transport
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_bytes, format_seconds

MIN_CHUNK_BYTES = 1 << 16
MAX_CHUNK_BYTES = 1 << 25
CHUNK_S = 1.0
SHOW_AFTER_S = 2.0
"""Shorter transfers show no progress."""
LINE_EVERY_S = 10.0
"""Interval between progress lines when stdout is not a terminal."""


def tensor_digest(tensor: torch.Tensor) -> str:
    """Return 16 hex digits that identify a tensor's dtype, shape and bits, whatever its device and strides.

    The hash is XXH3, which runs at memory speed. It detects accidents, not tampering. For a DTensor, pass `to_local()`.
    """
    digest = xxhash.xxh3_64(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
    for chunk in _as_bytes(tensor.detach().contiguous()).split(MAX_CHUNK_BYTES):
        digest.update(chunk.cpu().numpy().data)
    return digest.hexdigest()


def combined_digest(digests: Iterable[str]) -> str:
    """Return one digest for a sequence of digests or other strings. Their order matters."""
    return xxhash.xxh3_64("\0".join(digests).encode()).hexdigest()


def collective_device(group: dist.ProcessGroup) -> torch.device:
    """Return the device for a group's messages: the CPU if its backend supports that, else the current accelerator."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or not isinstance(group, dist.ProcessGroup) or "cpu:" in dist.get_backend_config(group):
        return torch.device("cpu")
    return torch.device(accelerator.type, torch.accelerator.current_device_index())


def send_tensors(
    tensors: Sequence[torch.Tensor],
    group: dist.ProcessGroup,
    *,
    source: int = 0,
    receivers: Collection[int] | None = None,
    label: str = "Transferring tensors",
    first_chunk_bytes: int = MIN_CHUNK_BYTES,
    is_size_known: bool = False,
) -> int:
    """Copy the source's tensors into those of the receivers, in place, and return their size in bytes.

    Every rank of the group must call this with the same `source` and `receivers`.

    Args:
        tensors: Tensors of matching shapes and dtypes on the source and the receivers. Ignored on other ranks.
        source: The sender's rank within `group`.
        receivers: Ranks within `group` that receive. By default, all but the source.
        label: Title of the progress bar. An empty one shows no progress.
        first_chunk_bytes: The same on all ranks. A larger one saves round trips, but must arrive within the timeout.
        is_size_known: Whether every rank is the source or a receiver with matching tensors. It saves a round trip.

    Raises:
        PeerLost: If a rank fails or the link stalls for the group's timeout. The tensors may be partly overwritten.
    """
    transfer = _Transfer(group, source, receivers, label)
    targets = [tensor.detach() for tensor in tensors] if transfer.sends or transfer.receives else []
    dense = [tensor.contiguous() for tensor in targets]
    n_bytes = sum(tensor.nbytes for tensor in dense)
    if not is_size_known:
        n_bytes, _ = transfer.announce(n_bytes)
    transfer.run([_as_bytes(tensor) for tensor in dense], n_bytes, first_chunk_bytes)
    for target, received in zip(targets, dense, strict=True):
        if transfer.receives and received is not target:
            target.copy_(received)
    return n_bytes


def send_bytes(
    data: bytes | bytearray | memoryview | None,
    group: dist.ProcessGroup,
    *,
    source: int = 0,
    receivers: Collection[int] | None = None,
    label: str = "Transferring data",
    max_bytes: int | None = None,
    inline_bytes: int = 0,
) -> bytearray:
    """Send the source's `data` to the receivers, which need not know its length. See `send_tensors` for the arguments.

    Args:
        inline_bytes: Data up to this size, which is the same on all ranks, is sent together with its length.

    Returns:
        The data on the source and the receivers, and an empty array on other ranks.

    Raises:
        ValueError: If the source announces more than `max_bytes`.
    """
    transfer = _Transfer(group, source, receivers, label)
    buffer = bytearray(data or b"") if transfer.sends else bytearray()
    n_bytes, inline = transfer.announce(len(buffer), bytes(buffer[:inline_bytes]).ljust(inline_bytes))
    if max_bytes is not None and n_bytes > max_bytes:
        raise ValueError(f"a message of {n_bytes} bytes exceeds the limit of {max_bytes}")
    if n_bytes <= inline_bytes:
        return bytearray(inline[:n_bytes]) if transfer.receives else buffer
    if transfer.receives:
        buffer = bytearray(n_bytes)
    transfer.run([torch.frombuffer(buffer, dtype=torch.uint8)] if buffer else [], n_bytes, MIN_CHUNK_BYTES)
    return buffer


def _as_bytes(dense: torch.Tensor) -> torch.Tensor:
    # A contiguous tensor with at most one element may have any stride, which `view(dtype)` rejects.
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


class _Transfer:
    """One rank's part in a transfer: it sends, receives or waits."""

    def __init__(self, group: dist.ProcessGroup, source: int, receivers: Collection[int] | None, label: str) -> None:
        self._group = group
        self._source = source
        self._receivers = sorted(set(range(group.size()) if receivers is None else receivers) - {source})
        self._label = label
        self._device = collective_device(group)
        self.sends = group.rank() == source
        self.receives = group.rank() in self._receivers

    def announce(self, n_bytes: int, inline: bytes = b"") -> tuple[int, bytes]:
        """Broadcast the source rank's `n_bytes` and `inline` data. `inline` must be equally long on all ranks."""
        with self._raising_peer_lost():
            frame = bytearray(n_bytes.to_bytes(SIZE_BYTES) + inline)
            message = torch.frombuffer(frame, dtype=torch.uint8).to(self._device)
            broadcast_row(message, self._group, self._source)
            received = message.cpu().numpy().tobytes()
            return int.from_bytes(received[:SIZE_BYTES]), received[SIZE_BYTES:]

    def run(self, parts: list[torch.Tensor], n_bytes: int, chunk_bytes: int) -> None:
        """Transfer flat uint8 tensors as one stream, so that small tensors share a chunk."""
        assert not self.receives or sum(map(len, parts)) == n_bytes, "the tensors differ in size between ranks"
        remaining = parts[::-1]
        done = 0
        with self._raising_peer_lost(), transfer_progress(self._label, n_bytes) as show:
            while self._receivers and done < n_bytes:
                started_s = time.monotonic()
                size = min(chunk_bytes, n_bytes - done)
                if self.sends or self.receives:
                    self._transfer_chunk(_pop_bytes(remaining, size))
                chunk_bytes = self._agree(_next_chunk_bytes(size, started_s))
                done += size
                show(done)

    def _transfer_chunk(self, pieces: list[torch.Tensor]) -> None:
        sizes = [len(piece) for piece in pieces]
        if self.sends:
            chunk = torch.cat([piece.to(self._device) for piece in pieces])
        else:
            chunk = torch.empty(sum(sizes), dtype=torch.uint8, device=self._device)
        self._send_or_receive(chunk)
        if self.receives:
            for piece, received in zip(pieces, chunk.split(sizes), strict=True):
                piece.copy_(received)
        if self._device.type != "cpu":
            torch.accelerator.synchronize(self._device)  # NCCL returns before the data arrives, and the caller times it

    def _send_or_receive(self, chunk: torch.Tensor) -> None:
        if len(self._receivers) == self._group.size() - 1:
            broadcast_tensor(chunk, self._group, self._source)
        elif is_interruptible(self._group, chunk):
            waiter = TransferWaiter(self._group)
            if self.sends:
                for receiver in self._receivers:
                    GROUP_SOCKETS.wait(waiter.watch(Transfers(self._group, sent=[(receiver, chunk)])))
            else:
                GROUP_SOCKETS.wait(waiter.watch(Transfers(self._group, received=[(self._source, chunk)])))
        elif self.sends:
            for receiver in self._receivers:
                dist.send(chunk, group=self._group, group_dst=receiver)
        else:
            dist.recv(chunk, group=self._group, group_src=self._source)

    def _agree(self, chunk_bytes: int) -> int:
        """Wait until every rank has the last chunk, and return the smallest size that any proposes for the next."""
        with self._raising_peer_lost():
            return -int(reduce_max(torch.tensor([-chunk_bytes], device=self._device), self._group))

    @contextlib.contextmanager
    def _raising_peer_lost(self) -> Iterator[None]:
        try:
            yield
        except torch.OutOfMemoryError:
            raise
        except RuntimeError as error:
            raise PeerLost(
                f"{self._label or 'A transfer'} failed: another rank exited or the link stalled.",
                found=str(error).partition("\n")[0],
                next_step="Check the other hosts and the network, then run the command again.",
            ) from error


class _StreamEnded(Exception):
    """The source has no more data, or another rank has stopped."""


class RankStream(_Transfer):
    """A transport for `core.file_copier` that holds one chunk at a time. See `send_tensors` for the arguments.

    Any rank can end the stream, by proposing an empty chunk.
    """

    _has_ended = False

    def copy(
        self,
        blocks: Iterable[bytes],
        receive: Callable[[Transport], None],
        n_bytes: int,
        first_chunk_bytes: int = MIN_CHUNK_BYTES,
    ) -> None:
        """Pass the source's `blocks` to `receive` on the receivers. All ranks must call this.

        If either fails, that rank raises the error and the others return early. `n_bytes` serves only to show progress.
        """
        with transfer_progress(self._label, n_bytes) as show, contextlib.suppress(_StreamEnded):
            chunks = self._chunks(iter(blocks), first_chunk_bytes, show)
            try:
                if self.receives:
                    receive(_ChunkReader(chunks))
                for _ in chunks:
                    pass
            except PeerLost, _StreamEnded:
                raise
            except Exception:
                if not self._has_ended:  # Closing a file can raise an error that replaces `_StreamEnded`.
                    self._agree(0)
                raise

    def _chunks(self, blocks: Iterator[bytes], proposal: int, show: Callable[[int], None]) -> Iterator[bytearray]:
        """Transfer one chunk per iteration, and yield its contents on the receivers."""
        buffer = bytearray()
        done = 0
        while True:
            while self.sends and len(buffer) < proposal and (block := next(blocks, None)) is not None:
                buffer += block
            size = self._agree(min(proposal, len(buffer)) if self.sends else proposal)
            if not size:
                self._has_ended = True
                raise _StreamEnded
            started_s = time.monotonic()
            if self.receives:
                buffer = bytearray(size)
            if buffer:
                with self._raising_peer_lost():
                    self._transfer_chunk([torch.frombuffer(buffer, dtype=torch.uint8, count=size)])
            proposal = _next_chunk_bytes(size, started_s)
            done += size
            show(done)
            yield buffer
            del buffer[:size]


class _ChunkReader:
    def __init__(self, chunks: Iterator[bytearray]) -> None:
        self._chunks = chunks
        self._unread = bytearray()

    def read1(self, size: int, /) -> bytes:
        """Return up to `size` bytes. At the end, `_StreamEnded` interrupts the receiver."""
        self._unread = self._unread or next(self._chunks)
        block = bytes(self._unread[:size])
        del self._unread[:size]
        return block


def _next_chunk_bytes(size: int, started_s: float) -> int:
    growth = CHUNK_S / max(time.monotonic() - started_s, CHUNK_S / 2)
    return min(MAX_CHUNK_BYTES, max(MIN_CHUNK_BYTES, int(size * growth)))


def _pop_bytes(stack: list[torch.Tensor], n_bytes: int) -> list[torch.Tensor]:
    """Remove `n_bytes` from the top of a stack of flat tensors, and return them as views."""
    pieces = []
    while n_bytes:
        top = stack.pop()
        if len(top) > n_bytes:
            stack.append(top[n_bytes:])
        pieces.append(top[:n_bytes])
        n_bytes -= len(pieces[-1])
    return pieces


@contextlib.contextmanager
def transfer_progress(label: str, n_bytes: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that shows how many of `n_bytes` have arrived: as a bar on a terminal, otherwise as lines.

    Only the first rank of each host prints. It uses stdout, because a worker's stderr goes to its log file.
    """
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    columns = TextColumn("{task.description}", markup=False), BarColumn(24), TextColumn("{task.fields[status]}")
    bar = Progress(*columns, console=Console(), redirect_stdout=False, redirect_stderr=False)
    task = bar.add_task(label, total=n_bytes, status="")
    prints = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0"
    started_s = time.monotonic()
    shown_s: float | None = None

    def show(done: int) -> None:
        nonlocal shown_s
        elapsed_s = time.monotonic() - started_s
        if not (prints and label) or elapsed_s < SHOW_AFTER_S or (done == n_bytes and shown_s is None):
            return
        status = f"{format_bytes(done)} of {format_bytes(n_bytes)}"
        if 0 < done < n_bytes:
            status += f", about {format_seconds(elapsed_s * (n_bytes - done) / done)} left"
        if sys.stdout.isatty():
            bar.update(task, completed=done, status=status)
            bar.start()
            shown_s = elapsed_s
        elif shown_s is None or done == n_bytes or elapsed_s - shown_s >= LINE_EVERY_S:
            print_line(f"{label}: {status}")
            shown_s = elapsed_s

    try:
        yield show
    finally:
        if bar.live.is_started:
            bar.stop()
