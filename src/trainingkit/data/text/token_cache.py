"""Train a tokenizer on a corpus and tokenize the corpus into the user's cache, on all cores and resumably.

The text is cut into chunks that depend only on the files, so all hosts get the same tokenizer and the same tokens.
Time is linear in the size of the corpus. Memory depends only on the vocabulary and the number of cores.

    corpora/DIGEST.tokenizer/    a trained tokenizer, named after its vocabulary
    corpora/KEY.digest           the DIGEST that training on some files has given
    corpora/KEY.copies           where the training text repeats the validation text
    corpora/KEY.bin              the tokens of one split
    corpora/KEY.json             how much of KEY.bin is complete; an interrupted run continues from there
    corpora/KEY.sample/          text from a few shards of a streamed corpus; KEY.ratio has its tokens per byte
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import sys
import zlib
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import filelock
import numpy as np

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.core.status import with_progress
from trainingkit.core.units import format_bytes
from trainingkit.core.word_pattern import WORD_PATTERN
from trainingkit.data.files import DataFile, files_cache_key
from trainingkit.data.remote import cache_errors
from trainingkit.data.text.documents import Span, next_line_start, read_pieces, span_bytes
from trainingkit.data.text.streams import MappedFiles
from trainingkit.data.text.tokenizer import (
    SEPARATOR,
    BpeSampler,
    prompt_prefix,
    save_tokenizer,
    train_bpe,
    unknown_token_id,
    vocabulary_size,
)

CACHE_VERSION = 7
"""Part of every KEY. Increase it whenever the same text would give another tokenizer or other tokens."""
CHUNK_BYTES = 1 << 16
SAMPLE_BLOCK_BYTES = 1 << 12
SAMPLE_BYTES_PER_ENTRY = 1 << 9
"""A tokenizer is trained on this much text for each entry of its vocabulary."""
CHUNKS_PER_SAVE = 256

Chunk = list[tuple[Span, Span]]
"""Pairs of a part of a span and the whole span."""


@dataclass
class TokenCounts:
    """A split's tokenization progress. `unknown` counts unknown tokens."""

    chunks: int = 0
    text_bytes: int = 0
    tokens: int = 0
    unknown: int = 0
    crc32: int = 0


def vocabulary_digest(tokenizer: Any) -> str:
    """Return a digest of the tokens and their ids. Two trained tokenizers can differ only in their split pattern."""
    pattern = [WORD_PATTERN] if json.dumps(WORD_PATTERN) in tokenizer.to_str() else []
    return _digest(sorted(tokenizer.get_vocab().items()), *pattern)


def stored_tokenizer(digest: str) -> Path:
    """Return the cache folder of the tokenizer with this `vocabulary_digest`. It may not exist."""
    return cache_folder("corpora") / f"{digest}.tokenizer"


def store_tokenizer(tokenizer: Any) -> Path:
    """Save a trained tokenizer in the cache, and return its folder."""
    folder = stored_tokenizer(vocabulary_digest(tokenizer))
    with locked(folder.stem) as entry:
        if not folder.is_dir():
            shutil.rmtree(entry, ignore_errors=True)
            save_tokenizer(tokenizer, None, SEPARATOR, entry)
            entry.rename(folder)
    return folder


def trained_tokenizer(spans: Sequence[Span], vocab_size: int) -> Path:
    """Return the folder of a byte-level BPE for this text, and train it unless it is cached."""
    with locked_entry(spans, vocab_size) as entry:
        record = entry.with_suffix(".digest")
        if record.is_file() and (folder := stored_tokenizer(record.read_text())).is_dir():
            return folder
        sample, select = list(sample_spans(spans, vocab_size * SAMPLE_BYTES_PER_ENTRY)), BpeSampler()
        sys.stderr.write(f"Training a tokenizer on {format_bytes(span_bytes(sample))} of the text.\n")
        texts = (
            select(piece.text.strip("\ufffd").replace(SEPARATOR, ""), number / len(sample))
            for number, span in enumerate(sample, start=1)
            for piece in read_pieces([span])
        )
        folder = store_tokenizer(train_bpe(texts, vocab_size))
        write_atomic(record, folder.stem)
        return folder


