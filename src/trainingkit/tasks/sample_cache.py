"""Tokenized samples on disk: written once per host, then memory-mapped by every worker.

A cache entry is a folder with `NAME.values` (int32) and `NAME.ends` (int64 offsets) for each key of the samples,
`row_ends` (the number of samples up to the end of each row) and `stats.json`.
Writing streams, so memory use does not grow with the dataset.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Literal
from uuid import uuid4

import filelock
import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder
from trainingkit.data.fields import FieldStats, count_unused

VERSION = 5
"""Part of every cache key. Increase it when the layout or the encoding of any task changes."""
CLASS_KEY = "class"


@dataclass(frozen=True)
class EncodedRow:
    """One tokenized row.

    Args:
        sequences: Integer sequences by key, such as `input_ids`. All rows have the same keys.
        truncated: Whether tokens were cut off.
        label: The class name, for classification.
        text_bytes: The size of the text, for bits per byte.
        more: The sequences of further samples, if the row needs several.
        notes: Warnings about the row. Equal ones are counted.
        unused: The start of each field of the row that is not in the samples, by its path.
        prompting: What a chat's prompts have besides its turns: `system`, `tools` and template `variables`.
        lost_parts: Those of the `notes` which say that a part of the row is missing from its samples.
    """

    sequences: Mapping[str, Any]
    truncated: bool = False
    label: str | None = None
    text_bytes: int = 0
    more: Sequence[Mapping[str, Any]] = ()
    notes: tuple[str, ...] = ()
    location: str = ""
    unused: Mapping[str, str] = field(default_factory=dict)
    prompting: Mapping[str, Any] = field(default_factory=dict)
    lost_parts: tuple[str, ...] = ()


@dataclass(frozen=True)
class DroppedRow:
    """A row that yields no sample, with the reason and its place in the file.

    Args:
        cause: Whether the row is too long, is unusable for another reason, or is blank, so that no data is lost.
    """

    reason: str
    cause: Literal["too long", "unusable", "blank"] = "unusable"
    location: str = ""
    notes: tuple[str, ...] = ()
    unused: Mapping[str, str] = field(default_factory=dict)


@dataclass
class CacheStats:
    """Statistics about the rows and samples in one entry of the sample cache.

    Args:
        kept: The number of rows that were not dropped.
        samples: The number of samples that they became.
        blank, too_long: The number of rows without data, and of those that were cut or dropped for their length.
        unusable: For each cause, the number of other rows that lose data, and the location of the first.
        dropped, notes: For each reason or warning, the number of rows and the location of the first.
        labels: Class names in order of first appearance. The sequence `CLASS_KEY` indexes this list.
        totals: The number of values stored for each key.
        sha256: Digest of the samples. It does not depend on the name, location or format of the files.
        unused: What the fields that are not in the samples hold, by their paths.
        prompting: The entries of `EncodedRow.prompting` on which all rows agree.
    """

    kept: int = 0
    samples: int = 0
    truncated: int = 0
    text_bytes: int = 0
    blank: int = 0
    too_long: int = 0
    first_too_long: str = ""
    unusable: dict[str, tuple[int, str]] = field(default_factory=dict)
    dropped: dict[str, tuple[int, str]] = field(default_factory=dict)
    notes: dict[str, tuple[int, str]] = field(default_factory=dict)
    labels: list[str] = field(default_factory=list)
    totals: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    sha256: str = ""
    unused: dict[str, FieldStats] = field(default_factory=dict)
    prompting: dict[str, Any] = field(default_factory=dict)


class SampleCache:
    """Thread-safe read access to a finished cache entry."""

    def __init__(self, folder: Path) -> None:
        stats = dict(json.loads((folder / "stats.json").read_text(encoding="utf-8")))
        unused = {path: FieldStats(**each) for path, each in stats.pop("unused", {}).items()}
        self.stats = CacheStats(**stats, unused=unused)
        totals = self.stats.totals
        self._values = {name: _memory_map(folder / f"{name}.values", "<i4", total) for name, total in totals.items()}
        self._ends = {name: _memory_map(folder / f"{name}.ends", "<i8", self.stats.samples) for name in totals}
        self._row_ends = _memory_map(folder / "row_ends", "<i8", self.stats.kept)

    def rows_of(self, samples: np.ndarray) -> np.ndarray:
        """Return the row that each sample came from, counting only the rows that were kept."""
        return np.searchsorted(self._row_ends, samples, side="right")

    def sequence(self, name: str, row: int) -> np.ndarray:
        """Return a read-only view of one sequence."""
        ends = self._ends[name]
        return self._values[name][ends[row - 1] if row else 0 : ends[row]]

    def values(self, name: str) -> np.ndarray:
        """Return a read-only view of the sequence `name` of all rows, concatenated."""
        return self._values[name]

    def max_value(self, name: str) -> int:
        """Return the largest value of the sequence `name` over all rows."""
        return int(self._values[name].max()) if name in self._values else 0

    def lengths(self, name: str) -> np.ndarray:
        """Return the length of the sequence `name` in every row."""
        return np.diff(self._ends[name], prepend=0)


def cached_samples(key: str, encode: Callable[[], Iterable[EncodedRow | DroppedRow | str]]) -> SampleCache:
    """Open the entry for `key`. If it is missing or incomplete, first write the rows and warnings from `encode`.

    Raises:
        DataError: If the cache folder cannot be written.
    """
    digest = hashlib.sha256(f"{VERSION}\n{key}".encode("utf-8", "surrogateescape")).hexdigest()
    folder = cache_folder("samples") / digest[:32]
    if (cache := _open_if_complete(folder)) is not None:
        return cache
    partial = folder.with_name(f".{folder.name}.{uuid4().hex}.tmp")
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # Without locks, as on some network disks, ranks repeat the work.
                stack.enter_context(filelock.FileLock(folder.with_suffix(".lock")))
            if _open_if_complete(folder) is None:
                shutil.rmtree(folder, ignore_errors=True)
                _write_cache_entry(partial, encode())
                with contextlib.suppress(OSError):  # Another rank finished first.
                    partial.rename(folder)
        return SampleCache(folder)
    except OSError as error:
        raise DataError(
            f"The tokenized data cannot be cached: {error.strerror or error}.",
            field="data.path",
            found=str(folder.parent),
            expected="a writable cache folder with up to 8 bytes of free space per token",
            next_step="Free some space, or set XDG_CACHE_HOME to another folder.",
        ) from error
    finally:
        shutil.rmtree(partial, ignore_errors=True)


def _open_if_complete(folder: Path) -> SampleCache | None:
    try:
        return SampleCache(folder)
    except OSError, ValueError, TypeError:
        return None


def _memory_map(path: Path, dtype: str, count: int) -> np.ndarray:
    return np.asarray(np.memmap(path, dtype, "r", shape=(count,))) if count else np.zeros(0, dtype)


def _count_occurrence(counts: dict[str, tuple[int, str]], key: str, location: str) -> None:
    count, first = counts.get(key, (0, location))
    counts[key] = (count + 1, first)


def _count_loss(stats: CacheStats, row: EncodedRow | DroppedRow) -> None:
    is_dropped = isinstance(row, DroppedRow)
    if is_dropped and row.cause == "blank":
        stats.blank += 1
    elif is_dropped and row.cause == "unusable":
        _count_occurrence(stats.unusable, f"A row has {row.reason}.", row.location)
    elif is_dropped or row.truncated:
        stats.too_long += 1
        stats.first_too_long = stats.first_too_long or row.location
    elif row.lost_parts:
        _count_occurrence(stats.unusable, row.lost_parts[0], row.location)


def _write_cache_entry(folder: Path, rows: Iterable[EncodedRow | DroppedRow | str]) -> None:
    folder.mkdir()
    stats, digest = CacheStats(), hashlib.sha256()
    labels: dict[str, int] = {}
    files: dict[str, IO[bytes]] = {}
    with contextlib.ExitStack() as stack:
        row_ends = stack.enter_context(open(folder / "row_ends", "wb"))

        def append(name: str, content: bytes) -> None:
            if name not in files:
                files[name] = stack.enter_context(open(folder / name, "wb"))
            files[name].write(content)
            digest.update(content)

        for row in rows:
            if isinstance(row, str):
                stats.warnings.append(row)
                continue
            count_unused(stats.unused, row.unused, row.location)
            _count_loss(stats, row)
            for note in row.notes:
                _count_occurrence(stats.notes, note, row.location)
            if isinstance(row, DroppedRow):
                _count_occurrence(stats.dropped, row.reason, row.location)
                continue
            label = {} if row.label is None else {CLASS_KEY: [labels.setdefault(row.label, len(labels))]}
            for sequences in (row.sequences, *row.more):
                for name, values in {**sequences, **label}.items():
                    stats.totals[name] = stats.totals.get(name, 0) + len(values)
                    append(f"{name}.values", np.asarray(values, "<i4").tobytes())
                    append(f"{name}.ends", stats.totals[name].to_bytes(8, "little"))
            stats.samples += 1 + len(row.more)
            row_ends.write(stats.samples.to_bytes(8, "little"))
            agreed = stats.prompting if stats.kept else row.prompting
            stats.prompting = {key: value for key, value in agreed.items() if row.prompting.get(key) == value}
            stats.kept += 1
            stats.truncated += row.truncated
            stats.text_bytes += row.text_bytes
    stats.labels = list(labels)
    digest.update(json.dumps(stats.labels).encode())
    stats.sha256 = digest.hexdigest()
    (folder / "stats.json").write_text(json.dumps(dataclasses.asdict(stats)), encoding="utf-8")
