"""Divide the text files of a large or remote corpus into shards, and tokenize one shard at a time.

Only a few evenly spaced shards are read before training. This sample gives the validation text, the text for a new
tokenizer, and the tokens per stored byte, from which every shard gets its quota (see `shard_stream`). All of that
depends only on the files, so every host finds the same.
"""

from __future__ import annotations

import bisect
import itertools
import json
import math
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.data.files import DataFile, total_bytes
from trainingkit.data.remote import download, files_key, location, read_range
from trainingkit.data.rows import table_format
from trainingkit.data.text import shard_stream
from trainingkit.data.text.conversion import TextOptions, convert_files, is_mostly_plain
from trainingkit.data.text.documents import BLOCK_BYTES, Span, span_bytes, whole_files
from trainingkit.data.text.holdout import VALIDATION_SHARE, copies_warnings, hold_out, without_copies
from trainingkit.data.text.token_cache import CACHE_VERSION, encode_spans, locked, sample_spans, spans_key, token_dtype
from trainingkit.data.text.tokenizer import prompt_prefix

SAMPLED_SHARDS = 4
SAMPLED_BYTES = 1 << 28
"""The sample has `SAMPLED_SHARDS` shards of each format, or fewer if they exceed this size."""
MAX_HELD_OUT_SHARE = 0.25
"""The largest fraction of the sampled shards that becomes validation text."""
MAX_VALIDATION_BYTES = 4 * 10**6
"""About a million tokens. Every host tokenizes them before its first step."""
MAX_TOKENIZER_BYTES = 1 << 26
COUNTED_BYTES = 1 << 21
"""The tokens per byte are counted in this much of the sample."""
LINE_SUFFIXES = (".txt", ".jsonl", ".ndjson")
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zstd")


@dataclass(frozen=True)
class _Unit:
    """Small files that form one shard, or one file that is cut into `pieces` shards. All have the same `kind`."""

    files: list[DataFile]
    kind: str
    pieces: int = 1


