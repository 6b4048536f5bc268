"""Compute a digest of a dataset of any size in bounded time."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from trainingkit.core.errors import DataError
from trainingkit.data.files import DataFile

FULL_UP_TO_BYTES = 256 * 10**6
BLOCK_BYTES = 1 << 16
SAMPLED_BLOCKS = 4096


def digest_files(files: Sequence[DataFile]) -> str:
    """Return the hex SHA-256 of the files in the given order.

    The digest always covers each file's size and relative POSIX name. If the files total at most 256 MB, each file's
    content follows its name and size. Otherwise, all names and sizes are followed by 4096 blocks of 64 KiB, evenly
    spaced over the concatenated files and truncated at file ends. A change between two blocks then goes undetected
    unless it alters a file's size.

    Raises:
        DataError: If a file cannot be read.
    """
    digest = hashlib.sha256()
    whole = sum(file.n_bytes for file in files) <= FULL_UP_TO_BYTES
    for file in files:
        digest.update(f"{file.name}\0{file.n_bytes}\0".encode("utf-8", "surrogateescape"))
        if whole:
            _update(digest, file, 0, file.n_bytes)
    if not whole:
        for file, start in _sampled_blocks(files):
            _update(digest, file, start, min(BLOCK_BYTES, file.n_bytes - start))
    return digest.hexdigest()


def sampled_digest_notes(files: Sequence[DataFile]) -> tuple[str, ...]:
    """Return a note for `DataInfo.notes` if the digest covers only sampled blocks."""
    if sum(file.n_bytes for file in files) <= FULL_UP_TO_BYTES:
        return ()
    return (f"sha256 covers names, sizes and {SAMPLED_BLOCKS} evenly spread blocks of {BLOCK_BYTES} bytes.",)


def _sampled_blocks(files: Sequence[DataFile]) -> list[tuple[DataFile, int]]:
    """Return the (file, offset) of each sampled block, in order."""
    total = sum(file.n_bytes for file in files)
    places: list[tuple[DataFile, int]] = []
    remaining = iter(files)
    file, begin = next(remaining), 0
    for block in range(SAMPLED_BLOCKS):
        position = block * (total - BLOCK_BYTES) // (SAMPLED_BLOCKS - 1)
        while position >= begin + file.n_bytes:
            begin += file.n_bytes
            file = next(remaining)
        places.append((file, position - begin))
    return places


def _update(digest: hashlib._Hash, file: DataFile, start: int, count: int) -> None:
    try:
        with open(file.path, "rb") as handle:
            handle.seek(start)
            while count > 0 and (block := handle.read(min(count, 1 << 20))):
                digest.update(block)
                count -= len(block)
    except OSError as error:
        raise DataError(
            f"A data file cannot be read: {error.strerror}.",
            field="data.path",
            found=str(file.path),
            expected="a readable file",
            next_step="Check its permissions, or remove it from the folder.",
        ) from error
