"""The files of a dataset: find them from a name, folder or glob, open them, and compute their digest.

Compressed files are decompressed transparently. The digest takes bounded time for a dataset of any size.
"""

from __future__ import annotations

import bz2
import glob
import gzip
import hashlib
import lzma
import os
import re
import zlib
from collections.abc import Iterable, Sequence
from compression import zstd
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from trainingkit.core.errors import DataError
from trainingkit.core.units import format_names

MAX_FULL_DIGEST_BYTES = 256 * 10**6
BLOCK_BYTES = 1 << 16
SAMPLED_BLOCKS = 4096

COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\0": "xz", b"\x28\xb5\x2f\xfd": "zstd"}
"""Magic bytes of the supported compression formats."""
READ_ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error, zstd.ZstdError, ImportError, ValueError)
"""The exceptions that reading a damaged file can raise."""
SKIP_ADVICE = "To train without such data, use --set data.skip_unusable=true (`data build`: --skip-unusable)."


@dataclass(frozen=True)
class DataFile:
    """One file of a corpus.

    Args:
        name: The POSIX path relative to the corpus, which is the same on every machine.
        path: The location on this machine, or a URL; see `trainingkit.data.remote`.
        n_bytes: Its size when the corpus was opened.
        rows: Whether the file holds several documents separated by NUL bytes.
        version: Changes when the file is replaced. Only files that are read during training have one.
    """

    name: str
    path: Path
    n_bytes: int
    rows: bool = False
    version: str = ""


def find_files(
    path: str, *, field: str = "data.path", refuse_broken_links: bool = False
) -> tuple[list[DataFile], tuple[str, ...]]:
    """Return the non-empty files at `path`, sorted by name, and notes on the files that were skipped.

    Folders are searched recursively, without hidden files. A path that does not exist and contains `*`, `?` or `[` is a
    glob, in which `**` matches any depth.

    Args:
        refuse_broken_links: Whether a link to a missing file is an error, because data may be missing with it.

    Raises:
        DataError: If there are no non-empty regular files, or a file is unreadable.
    """
    root, candidates, hidden = _list_candidates(path, field)
    readable = [each for each in candidates if each.is_file()]  # not a pipe, a device or a broken link
    if len(candidates) == 1 and not readable:
        reason = "not a regular file" if candidates[0].exists() else "a broken symbolic link"
        raise _unreadable_error(candidates[0], field, reason)
    if refuse_broken_links and (broken := [each for each in candidates if not each.exists()]):
        names = [each.relative_to(root).as_posix() for each in broken]
        raise unused_files_error("Some data files are broken symbolic links.", names, field, "Restore their targets.")
    files = [_stat_data_file(each, root, field) for each in readable]
    nonempty = sorted((file for file in files if file.n_bytes), key=lambda file: file.name)
    if not nonempty:
        raise DataError(
            "There is nothing to read at this path.",
            field=field,
            found=f"{path} ({len(files)} empty files)" if files else f"{path} (no files)",
            expected="at least one file that is not empty",
            next_step="Check the path; names that begin with a dot are not read.",
        )
    notes = [(len(files) - len(nonempty), "empty files were skipped."), (hidden, "hidden files were skipped.")]
    irregular = [each.relative_to(root).as_posix() for each in sorted(set(candidates) - set(readable))]
    names = ", ".join(irregular[:5]) + ", ..." * (len(irregular) > 5)
    notes.append((len(irregular), f"broken links, pipes and devices were skipped: {names}"))
    return nonempty, tuple(f"{count} {text}" for count, text in notes if count)


def missing_path_error(path: str, field: str, expected: str) -> DataError:
    """Build the error for a path that does not exist."""
    return DataError(
        "There is nothing at this path.",
        field=field,
        found=f"{path} (looked at {Path(path).expanduser().absolute()})",
        expected=expected,
        next_step=advise_on_ranges(path)
        or "Check the spelling; a relative path starts at the folder where the command runs.",
    )


def advise_on_ranges(path: str) -> str | None:
    """Return the glob to use for a path in WebDataset's notation, such as train-{000..146}.tar."""
    as_glob, count = re.subn(r"\{\d+\.\.\d+\}", "*", path)
    return f"Ranges in braces are not expanded. To read all such files, use: '{as_glob}'" if count else None


def unused_files_error(problem: str, names: Sequence[str], field: str, next_step: str) -> DataError:
    """Build the error for files that the user has named, but that training would not read."""
    return DataError(
        problem,
        field=field,
        found=format_names(sorted(map(repr, names)), 5),
        expected="only files that training can use",
        next_step=f"{next_step} {SKIP_ADVICE}",
    )


def without_files(files: list[DataFile], held_out: Iterable[DataFile]) -> list[DataFile]:
    """Remove the validation files from the training files, unless the user named the same files for both."""
    paths = {file.path.resolve() for file in held_out}
    return [file for file in files if file.path.resolve() not in paths] or files


def total_bytes(files: Iterable[DataFile]) -> int:
    """Return the combined size of the files."""
    return sum(file.n_bytes for file in files)


