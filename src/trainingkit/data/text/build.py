"""Tokenize text files into a folder of packed tokens in bounded memory, for `trainingkit data build`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.files import crc32_of, fsync_folder, write_atomic
from trainingkit.core.textfile import codec_name
from trainingkit.core.units import format_bytes
from trainingkit.data.files import DataFile, digest_files, find_files, sampled_digest_notes
from trainingkit.data.text.conversion import TextOptions, convert_files
from trainingkit.data.text.documents import Span, read_pieces, span_bytes, split_documents, tokenize_spans, whole_files
from trainingkit.data.text.named_splits import group_by_split
from trainingkit.data.text.token_folder import DTYPES, MANIFEST_NAME, FileChecksum, ShardWriter, Split, TokenManifest
from trainingkit.data.text.tokenizer import (
    BpeSampler,
    find_separator,
    load_tokenizer,
    save_tokenizer,
    train_bpe,
    unknown_token_id,
    vocabulary_size,
)

UINT16_IDS = 1 << 16
WARNING_FRACTION = 0.01
"""Fraction of unknown tokens above which the likely cause is reported."""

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
        encoding: The encoding of the files that have no byte-order mark.
        skip_unusable: Whether to skip files that cannot be read as text, or that belong to no split.

    Raises:
        ConfigError: Unless exactly one of `tokenizer` and `train_bpe` is set and all numbers are in range.
    """

    tokenizer: Path | None = None
    train_bpe: int | None = None
    shard_bytes: int = 128 * 10**6
    validation_share: float = 0.05
    separator: str | None = None
    text_column: str | None = None
    encoding: str = "utf-8"
    skip_unusable: bool = False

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
            raise _out_of_range_error("--validation-share", self.validation_share, "a number between 0 and 1")
        if self.shard_bytes < 4:
            raise _out_of_range_error("--shard-bytes", self.shard_bytes, "at least 4 bytes")
        try:
            codec_name(self.encoding)
        except ValueError as error:
            raise ConfigError(
                "This encoding is unknown.",
                field="--encoding",
                found=self.encoding,
                expected=str(error),
                next_step="Check its spelling.",
            ) from None


def build_tokens(source: str, output: Path, options: BuildOptions, progress: Progress) -> TokenManifest:
    """Tokenize all text at `source` (a file, folder or glob) into the new folder `output`.

    Documents (one per file) are packed end to end with a separator after each. Training and validation have their
    own shards. The manifest is written last: a folder without it is an unfinished build.

    Raises:
        ConfigError: `output` is not empty, or the tokenizer has no separator.
        DataError: If the text or tokenizer is missing or unreadable, there is too little text for two splits, or the
            output cannot be written.
    """
    found, notes = find_files(source, field="INPUT", refuse_broken_links=not options.skip_unusable)
    by_name = group_by_split(found, skip_unusable=options.skip_unusable)
    named = by_name.validation
    reading = TextOptions(options.text_column, codec_name(options.encoding), options.skip_unusable, "--text-column")
    splits = []
    for originals in filter(None, (by_name.train if by_name.holds_out_files else found, named)):
        files, details, warnings = convert_files(originals, source, reading, field="INPUT")
        splits.append(files)
        notes = (*warnings, *details, *notes)
    files, notes = [file for split in splits for file in split], (*by_name.warnings, *notes)
    if named:
        notes = (*notes, "The input has a validation split, so --validation-share has no effect.")
    train, validation = map(whole_files, splits) if named else split_documents(files, options.validation_share)
    if not train or not validation:
        raise DataError(
            "There is too little text for a training and a validation split.",
            field="INPUT",
            found=f"{source}: {span_bytes(train)} bytes for train and {span_bytes(validation)} for validation",
            expected="text for training and for validation",
            next_step="Give more text, or change --validation-share.",
        )
    _create_output_folder(output)
    try:
        return _write_token_folder(source, files, notes, (train, validation), output, options, progress)
    except OSError as error:
        raise DataError(
            f"The token folder cannot be written: {error.strerror or error}.",
            field="OUTPUT",
            found=str(error.filename or output),
            expected="a writable folder with enough free space",
            next_step="Fix it, remove the half-built folder, and build again.",
        ) from error