def sample_spans(spans: Sequence[Span], max_bytes: int) -> Iterator[Span]:
    """Yield evenly spaced blocks of about `max_bytes` in total, or all of a smaller text."""
    stride = max(SAMPLE_BLOCK_BYTES, SAMPLE_BLOCK_BYTES * span_bytes(spans) // max_bytes)
    position = 0
    for span in spans:
        for start in range(span.start - position % stride, span.stop, stride):
            if start + SAMPLE_BLOCK_BYTES > span.start:
                yield Span(span.file, max(start, span.start), min(start + SAMPLE_BLOCK_BYTES, span.stop))
        position += span.stop - span.start


def cached_tokens(spans: Sequence[Span], tokenizer: Any, separator_id: int) -> tuple[MappedFiles, TokenCounts]:
    """Tokenize the documents with a separator after each, resuming from the cache. Return the tokens and counts.

    A document starts with the tokenizer's `prompt_prefix`, and never ends with two separators.

    Raises:
        DataError: If the text cannot be read or the cache cannot be written.
    """
    dtype = token_dtype(tokenizer)
    with locked_entry(spans, tokenizer.to_str(), separator_id) as entry:
        path = entry.with_suffix(".bin")
        counts = _saved_counts(path, dtype)
        if counts.text_bytes < span_bytes(spans):
            chunks = islice(_chunks(spans), counts.chunks, None)
            encoded = _encode_chunks(chunks, tokenizer, separator_id, dtype)
            with contextlib.closing(encoded):
                _append_tokens(path, encoded, counts, span_bytes(spans), unknown_token_id(tokenizer))
    return MappedFiles([DataFile(path.name, path, counts.tokens * dtype.itemsize)], dtype.str), counts


def encode_spans(spans: Sequence[Span], tokenizer: Any, separator_id: int) -> Iterator[np.ndarray]:
    """Yield the tokens of `cached_tokens` in parts, without caching them."""
    return (ids for ids, _ in _encode_chunks(_chunks(spans), tokenizer, separator_id, token_dtype(tokenizer)))


def token_dtype(tokenizer: Any) -> np.dtype:
    """Return the narrowest dtype that holds a tokenizer's ids."""
    return np.dtype("<u2" if vocabulary_size(tokenizer) <= 1 << 16 else "<u4")


def _saved_counts(path: Path, dtype: np.dtype) -> TokenCounts:
    """Return the last saved progress, and drop the tokens that were written after it."""
    try:
        counts = TokenCounts(**json.loads(path.with_suffix(".json").read_bytes()))
        if path.stat().st_size >= counts.tokens * dtype.itemsize:
            os.truncate(path, counts.tokens * dtype.itemsize)
            return counts
    except FileNotFoundError, ValueError, TypeError:
        pass
    path.unlink(missing_ok=True)
    return TokenCounts()


def _append_tokens(
    path: Path, encoded: Iterable[tuple[np.ndarray, int]], counts: TokenCounts, total: int, unknown_id: int | None
) -> None:
    def describe(_: int = 0) -> str:
        return f"{format_bytes(counts.text_bytes)} of {format_bytes(total)} ({counts.text_bytes / total:.0%})"

    if counts.chunks:
        sys.stderr.write(f"Resuming tokenization at {describe()}.\n")
    with open(path, "ab") as file:
        for ids, text_bytes in with_progress(encoded, describe):
            file.write(ids.data)
            counts.chunks += 1
            counts.text_bytes += text_bytes
            counts.tokens += len(ids)
            counts.unknown += 0 if unknown_id is None else int((ids == unknown_id).sum())
            counts.crc32 = zlib.crc32(ids.data, counts.crc32)
            if counts.chunks % CHUNKS_PER_SAVE == 0 or counts.text_bytes == total:
                file.flush()
                os.fsync(file.fileno())
                write_atomic(path.with_suffix(".json"), json.dumps(asdict(counts)))


def _chunks(spans: Iterable[Span]) -> Iterator[Chunk]:
    """Split the text at line starts into chunks of about `CHUNK_BYTES`."""
    chunk, size = [], 0
    for span in spans:
        start = span.start
        while start < span.stop:
            stop = start + CHUNK_BYTES
            stop = min(next_line_start(span.file, stop), span.stop) if stop < span.stop else span.stop
            chunk.append((Span(span.file, start, stop), span))
            start, size = stop, size + stop - start
            if size >= CHUNK_BYTES:
                yield chunk
                chunk, size = [], 0
    if chunk:
        yield chunk


def _encode_chunks(
    chunks: Iterable[Chunk], tokenizer: Any, separator_id: int, dtype: np.dtype
) -> Generator[tuple[np.ndarray, int]]:
    """Yield each chunk's tokens and size in order. The tokenizer releases the GIL."""
    prefix = prompt_prefix(tokenizer)

    def encode(chunk: Chunk) -> tuple[np.ndarray, int]:
        pieces, starts, ends = [], [], []
        for part, span in chunk:
            *inner, final = read_pieces([part])
            pieces += [*inner, final]
            starts += [part.start == span.start, *(piece.last for piece in inner)]
            ends += [*(piece.last for piece in inner), part.stop == span.stop]
        encodings = tokenizer.encode_batch_fast([piece.text for piece in pieces], add_special_tokens=False)
        ids: list[int] = []
        for encoding, starts_document, ends_document in zip(encodings, starts, ends, strict=True):
            text_ids = encoding.ids
            ids += prefix * (starts_document and text_ids[: len(prefix)] != prefix) + text_ids
            is_separated = text_ids[-1:] == [separator_id]
            ids += [separator_id] * (ends_document and not is_separated)
        return np.array(ids, dtype), span_bytes(part for part, _ in chunk)

    threads = usable_cores() + 1
    pending: deque[Future[tuple[np.ndarray, int]]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for chunk in chunks:
            pending.append(pool.submit(encode, chunk))
            if len(pending) > 2 * threads:
                yield pending.popleft().result()
        yield from (each.result() for each in pending)


def locked_entry(spans: Sequence[Span], *settings: object) -> contextlib.AbstractContextManager[Path]:
    """Lock the cache entry for this text and these settings, and yield its path without a suffix."""
    return locked(_digest(CACHE_VERSION, spans_key(spans), *settings))


@contextlib.contextmanager
def locked(key: str) -> Iterator[Path]:
    """Yield the path of a cache entry without its suffix, once no other process is writing that entry."""
    folder = cache_folder("corpora")
    with cache_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(folder / f"{key}.lock"):
            yield folder / key


def spans_key(spans: Sequence[Span]) -> list[object]:
    """Return a value that changes with the spans and their files."""
    return [files_cache_key(span.file for span in spans), [(span.start, span.stop) for span in spans]]


def _digest(*values: object) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:32]