def files_cache_key(files: Iterable[DataFile]) -> str:
    """Return a cache key made of each file's path, size and modification time."""
    return "\n".join(f"{file.path.absolute()}\0{file.n_bytes}\0{file.path.stat().st_mtime_ns}" for file in files)


def _list_candidates(path: str, field: str) -> tuple[Path, list[Path], int]:
    """Return the root folder, the matching files and the number of hidden files skipped."""
    root = Path(path).expanduser()
    if root.is_dir():
        all_files = _walk_folder(root, field)
        visible = [each for each in all_files if not any(part.startswith(".") for part in each.relative_to(root).parts)]
        return root, visible, len(all_files) - len(visible)
    if root.exists() or root.is_symlink():
        return root.parent, [root], 0
    expanded = glob.glob(str(root), recursive=True) if glob.has_magic(path) else []  # noqa: PTH207 - it is absolute
    matches = [each for each in map(Path, expanded) if not each.is_dir()]
    if not matches:
        raise missing_path_error(path, field, "a file, a folder or a glob of text files")
    return Path(os.path.commonpath([each.parent for each in matches])), matches, 0


def _walk_folder(root: Path, field: str) -> list[Path]:
    """List all files below `root`, following symbolic links but visiting each folder once."""

    def refuse(error: OSError) -> None:
        raise _unreadable_error(Path(error.filename), field, str(error.strerror)) from error

    seen: set[tuple[int, int]] = set()
    paths: list[Path] = []
    for folder, subfolders, names in os.walk(root, followlinks=True, onerror=refuse):
        status = os.stat(folder)  # noqa: PTH116 - os.walk yields strings
        if (status.st_dev, status.st_ino) in seen:
            subfolders.clear()
            continue
        seen.add((status.st_dev, status.st_ino))
        subfolders.sort()
        paths += [Path(folder) / name for name in names]
    return paths


def _stat_data_file(path: Path, root: Path, field: str) -> DataFile:
    try:
        status = path.stat()
    except OSError as error:
        raise _unreadable_error(path, field, str(error.strerror)) from error
    if not os.access(path, os.R_OK):
        raise _unreadable_error(path, field, "permission denied")
    return DataFile(path.relative_to(root).as_posix(), path, status.st_size)


def _unreadable_error(path: Path, field: str, reason: str) -> DataError:
    return DataError(
        f"A data file cannot be read: {reason}.",
        field=field,
        found=str(path),
        expected="a readable file",
        next_step="Check its permissions, or remove it from the folder.",
    )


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
    hash_all = total_bytes(files) <= MAX_FULL_DIGEST_BYTES
    for file in files:
        digest.update(f"{file.name}\0{file.n_bytes}\0".encode("utf-8", "surrogateescape"))
        if hash_all:
            _hash_range(digest, file, 0, file.n_bytes)
    if not hash_all:
        for file, start in _sampled_blocks(files):
            _hash_range(digest, file, start, min(BLOCK_BYTES, file.n_bytes - start))
    return digest.hexdigest()


def sampled_digest_notes(files: Sequence[DataFile]) -> tuple[str, ...]:
    """Return a note for `DataInfo.notes` if the digest covers only sampled blocks."""
    if total_bytes(files) <= MAX_FULL_DIGEST_BYTES:
        return ()
    return (f"sha256 covers names, sizes and {SAMPLED_BLOCKS} evenly spread blocks of {BLOCK_BYTES} bytes.",)


def _sampled_blocks(files: Sequence[DataFile]) -> list[tuple[DataFile, int]]:
    """Return the (file, offset) of each sampled block, in order."""
    total = total_bytes(files)
    blocks: list[tuple[DataFile, int]] = []
    remaining = iter(files)
    file, begin = next(remaining), 0
    for block in range(SAMPLED_BLOCKS):
        position = block * (total - BLOCK_BYTES) // (SAMPLED_BLOCKS - 1)
        while position >= begin + file.n_bytes:
            begin += file.n_bytes
            file = next(remaining)
        blocks.append((file, position - begin))
    return blocks


def _hash_range(digest: hashlib._Hash, file: DataFile, start: int, count: int) -> None:
    try:
        with open(file.path, "rb") as handle:
            handle.seek(start)
            while count > 0 and (block := handle.read(min(count, 1 << 20))):
                digest.update(block)
                count -= len(block)
    except OSError as error:
        raise _unreadable_error(file.path, "data.path", str(error.strerror)) from error


def compression_format(head: bytes) -> str | None:
    """Return the compression format of a file that starts with `head`, or None."""
    return next((name for mark, name in COMPRESSION_MAGIC.items() if head.startswith(mark)), None)


def open_decompressed(path: Path) -> IO[bytes]:
    """Open a file for reading, decompressing it if necessary.

    Raises:
        OSError: If the file cannot be read.
    """
    with open(path, "rb") as handle:
        kind = compression_format(handle.read(8))
    openers: dict[str | None, Any] = {"gzip": gzip.open, "bz2": bz2.open, "xz": lzma.open, "zstd": zstd.open}
    return openers.get(kind, open)(path, "rb")