def _write_token_folder(
    source: str,
    files: Sequence[DataFile],
    notes: tuple[str, ...],
    spans: tuple[list[Span], list[Span]],
    output: Path,
    options: BuildOptions,
    progress: Progress,
) -> TokenManifest:
    train, validation = spans
    training_notes: tuple[str, ...] = ()
    origin = None
    if options.tokenizer:
        resolved = hub.resolve(options.tokenizer, field="--tokenizer")
        origin, tokenizer = resolved.path, load_tokenizer(resolved.path)
        if resolved.commit:
            notes = (*notes, f"Tokenizer: {options.tokenizer} at revision {resolved.commit}.")
    else:
        tokenizer, training_notes = _train_tokenizer(train, options, progress)
    separator, separator_id = find_separator(tokenizer, origin, options.separator)
    vocab_size = vocabulary_size(tokenizer)
    dtype = "uint16" if vocab_size <= UINT16_IDS else "uint32"
    tokenizer_files = save_tokenizer(tokenizer, origin, separator, output / "tokenizer")
    writer = _SplitWriter(tokenizer, separator_id, progress, span_bytes([*train, *validation]))
    splits = {
        name: writer.write(split, ShardWriter(output, name, DTYPES[dtype], options.shard_bytes))
        for name, split in (("train", train), ("validation", validation))
    }
    manifest = TokenManifest(
        name=f"text in {Path(source).name or source}",
        dtype=dtype,
        vocab_size=vocab_size,
        separator_id=separator_id,
        source_sha256=digest_files(files),
        notes=(*notes, *sampled_digest_notes(files), *training_notes, *writer.notes()),
        tokenizer=tuple(
            FileChecksum(file=f"tokenizer/{p.name}", n_bytes=p.stat().st_size, crc32=crc32_of(p))
            for p in tokenizer_files
        ),
        train=splits["train"],
        validation=splits["validation"],
    )
    fsync_folder(output)
    write_atomic(output / MANIFEST_NAME, manifest.model_dump_json(indent=1))
    return manifest


class _SplitWriter:
    """Tokenizes the splits into shards, and counts the unknown tokens of all of them."""

    def __init__(self, tokenizer: Any, separator_id: int, progress: Progress, total_bytes: int) -> None:
        self._tokenizer = tokenizer
        self._separator_id = separator_id
        self._progress = progress
        self._total_bytes = total_bytes
        self._unknown_id = unknown_token_id(tokenizer)
        self._done_bytes = self._tokens = self._unknown = 0

    def write(self, spans: Sequence[Span], shards: ShardWriter) -> Split:
        """Write the tokens of one split, with the separator after each document."""
        documents = 0
        with shards:
            for batch in tokenize_spans(spans, self._tokenize, [self._separator_id]):
                for piece, _ in batch:
                    self._done_bytes += piece.n_bytes
                    documents += piece.last
                self._progress("tokenize", self._done_bytes, self._total_bytes)
                ids = np.concatenate([np.array(piece_ids, dtype=np.int64) for _, piece_ids in batch])
                self._tokens += len(ids)
                self._unknown += int((ids == self._unknown_id).sum()) if self._unknown_id is not None else 0
                shards.write(ids)
            files = shards.close()
        return Split(tokens=shards.tokens, text_bytes=span_bytes(spans), documents=documents, shards=files)

    def _tokenize(self, texts: list[str]) -> Iterator[list[int]]:
        return (encoding.ids for encoding in self._tokenizer.encode_batch_fast(texts, add_special_tokens=False))

    def notes(self) -> tuple[str, ...]:
        """Describe any unknown tokens."""
        return tokenization_notes(self._tokens, self._unknown)


def tokenization_notes(tokens: int, unknown: int) -> tuple[str, ...]:
    """Describe the `unknown` tokens with their likely cause, if there are many."""
    if unknown <= WARNING_FRACTION * tokens:
        return ()
    return (
        f"{unknown / tokens:.0%} of the tokens are unknown to this tokenizer: it was made for other text. "
        "Use another one, or --train-bpe.",
    )


def _train_tokenizer(spans: Sequence[Span], options: BuildOptions, progress: Progress) -> tuple[Any, tuple[str, ...]]:
    """Train a BPE tokenizer. Return it with a note if some text was skipped."""
    assert options.train_bpe is not None
    total = span_bytes(spans)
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
    skipped = format_bytes(sampler.skipped_bytes)
    return tokenizer, (f"To limit memory, tokenizer training skipped {skipped} of text that has no spaces.",)


def _create_output_folder(output: Path) -> None:
    """Create `output`, or check that it is an empty folder."""
    try:
        output.mkdir(parents=True, exist_ok=True)
        existing = next(output.iterdir(), None)
    except OSError as error:
        raise ConfigError(
            f"The output folder cannot be created: {error.strerror}.",
            field="OUTPUT",
            found=str(output),
            expected="a new or empty folder in a place that can be written",
            next_step="Choose another folder.",
        ) from error
    if existing is not None:
        raise ConfigError(
            "The output folder is not empty; nothing is overwritten.",
            field="OUTPUT",
            found=f"{output} with {existing.name}",
            expected="a new or empty folder",
            next_step="Choose another folder, or remove this one.",
        )


def _out_of_range_error(field: str, found: float, expected: str) -> ConfigError:
    return ConfigError(
        "This number is out of range.", field=field, found=found, expected=expected, next_step=f"Change {field}."
    )