class TextFiles:
    """The numbered shards of some text files.

    Args:
        files: Local or remote files with versions.
    """

    def __init__(self, files: Sequence[DataFile], options: TextOptions) -> None:
        self.files = files
        self.options = options
        self._units = list(_divide(files, can_cut=options.encoding == "utf-8"))
        self._starts = [0, *itertools.accumulate(unit.pieces for unit in self._units)]

    def __len__(self) -> int:
        return self._starts[-1]

    def sizes(self, ratios: dict[str, float]) -> np.ndarray:
        """Return each shard's stored bytes, multiplied by the ratio of its kind."""
        sizes = [total_bytes(unit.files) / unit.pieces * ratios[unit.kind] for unit in self._units]
        return np.repeat(sizes, [unit.pieces for unit in self._units])

    def sample(self) -> dict[str, list[int]]:
        """Return evenly spaced shards of each kind."""
        chosen = {}
        for kind in dict.fromkeys(unit.kind for unit in self._units):
            sizes = self.sizes({unit.kind: float(unit.kind == kind) for unit in self._units})
            numbers = np.flatnonzero(sizes)
            count = min(SAMPLED_SHARDS, len(numbers), max(1, int(SAMPLED_BYTES / sizes.max())))
            chosen[kind] = numbers[(2 * np.arange(count) + 1) * len(numbers) // (2 * count)].tolist()
        return chosen

    def describe(self, number: int) -> str:
        """Name a shard for the user."""
        unit, piece = self._find(number)
        others = f" and {len(unit.files) - 1} more files" if len(unit.files) > 1 else ""
        part = f" (part {piece + 1} of {unit.pieces})" if unit.pieces > 1 else ""
        return location(unit.files[0]) + others + part

    def read(self, number: int, folder: Path) -> tuple[list[DataFile], int, list[str], list[str]]:
        """Convert a shard to UTF-8 files in `folder`. Return them, their stored bytes, notes and warnings."""
        unit, piece = self._find(number)
        folder = folder / str(number)
        folder.mkdir()
        files = download(unit.files, folder / "files") if unit.pieces == 1 else _cut(unit, piece, folder / "files")
        options = replace(self.options, cache=folder, may_be_empty=True)
        try:
            converted, notes, warnings = convert_files(files, self.describe(number), options, field="data.path")
        except DataError as error:  # Its paths are temporary, and its line numbers count from the start of the shard.
            details = {"field": error.field, "expected": error.expected, "next_step": error.next_step}
            raise DataError(f"In {self.describe(number)}: {error.problem}", found=error.found, **details) from error
        return converted, total_bytes(files), list(notes), list(warnings)

    def _find(self, number: int) -> tuple[_Unit, int]:
        index = bisect.bisect_right(self._starts, number) - 1
        return self._units[index], number - self._starts[index]


def _divide(files: Sequence[DataFile], *, can_cut: bool) -> Iterator[_Unit]:
    kind_of = partial(_kind, in_source_tree=is_mostly_plain(files))
    for kind, same in itertools.groupby(sorted(files, key=kind_of), kind_of):
        small: list[DataFile] = []
        small_bytes = 0
        for file in same:
            if file.n_bytes >= shard_stream.SHARD_BYTES:
                has_lines = can_cut and file.path.suffix.lower() in LINE_SUFFIXES
                yield _Unit([file], kind, math.ceil(file.n_bytes / shard_stream.SHARD_BYTES) if has_lines else 1)
                continue
            # Several paths may have files of the same name, which one download could not tell apart.
            small.append(replace(file, name=f"{len(small)}/{file.name}"))
            small_bytes += file.n_bytes
            if small_bytes >= shard_stream.SHARD_BYTES:
                yield _Unit(small, kind)
                small = []
                small_bytes = 0
        if small:
            yield _Unit(small, kind)


def _kind(file: DataFile, *, in_source_tree: bool) -> str:
    """Return the format and the compression, which largely determine how much text a stored byte holds."""
    suffix = file.path.suffix.lower()
    if in_source_tree and suffix == ".json":  # Only among plain files is a configuration read as text.
        return "text"
    compression = suffix if suffix in COMPRESSED_SUFFIXES else ""
    return (table_format(file.path) or "text") + compression


def _cut(unit: _Unit, piece: int, folder: Path) -> list[DataFile]:
    """Copy the lines that start in one of a file's equal pieces."""
    (file,) = unit.files
    start, stop = (_line_start(file, each * file.n_bytes // unit.pieces) for each in (piece, piece + 1))
    if start >= stop:  # A longer row covers this piece.
        return []
    folder.mkdir()
    path = folder / file.path.name
    path.write_bytes(read_range(file, start, stop))
    return [DataFile(file.path.name, path, stop - start)]


def _line_start(file: DataFile, offset: int) -> int:
    """Return the start of the next line. Plain text without a line break nearby is cut at a character."""
    size = BLOCK_BYTES // 8
    while 0 < offset < file.n_bytes:
        block = read_range(file, offset, offset + size)
        if (line_end := block.find(b"\n")) >= 0:
            return offset + line_end + 1
        if table_format(file.path) is None:
            return offset + next((index for index, byte in enumerate(block) if byte & 0xC0 != 0x80), len(block))
        offset += len(block)
        size *= 2
    return offset


@dataclass(frozen=True)
class TextSample:
    """What was learned from the sampled shards. Its folder holds their text, with a NUL between documents.

    Args:
        ratios: The bytes of text per stored byte, by kind of file.
        held_out: The shards of which `share` is validation text.
    """

    folder: str
    ratios: dict[str, float]
    held_out: list[int]
    share: float
    notes: list[str]
    warnings: list[str]

    def spans(self, split: str) -> list[Span]:
        """Return the text of "train" or "validation"."""
        path = Path(self.folder, f"{split}.txt")
        return whole_files([DataFile(path.name, path, path.stat().st_size, rows=True)])

    def compared_spans(self) -> list[Span]:
        """Return the validation text for `without_copies`, which compares tables by rows and plain text by lines."""
        paths = {True: Path(self.folder, "validation-rows.txt"), False: Path(self.folder, "validation-lines.txt")}
        files = (DataFile(path.name, path, path.stat().st_size, rows=rows) for rows, path in paths.items())
        return whole_files([file for file in files if file.n_bytes])


def read_sample(train: TextFiles, validation: TextFiles, validation_share: float | None) -> TextSample:
    """Return the sample of a corpus, and read it unless it is cached. Without validation files, text is held out."""
    settings = (CACHE_VERSION, shard_stream.SHARD_BYTES, repr(train.options), validation_share, len(train.files))
    with locked(files_key([*train.files, *validation.files], *settings)) as entry:
        folder = entry.with_suffix(".sample")
        record = folder / "sample.json"
        if not record.is_file():
            shutil.rmtree(folder, ignore_errors=True)
            (folder / "work" / "validation").mkdir(parents=True)
            try:
                write_atomic(record, json.dumps(asdict(_take_sample(train, validation, validation_share, folder))))
            finally:
                shutil.rmtree(folder / "work")
        return TextSample(**json.loads(record.read_bytes()) | {"folder": str(folder)})


def _take_sample(train: TextFiles, validation: TextFiles, validation_share: float | None, folder: Path) -> TextSample:
    texts: dict[int, list[DataFile]] = {}
    ratios: dict[str, float] = {}
    notes: list[str] = []
    warnings: list[str] = []
    for kind, numbers in train.sample().items():
        stored_bytes = 0
        for number in numbers:
            texts[number], n_bytes, shard_notes, shard_warnings = train.read(number, folder / "work")
            stored_bytes += n_bytes
            notes += [f"In a sample of the corpus, {note}" for note in shard_notes if number == numbers[0]]
            warnings += shard_warnings
        ratios[kind] = sum(total_bytes(texts[number]) for number in numbers) / max(1, stored_bytes)
    texts = {number: files for number, files in texts.items() if files}

    share = 0.0
    if validation.files:
        numbers = [number for numbers in validation.sample().values() for number in numbers]
        files = [file for number in numbers for file in validation.read(number, folder / "work" / "validation")[0]]
        is_large = total_bytes(files) > 2 * MAX_VALIDATION_BYTES
        held_out = hold_out(files, MAX_VALIDATION_BYTES / total_bytes(files))[1] if is_large else whole_files(files)
        kept = [span for files in texts.values() for span in whole_files(files)]
    else:
        corpus_bytes = float(train.sizes(ratios).sum())
        wanted = min(VALIDATION_SHARE * corpus_bytes, MAX_VALIDATION_BYTES)
        wanted = validation_share * corpus_bytes if validation_share else wanted
        share = min(wanted / max(1, sum(map(total_bytes, texts.values()))), MAX_HELD_OUT_SHARE)
        splits = [hold_out(files, share) for files in texts.values()]
        kept = [span for spans, _ in splits for span in spans]
        held_out = [span for _, spans in splits for span in spans]
    if not span_bytes(kept) or not span_bytes(held_out):
        raise DataError(
            "A sample of the corpus has too little text for a training and a validation split.",
            field="data.path",
            found=" ".join(warnings) or train.describe(0),
            next_step="Check that the files hold text.",
        )
    if span_bytes(kept) > MAX_TOKENIZER_BYTES:
        kept = list(sample_spans(kept, MAX_TOKENIZER_BYTES))
    rest, fraction = without_copies(kept, held_out, is_cached=False)
    if validation.files or not _can_remove_copies(kept, rest):
        warnings += copies_warnings(fraction)
    _write_documents(kept, folder / "train.txt")
    _write_documents(held_out, folder / "validation.txt")
    _write_documents([span for span in held_out if span.file.rows], folder / "validation-rows.txt")
    _write_documents([span for span in held_out if not span.file.rows], folder / "validation-lines.txt", b"\n")
    return TextSample(str(folder), ratios, list(texts) if share else [], share, notes, list(dict.fromkeys(warnings)))


def _can_remove_copies(spans: Sequence[Span], rest: Sequence[Span]) -> bool:
    """Return whether most of the text remains. A corpus that only repeats itself would otherwise have none left."""
    return 2 * span_bytes(rest) > span_bytes(spans)


def _write_documents(spans: Sequence[Span], path: Path, separator: bytes = b"\0") -> None:
    with open(path, "wb") as target:
        for number, span in enumerate(spans):
            if number:
                target.write(separator)
            with open(span.file.path, "rb") as source:
                source.seek(span.start)
                target.write(source.read(span.stop - span.start))


class TextShards:
    """The `Shards` of a text corpus, without its validation text.

    Args:
        excluded: The validation text of other sources, whose copies are removed too.
    """

    has_exact_quotas = False

    def __init__(
        self, files: TextFiles, sample: TextSample, tokenizer: Any, separator_id: int, excluded: Sequence[Span]
    ) -> None:
        self.key = files_key([], Path(sample.folder).stem, tokenizer.to_str(), separator_id, spans_key(excluded))
        self.dtype = token_dtype(tokenizer)
        self.describe = files.describe
        self._files = files
        self._sample = sample
        self._tokenizer = tokenizer
        self._separator_id = separator_id
        # Copies stay if the user has chosen both splits.
        self._excluded = [*(sample.compared_spans() if sample.held_out else ()), *excluded]
        self.tokens_per_byte = self._count_tokens_per_byte()

    def quotas(self, seq_len: int) -> np.ndarray:
        """Return each shard's windows per epoch."""
        tokens = self._files.sizes(self._sample.ratios) * self.tokens_per_byte
        tokens[self._sample.held_out] *= 1 - self._sample.share
        return np.maximum(np.rint(tokens / seq_len), tokens > 0).astype(np.int64)

    def tokens(self, number: int, folder: Path) -> Iterator[np.ndarray]:
        """Yield a shard's tokens, using `folder` for temporary files."""
        files, _, _, warnings = self._files.read(number, folder)
        for warning in warnings:
            LOG.warning("%s: %s", self.describe(number), warning)
        spans = hold_out(files, self._sample.share)[0] if number in self._sample.held_out else whole_files(files)
        if self._excluded:
            rest, _ = without_copies(spans, self._excluded, is_cached=False)
            if _can_remove_copies(spans, rest):
                spans = rest
        return encode_spans(spans, self._tokenizer, self._separator_id)

    def _count_tokens_per_byte(self) -> float:
        with locked(self.key) as entry:
            record = entry.with_suffix(".ratio")
            if not record.is_file():
                blocks = list(sample_spans(self._sample.spans("train"), COUNTED_BYTES))
                tokens = sum(map(len, encode_spans(blocks, self._tokenizer, self._separator_id)))
                # Each block has got the tokens around a document, and its cuts have split a token.
                added = (len(blocks) - 1) * (len(prompt_prefix(self._tokenizer)) + 2)
                write_atomic(record, repr((tokens - added) / span_bytes(blocks)))
            return float(record.read_text())
