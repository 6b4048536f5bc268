"""Hold out validation text from every source of a corpus, and find its copies in the training text.

The result depends only on the files, so all hosts get the same splits. Finding copies reads the training text once, and
keeps one hash per held-out line or row in memory. Its result is cached.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from trainingkit.core.files import write_atomic
from trainingkit.core.status import with_progress
from trainingkit.data.files import DataFile, total_bytes
from trainingkit.data.splits import MIN_FILES_TO_SPLIT
from trainingkit.data.text.documents import (
    BLOCK_BYTES,
    Span,
    is_row_end,
    next_line_start,
    span_bytes,
    split_tail,
    whole_files,
)
from trainingkit.data.text.token_cache import locked_entry

VALIDATION_SHARE = 0.05
MAX_VALIDATION_BYTES = 20 * 10**6
BLOCKS, MIN_BLOCK_BYTES = 16, 1024
"""The held-out text consists of about this many blocks, so that it represents a file that is sorted by source."""
MIN_FILE_SHARE_BYTES = 256
MIN_COPIED_LINE_BYTES, MIN_COPIED_PASSAGE_BYTES = 80, 200
"""Shorter plain text recurs by chance. Equal rows of a table are copies at any length."""
MAX_COMPARED_LINES = 500_000
NOTABLE_COPIES = 0.02
"""The fraction of the validation text above which copies that stay in the training text get a warning."""

Range = tuple[int, int]


def hold_out(files: Sequence[DataFile], share: float) -> tuple[list[Span], list[Span]]:
    """Split into training and validation spans, with `share` of each file or of each folder of many small files."""
    total = total_bytes(files)
    small_bytes = max(share * total / 5, MIN_FILE_SHARE_BYTES / share)
    folders: dict[str, list[DataFile]] = {}
    for file in files:
        if file.n_bytes < small_bytes:
            folders.setdefault(file.name.partition("/")[0] if "/" in file.name else "", []).append(file)
    groups = [each for each in folders.values() if len(each) >= MIN_FILES_TO_SPLIT]
    minor = [each for each in folders.values() if len(each) < MIN_FILES_TO_SPLIT and 50 * total_bytes(each) < total]
    if sum(map(len, minor)) >= MIN_FILES_TO_SPLIT:
        groups.append([file for each in minor for file in each])
    undivided = {file for each in groups for file in each}
    held_out = {file for each in groups for file in _draw_files(each, share)}

    train, validation = [], []
    for file in files:
        if file in undivided:
            (validation if file in held_out else train).extend(whole_files([file]))
        else:
            kept, held = _split_file(file, share, math.ceil(BLOCKS * file.n_bytes / total))
            train += kept
            validation += held
    return train, validation


def _draw_files(files: Sequence[DataFile], share: float) -> Iterator[DataFile]:
    """Yield at least one file, and about `share` of the bytes, in an order that depends only on the names."""
    missing = share * total_bytes(files)
    shuffled = sorted(files, key=lambda file: hashlib.sha256(file.name.encode("utf-8", "surrogateescape")).digest())
    for number, file in enumerate(shuffled[:-1]):
        if not number or file.n_bytes < 2 * missing:
            missing -= file.n_bytes
            yield file


def _split_file(file: DataFile, share: float, max_blocks: int) -> tuple[list[Span], list[Span]]:
    """Hold out evenly spaced blocks of whole lines or rows, or the end of the file if those are too long."""
    wanted = round(share * file.n_bytes)
    count = max(1, min(max_blocks, wanted // MIN_BLOCK_BYTES))
    blocks: list[Range] = []
    for number in range(1, count + 1):
        end = number * file.n_bytes // count
        start, stop = next_line_start(file, end - wanted // count), next_line_start(file, end)
        if start < stop and (not file.rows or is_row_end(file, start)):
            blocks.append((start, stop))
    validation = _spans(file, blocks, file.n_bytes)
    if wanted / 2 < span_bytes(validation) < 2 * wanted:
        return _without(Span(file, 0, file.n_bytes), blocks), validation
    return split_tail([file], share, reach=min(4 + wanted // 2, BLOCK_BYTES))


def without_copies(
    train: Sequence[Span], validation: Sequence[Span], *, is_cached: bool = True
) -> tuple[list[Span], float]:
    """Return the training spans without copies of validation text, and the fraction of that text that has a copy."""
    ranges, fraction = (_cached_copies if is_cached else _find_copies)(train, validation)
    return [part for span, copies in zip(train, ranges, strict=True) for part in _without(span, copies)], fraction


def copies_warnings(fraction: float) -> list[str]:
    """Return a warning if the copies of this fraction of the validation text, which stay in training, matter."""
    if fraction <= NOTABLE_COPIES:
        return []
    return [
        f"{fraction:.0%} of the validation text also occurs in the training text, so the validation loss will be "
        "too low. Remove the duplicates, or set data.validation_path to other text."
    ]


def _cached_copies(train: Sequence[Span], validation: Sequence[Span]) -> tuple[list[list[Range]], float]:
    with locked_entry([*train, *validation], "copies", len(train)) as entry:
        path = entry.with_suffix(".copies")
        try:
            ranges, fraction = json.loads(path.read_bytes())
        except FileNotFoundError, ValueError:
            ranges, fraction = _find_copies(train, validation)
            write_atomic(path, json.dumps([ranges, fraction]))
    return ranges, fraction


def _find_copies(train: Sequence[Span], validation: Sequence[Span]) -> tuple[list[list[Range]], float]:
    held_out = (line.strip() for span in validation for line in _lines(span))
    sizes = {hash(line): len(line) for line in islice(held_out, MAX_COMPARED_LINES)} | {hash(b""): 0}
    copied: set[int] = set()
    ranges: list[list[Range]] = []
    for span in with_progress(train, lambda done: f"{done:,} of {len(train):,} parts", label="Comparing the splits"):
        ranges.append([])
        for start, stop, keys in _matching_passages(span, sizes):
            lengths = [sizes[key] for key in set(keys)]
            is_long = max(lengths) >= MIN_COPIED_LINE_BYTES or sum(lengths) >= MIN_COPIED_PASSAGE_BYTES
            if any(lengths) and (is_long or span.file.rows or (start, stop) == (0, span.file.n_bytes)):
                ranges[-1].append((start, stop))
                copied.update(keys)
    return ranges, sum(sizes[key] for key in copied) / max(1, sum(sizes.values()))


def _matching_passages(span: Span, known: dict[int, int]) -> Iterator[tuple[int, int, list[int]]]:
    """Yield the byte range and the hashes of each run of lines whose hashes are `known`."""
    start = position = span.start
    keys: list[int] = []
    for line in _lines(span):
        if (key := hash(line.strip())) in known:
            start = start if keys else position
            keys.append(key)
        elif keys:
            yield start, position, keys
            keys = []
        position += len(line) + 1
    if keys:
        yield start, span.stop, keys


def _lines(span: Span) -> Iterator[bytes]:
    """Yield the lines or rows of a span without their delimiter. A very long one is divided to bound memory."""
    delimiter, carry = b"\0" if span.file.rows else b"\n", b""
    with open(span.file.path, "rb") as handle:
        handle.seek(span.start)
        for start in range(span.start, span.stop, BLOCK_BYTES):
            *lines, carry = (carry + handle.read(min(BLOCK_BYTES, span.stop - start))).split(delimiter)
            yield from lines
            if len(carry) > 16 * BLOCK_BYTES:
                yield carry[:-1]  # The caller counts the last byte as a delimiter.
                carry = b""
    yield carry


def _without(span: Span, ranges: Sequence[Sequence[int]]) -> list[Span]:
    """Return the parts of a span that lie outside the sorted `ranges`."""
    borders = [span.start, *(border for each in ranges for border in each), span.stop]
    return _spans(span.file, zip(borders[::2], borders[1::2], strict=True), span.stop)


def _spans(file: DataFile, ranges: Iterable[Range], end: int) -> list[Span]:
    """Convert ranges to spans. The NUL that ends a range of rows before `end` belongs to no span."""
    spans = (Span(file, a, b - (file.rows and a < b < end and is_row_end(file, b))) for a, b in ranges)
    return [span for span in spans if span.start < span.stop]
