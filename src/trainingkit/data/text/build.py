"""Tokenize text files into a folder of packed tokens in bounded memory, for `trainingkit data build`.

Text is tokenized in pieces that end at a line break, so no token spans two pieces. If a tokenizer merges across line
breaks, the ids near a boundary (about one per 256 KiB) can differ from those of tokenizing the whole file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.files import crc32_of, fsync_folder, write_atomic
from trainingkit.core.units import format_bytes
from trainingkit.data.files import DataFile, digest_files, sampled_digest_notes
from trainingkit.data.text.conversion import text_files
from trainingkit.data.text.documents import Piece, Span, read_pieces, split_documents
from trainingkit.data.text.token_folder import DTYPES, MANIFEST_NAME, FileSum, ShardWriter, Split, TokenManifest
from trainingkit.data.text.tokenizer import (
    BpeSampler,
    id_bound,
    load_tokenizer,
    save_tokenizer,
    separator_of,
    train_bpe,
    unknown_token_id,
)

PIECES_PER_BATCH = 8
UINT16_IDS = 1 << 16
NOTABLE_SHARE = 0.01
"""Fraction of invalid bytes or unknown tokens above which the likely cause is reported."""

Progress = Callable[[str, int, int], None]
"""Called with the stage name, the bytes of text processed, and the total bytes of text."""


@dataclass(frozen=True)
class BuildOptions:
    """The options of `trainingkit data build`.

    Args:
        tokenizer: The folder or Hub name of a Hugging Face fast tokenizer.
        train_bpe: The vocabulary size of a byte-level BPE to train on the training split.
        shard_bytes: The maximum size of a shard.
        validation_share: The fraction held out. It applies to files if there are at least 20, and otherwise to bytes.
        separator: The token that follows each document. Defaults to the tokenizer's end-of-text token.
        text_column: The text column of tables. Defaults to `text`, or else the only column that holds text.

    Raises:
        ConfigError: Unless exactly one of `tokenizer` and `train_bpe` is set and all numbers are in range.
    """

    tokenizer: Path | None = None
    train_bpe: int | None = None
    shard_bytes: int = 128 * 10**6
    validation_share: float = 0.05
    separator: str | None = None
    text_column: str | None = None

    def __post_init__(self) -> None:
        if (self.tokenizer is None) == (self.train_bpe is None):
            raise ConfigError(
                "Exactly one of --tokenizer and --train-bpe is required.",
                field="--tokenizer",
                found="neither" if self.tokenizer is None else "both",
                expected="either --tokenizer FOLDER or --train-bpe VOCAB",
                next_step="Try --train-bpe 8192.",
            )
        if not 0 < self.validation_share < 1:
            raise _out_of_range("--validation-share", self.validation_share, "a number between 0 and 1")
        if self.shard_bytes < 4:
            raise _out_of_range("--shard-bytes", self.shard_bytes, "at least 4 bytes")


def build_tokens(source: str, output: Path, options: BuildOptions, progress: Progress) -> TokenManifest:
    """Tokenize all text at `source` (a file, folder or glob) into the new folder `output`.

    Documents (one per file) are packed end to end with a separator after each. Training and validation have their
    own shards. The manifest is written last: a folder without it is an unfinished build.

    Raises:
        ConfigError: `output` is not empty, or the tokenizer has no separator.
        DataError: If the text or tokenizer is missing or unreadable, there is too little text for two splits, or the
            output cannot be written.
    """
    files, details, warnings = text_files(source, options.text_column, field="INPUT", column_field="--text-column")
    notes = (*warnings, *details)
    train, validation = split_documents(files, options.validation_share)
    _check_splits(source, train, validation)
    _create_output_folder(output)
    try:
        return _build(source, files, notes, (train, validation), output, options, progress)
    except OSError as error:
        raise DataError(
            f"The token folder cannot be written: {error.strerror or error}.",
            field="OUTPUT",
            found=str(error.filename or output),
            expected="a writable folder with enough free space",
            next_step="Fix it, remove the half-built folder, and build again.",
        ) from error


def _build(
    source: str,
    files: Sequence[DataFile],
    notes: tuple[str, ...],
    spans: tuple[list[Span], list[Span]],
    output: Path,
    options: BuildOptions,
    progress: Progress,
) -> TokenManifest:
    train, validation = spans
    sampled: tuple[str, ...] = ()
    origin = None
    if options.tokenizer:
        resolved = hub.resolve(options.tokenizer, field="--tokenizer")
        origin, tokenizer = resolved.path, load_tokenizer(resolved.path)
        if resolved.commit:
            notes = (*notes, f"Tokenizer: {options.tokenizer} at revision {resolved.commit}.")
    else:
        tokenizer, sampled = _train_tokenizer(train, options, progress)
    separator, separator_id = separator_of(tokenizer, origin, options.separator)
    vocab_size = id_bound(tokenizer)
    dtype = "uint16" if vocab_size <= UINT16_IDS else "uint32"
    saved = save_tokenizer(tokenizer, origin, separator, output / "tokenizer")
    encode = _Encoder(tokenizer, separator_id, progress, _bytes_of(train) + _bytes_of(validation))
    splits = {
        name: _write_split(ShardWriter(output, name, DTYPES[dtype], options.shard_bytes), split, encode)
        for name, split in (("train", train), ("validation", validation))
    }
    manifest = TokenManifest(
        name=f"text in {Path(source).name or source}",
        dtype=dtype,
        vocab_size=vocab_size,
        separator_id=separator_id,
        source_sha256=digest_files(files),
        notes=(*notes, *sampled_digest_notes(files), *sampled, *encode.notes()),
        tokenizer=tuple(_file_checksum(path, output) for path in saved),
        train=splits["train"],
        validation=splits["validation"],
    )
    fsync_folder(output)
    write_atomic(output / MANIFEST_NAME, manifest.model_dump_json(indent=1))
    return manifest


class _Encoder:
    """Tokenizes batches of pieces on all cores, and keeps statistics."""

    def __init__(self, tokenizer: Any, separator_id: int, progress: Progress, total_bytes: int) -> None:
        self._tokenizer = tokenizer
        self._separator_id = separator_id
        self._progress = progress
        self._total_bytes = total_bytes
        self._unknown_id = unknown_token_id(tokenizer)
        self.done_bytes = 0
        self.replaced = 0
        self.documents = 0
        self._tokens = 0
        self._unknown = 0

    def __call__(self, group: Sequence[Piece]) -> np.ndarray:
        """Return the int64 token ids of the pieces, with the separator after each document."""
        encodings = self._tokenizer.encode_batch_fast([piece.text for piece in group], add_special_tokens=False)
        parts: list[list[int]] = []
        for piece, encoding in zip(group, encodings, strict=True):
            parts += [encoding.ids, [self._separator_id]] if piece.last else [encoding.ids]
            self.done_bytes += piece.n_bytes
            self.replaced += piece.replaced
            self.documents += piece.last
        self._progress("tokenise", self.done_bytes, self._total_bytes)
        ids = np.concatenate([np.array(part, dtype=np.int64) for part in parts])
        self._tokens += len(ids)
        self._unknown += int((ids == self._unknown_id).sum()) if self._unknown_id is not None else 0
        return ids

    def notes(self) -> tuple[str, ...]:
        """Describe any invalid bytes and unknown tokens."""
        found: list[str] = []
        if self.replaced:
            much = self.replaced > NOTABLE_SHARE * self.done_bytes
            cause = f" ({self.replaced / self.done_bytes:.0%} of all: save the files as UTF-8)" if much else ""
            found.append(f"{self.replaced} bytes of invalid UTF-8 became U+FFFD{cause}.")
        if self._unknown > NOTABLE_SHARE * self._tokens:
            share = self._unknown / self._tokens
            found.append(
                f"{share:.0%} of the tokens are unknown to this tokenizer: it was made for other text. "
                "Use another one, or --train-bpe."
            )
        return tuple(found)


def _write_split(writer: ShardWriter, spans: Sequence[Span], encode: _Encoder) -> Split:
    before = encode.documents
    with writer:
        for group in _groups(read_pieces(spans)):
            writer.write(encode(group))
        shards = writer.close()
    return Split(tokens=writer.tokens, text_bytes=_bytes_of(spans), documents=encode.documents - before, shards=shards)


def _groups(every: Iterator[Piece]) -> Iterator[list[Piece]]:
    while group := list(islice(every, PIECES_PER_BATCH)):
        yield group


def _train_tokenizer(spans: Sequence[Span], options: BuildOptions, progress: Progress) -> tuple[Any, tuple[str, ...]]:
    """Train a BPE tokenizer. Return it with a note if some text was skipped."""
    assert options.train_bpe is not None
    total = _bytes_of(spans)
    sampler = BpeSampler()

    def texts() -> Iterator[list[str]]:
        done = 0
        for piece in read_pieces(spans):
            done += piece.n_bytes
            progress("train tokenizer", done, total)
            yield sampler(piece.text, done / total)

    tokenizer = train_bpe(texts(), options.train_bpe)
    if not sampler.skipped_bytes:
        return tokenizer, ()
    left_out = format_bytes(sampler.skipped_bytes)
    return tokenizer, (f"To limit memory, tokenizer training skipped {left_out} of text that has no spaces.",)


def _bytes_of(spans: Sequence[Span]) -> int:
    return sum(span.stop - span.start for span in spans)


def _file_checksum(path: Path, output: Path) -> FileSum:
    name = path.relative_to(output).as_posix()
    return FileSum(file=name, n_bytes=path.stat().st_size, crc32=crc32_of(path))


def _create_output_folder(output: Path) -> None:
    """Create `output`, or check that it is an empty folder."""
    try:
        output.mkdir(parents=True, exist_ok=True)
        taken = next(output.iterdir(), None)
    except OSError as error:
        raise ConfigError(
            f"The output folder cannot be created: {error.strerror}.",
            field="OUTPUT",
            found=str(output),
            expected="a new or empty folder in a place that can be written",
            next_step="Choose another folder.",
        ) from error
    if taken is not None:
        raise ConfigError(
            "The output folder is not empty; nothing is overwritten.",
            field="OUTPUT",
            found=f"{output} with {taken.name}",
            expected="a new or empty folder",
            next_step="Choose another folder, or remove this one.",
        )


def _check_splits(source: str, train: list[Span], validation: list[Span]) -> None:
    if not train or not validation:
        raise DataError(
            "There is too little text for a training and a validation split.",
            field="INPUT",
            found=f"{source}: {_bytes_of(train)} bytes for train and {_bytes_of(validation)} for validation",
            expected="text for training and for validation",
            next_step="Give more text, or change --validation-share.",
        )


def _out_of_range(field: str, found: float, expected: str) -> ConfigError:
    return ConfigError(
        "This number is out of range.", field=field, found=found, expected=expected, next_step=f"Change {field}."
    )
