"""Copy a file between hosts in blocks, over any transport.

    sender     `read_file`, whose blocks the transport sends
    receiver   `read_blocks` from the transport, into `write_file`

Launchers use a socket as the transport, and ranks use their process group. No whole file is held in memory, and a kill
at any moment leaves the target in its old or its new version.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from trainingkit.core.gate import Span, apply_masks
from trainingkit.core.received_files import receiving

BLOCK_BYTES = 1 << 18


class Transport(Protocol):
    """The receiving end of a stream of bytes."""

    def read1(self, size: int, /) -> bytes:
        """Return up to `size` bytes, or none at the end."""
        ...


def read_file(descriptor: int, span: Span, masks: Sequence[Span] = (), *, pads: bool = False) -> Iterator[bytes]:
    """Yield a range of an open file, with the ranges of `Gate.masks` masked.

    Args:
        pads: If the file ends early, fill the range with zeros instead of raising OSError.
    """
    position, end = span
    while position < end:
        n_bytes = min(BLOCK_BYTES, end - position)
        block = os.pread(descriptor, n_bytes, position)
        if not (block or pads):
            raise OSError("a file was truncated while it was being sent")
        block = block or bytes(n_bytes)
        yield apply_masks(block, position, masks)
        position += len(block)


def read_blocks(source: Transport, n_bytes: int) -> Iterator[bytes]:
    """Yield a transport's next `n_bytes` as they arrive."""
    while n_bytes > 0:
        block = source.read1(min(BLOCK_BYTES, n_bytes))  # `read` would drop what arrived before a reset.
        if not block:
            raise ConnectionError("the connection was closed")
        n_bytes -= len(block)
        yield block


def write_file(
    blocks: Iterable[bytes],
    root: Path,
    name: str,
    *,
    mode: int = 0o666,
    kept_bytes: int | None = None,
    verify: Callable[[Path], None] = lambda _: None,
    durable: bool = False,
) -> None:
    """Replace `root / name` once all blocks have arrived. The name need not be trusted.

    Args:
        kept_bytes: Makes the copy resumable. It is the size of the `partial_path` to continue, or 0 to start over.
        verify: Takes the complete temporary file, and raises an error to reject it.
        durable: Flush the contents to the disk first.
    """
    with receiving(root, name, resumes=kept_bytes is not None) as partial:
        with open(partial, "ab" if kept_bytes else "wb", opener=lambda path, flags: os.open(path, flags, mode)) as file:
            file.writelines(blocks)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        verify(partial)
