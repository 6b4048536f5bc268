"""Tokenize the rows of tables in batches on all cores, and split the result into training and validation.

Chat templates run in Python, so threads would not help. The workers are forked, as those of PyTorch's DataLoader are:
they inherit the loaded tokenizer, whereas a spawned process would need seconds to import transformers.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.datainfo import DataLoss
from trainingkit.core.errors import DataError
from trainingkit.core.status import with_progress
from trainingkit.data.dataset_files import HEAD_ROWS, DatasetFiles, cell
from trainingkit.data.fields import UnusedFieldReport, is_blank, selected_paths, unused_fields
from trainingkit.data.files import DataFile, files_cache_key
from trainingkit.data.message_trees import group_messages
from trainingkit.data.read_files import note_read
from trainingkit.data.rows import Row
from trainingkit.data.rows.row import RowError, fail_alike, text_size
from trainingkit.data.splits import split_rows
from trainingkit.data.text.streams import JoinedRows, TokenStream
from trainingkit.tasks.overview import name_list
from trainingkit.tasks.pretrained import json_digest
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.sample_cache import CacheStats, DroppedRow, EncodedRow, SampleCache, cached_samples

MAX_SERIAL_S = 1.0
"""Work that ends within this time never starts a worker."""
MAX_WORKERS = 16
"""One process reads the rows and writes the results, and cannot keep more workers busy."""
_worker_function: list[Callable[[Any], Any]] = []
"""In a worker, the function that it applies."""

Encode = Callable[[Sequence[Row]], Sequence[EncodedRow | DroppedRow]]
"""Tokenizes a batch of rows and returns one result per row. Raises ValueError if a row is malformed."""

BATCH_ROWS = 64
CHARS_PER_TOKEN = 6
"""More than in most text. It only decides when the tokens of a text are counted."""
BATCH_CHARS = 1 << 20
NO_QUESTION = "a blank question"


@dataclass(frozen=True, eq=False)
class CachedSplit:
    """The samples of a cache entry that belong to one split. `rows` holds their indices."""

    cache: SampleCache
    rows: np.ndarray

    @classmethod
    def whole(cls, cache: SampleCache) -> CachedSplit:
        """Select every sample."""
        return cls(cache, np.arange(cache.stats.samples))

    @classmethod
    def of_rows(cls, cache: SampleCache, rows: np.ndarray) -> CachedSplit:
        """Select all samples of these table rows, so that no conversation is in both splits."""
        return cls(cache, np.flatnonzero(np.isin(cache.rows_of(np.arange(cache.stats.samples)), rows)))

    @property
    def origins(self) -> np.ndarray:
        """The table row that each selected sample came from."""
        return self.cache.rows_of(self.rows)

    def token_stream(self) -> TokenStream:
        """Return the `input_ids` of the selected samples as one stream."""
        lengths = self.cache.lengths("input_ids")[self.rows]
        return JoinedRows(lengths, lambda number: self.cache.sequence("input_ids", int(self.rows[number])))


@dataclass(frozen=True)
class EncodedSplits:
    """The tokenized training and validation rows, and the warnings about fields that they leave out."""

    train: CachedSplit
    validation: CachedSplit
    unused: Sequence[str] = ()

    @property
    def stats(self) -> list[CacheStats]:
        """The statistics of each split's cache entry. Splits drawn from the same files share one entry."""
        return [cache.stats for cache in dict.fromkeys([self.train.cache, self.validation.cache])]

    @property
    def sha256(self) -> str:
        """A digest of the samples and of how they are split."""
        return json_digest([[stats.sha256 for stats in self.stats], len(self.validation.rows)])

    @property
    def rows_dropped(self) -> int:
        """The number of rows that gave no sample."""
        return sum(count for stats in self.stats for count, _ in stats.dropped.values())

    @property
    def rows_read(self) -> int:
        """The number of rows in both splits, with those that gave no sample."""
        return sum(stats.kept for stats in self.stats) + self.rows_dropped

    def counts(self) -> str:
        """Summarize how many rows were read, dropped and truncated."""
        train, validation = (len(np.unique(each.origins)) for each in (self.train, self.validation))
        samples = len(self.train.rows) + len(self.validation.rows)
        truncated = sum(stats.truncated for stats in self.stats)
        return (
            f"{self.rows_read} read, {self.rows_dropped} dropped, {truncated} truncated; "
            f"{train} for training, {validation} for validation"
        ) + (f"; {samples} samples, from branches or rewritten turns" if samples > train + validation else "")

    def warnings(self, seq_len: int) -> tuple[str, ...]:
        """Return the reader's warnings, and one sentence per reason for which rows were dropped or truncated."""
        sentences = [warning for stats in self.stats for warning in stats.warnings]
        sentences += [sentence for stats in self.stats for sentence in _describe_notes(stats.notes)]
        sentences += self.unused
        sentences += [f"Dropped {each}." for stats in self.stats for each in _describe_dropped(stats)]
        if truncated := sum(stats.truncated for stats in self.stats):
            sentences.append(f"Truncated {_format_row_count(truncated)} to {seq_len} tokens (data.seq_len).")
        return tuple(sentences)

    def loss(self, seq_len: int, context: int | None) -> DataLoss:
        """Count the rows that are cut or skipped in both splits."""
        return DataLoss(
            total=self.rows_read - sum(stats.blank for stats in self.stats),
            too_long=sum(stats.too_long for stats in self.stats),
            unusable=sum(count for stats in self.stats for count, _ in stats.unusable.values()),
            causes=tuple(sentence for stats in self.stats for sentence in _describe_notes(stats.unusable)),
            max_tokens=seq_len,
            context=context,
            first_too_long=next((stats.first_too_long for stats in self.stats if stats.too_long), ""),
        )


def encode_for_model(
    data: TaskInput, encode: Encode, *key: Any, report: UnusedFieldReport | None = None, group: bool = False
) -> EncodedSplits:
    """Tokenize a task's tables. `key` adds to the cache key, which already covers the tokenizer and `seq_len`."""

    def checked(rows: Sequence[Row]) -> Sequence[EncodedRow | DroppedRow]:
        results = encode(rows)
        check_vocabulary(results, data.model.vocab_size)
        return results

    share = data.settings.validation_share
    keys = [data.model.cache_key(), data.seq_len, data.selectors, *key]
    return encode_tables(data.files, share, checked, keys, report=report, group=group)


def encode_columns(
    data: TaskInput, encode: Encode, inputs: Sequence[Sequence[str]], report: UnusedFieldReport, *key: Any
) -> EncodedSplits:
    """Tokenize a task's tables with `encode`, and report the fields of each row that are not read as `inputs`.

    Args:
        inputs: For each value that `encode` reads, the columns of which it takes the first that is not blank.
    """

    def unused(row: Row) -> dict[str, str]:
        read = (next((name for name in names if not is_blank(cell(row, name))), names[0]) for names in inputs)
        return unused_fields(row.values.items(), selected_paths(*read))

    def with_unused(rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        return [replace(result, unused=unused(row)) for row, result in zip(rows, encode(rows), strict=True)]

    return encode_for_model(data, with_unused, inputs, *key, report=report)


def encode_tables(
    files: DatasetFiles,
    validation_share: float,
    encode: Encode,
    key: Any,
    *,
    report: UnusedFieldReport | None = None,
    group: bool = False,
) -> EncodedSplits:
    """Tokenize all rows, or reuse the cached result for the same files and `key`.

    Args:
        report: Writes the warnings about the fields that `encode` lists as unused.
        group: Combine rows that are single messages into chats.

    Raises:
        DataError: If a row is malformed, or too few rows are usable.
    """

    def unused(*caches: SampleCache) -> list[str]:
        return report.warnings(*{each.stats.sha256: each.stats.unused for each in caches}.values()) if report else []

    def read(table: DataFile, warn: Callable[[str], None]) -> Iterator[Row]:
        return group_messages(partial(files.rows, [table]), warn) if group else files.rows([table], warn)

    def cached(tables: Sequence[DataFile], field: str, min_rows: int) -> SampleCache:
        limit = files.max_rows if field == "data.path" else None
        digest = json_digest([key, files_cache_key(tables), files.encoding, limit])
        cache = cached_samples(digest, lambda: _encode_rows(read, tables, limit, encode, field))
        if cache.stats.kept < min_rows:
            advice = "Add rows. If rows were dropped for their length, increase data.seq_len."
            if NO_QUESTION in cache.stats.dropped:
                advice = "Fill in the questions. To train on the answers alone, set data.chat_template = 'none'."
            raise DataError(
                "The dataset has too few usable rows.",
                field=field,
                found="; dropped ".join([f"{cache.stats.kept} usable", *_describe_dropped(cache.stats)]),
                expected="at least one row for training and one for validation",
                next_step=" ".join([*cache.stats.notes, *unused(cache), advice]),
            )
        return cache

    note_read(file.path for file in (*files.train, *files.validation))
    if files.validation:
        caches = cached(files.train, "data.path", 1), cached(files.validation, "data.validation_path", 1)
        return EncodedSplits(CachedSplit.whole(caches[0]), CachedSplit.whole(caches[1]), unused(*caches))
    cache = cached(files.train, "data.path", 2)
    train, validation = (CachedSplit.of_rows(cache, rows) for rows in split_rows(cache.stats.kept, validation_share))
    return EncodedSplits(train, validation, unused(cache))


def check_vocabulary(results: Sequence[EncodedRow | DroppedRow], vocab_size: int) -> None:
    """Raise ValueError if a token id has no row in the model's embedding."""
    sequences = (
        sample.get(key, ())
        for each in results
        if isinstance(each, EncodedRow)
        for sample in (each.sequences, *each.more)
        for key in ("input_ids", "labels")
    )
    highest = max((int(np.max(values, initial=0)) for values in sequences), default=0)
    if highest >= vocab_size:
        raise ValueError(f"token id {highest} is outside the model's vocabulary of {vocab_size} tokens")


def text_of(row: Row, *columns: str) -> str:
    """Return the row's first non-blank cell among `columns`, or "". Raise ValueError if a cell is not text."""
    for column in columns:
        value = cell(row, column)
        if value is not None and not isinstance(value, (str, int, float)):
            raise ValueError(f"the column {column!r} holds a {type(value).__name__}, not text")
        if value is not None and str(value).strip():
            return str(value)
    return ""


def without_text(row: Row, *columns: str) -> DroppedRow:
    """Drop a row that has no text in `columns`. Data is lost if it lacks these columns, and has words in another."""
    lacks_columns = all(cell(row, column) is None for column in columns)
    has_words = any(isinstance(value, str) and " " in value.strip() for value in row.values.values())
    return DroppedRow("no text", "unusable" if lacks_columns and has_words else "blank")


def valid_unicode(text: str) -> str:
    """Return `text`, or raise ValueError if it has an unpaired surrogate, which JSON allows but tokenizers reject."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"the text contains the incomplete character {text[error.start]!a}") from None
    return text


def tokenize_truncated(tokenizer: Any, seq_len: int, **texts: list[str]) -> list[EncodedRow]:
    """Tokenize with special tokens, which truncation preserves. `texts` are keyword arguments of the tokenizer."""
    encoded = tokenizer(**texts, return_attention_mask=False, verbose=False)
    too_long = [len(ids) > seq_len for ids in encoded["input_ids"]]
    if any(too_long):
        encoded = tokenizer(**texts, return_attention_mask=False, truncation=True, max_length=seq_len)
        if tokenizer.is_fast:  # The backend remembers the limit, and export would save it.
            tokenizer.backend_tokenizer.no_truncation()
    return [EncodedRow({key: values[row] for key, values in encoded.items()}, cut) for row, cut in enumerate(too_long)]


def tokenize_prefixes(tokenizer: Any, texts: list[str], seq_len: int) -> list[Any]:
    """Return a fast tokenizer's encodings without special tokens. Only a prefix of a long text is tokenized.

    That prefix has at least twice `seq_len` tokens, so that the cut does not affect those that are kept.
    """
    backend = tokenizer.backend_tokenizer
    backend.no_truncation()  # tokenizer.json may set both.
    backend.no_padding()
    chars = 4 * CHARS_PER_TOKEN * max(seq_len, 256)
    encodings = backend.encode_batch([text[:chars] for text in texts], add_special_tokens=False)
    for index, text in enumerate(texts):
        length = chars
        while length < len(text) and len(encodings[index]) < 2 * max(seq_len, 256):
            length *= 2
            encodings[index] = backend.encode(text[:length], add_special_tokens=False)
    return encodings


def _batched(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Yield lists of `BATCH_ROWS` rows. A list ends early at `BATCH_CHARS`, which bounds the tokenizer's memory."""
    batch: list[Row] = []
    total = 0
    for row in rows:
        batch.append(row)
        total += text_size(row.values)
        if len(batch) == BATCH_ROWS or total >= BATCH_CHARS:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


@dataclass(frozen=True)
class _FailedRow:
    """A row that an encoder refused. `advice` is empty unless the encoder gave its own."""

    path: Path
    location: str
    cause: str
    advice: str


def _encode_rows(
    read: Callable[[DataFile, Callable[[str], None]], Iterator[Row]],
    tables: Sequence[DataFile],
    limit: int | None,
    encode: Encode,
    field: str,
) -> Iterator[EncodedRow | DroppedRow | str]:
    warnings: list[str] = []
    total = limit or _count_lines(tables)
    of_total = f" of {total:,}" if total else ""
    batches = _batched(islice((row for table in tables for row in read(table, warnings.append)), limit))
    with contextlib.closing(map_in_order(partial(_encode_batch, encode), batches)) as results:
        for result in with_progress(chain.from_iterable(results), lambda done: f"{done:,}{of_total} rows"):
            if isinstance(result, _FailedRow):
                table = next(each for each in tables if each.path == result.path)
                raise _row_error(result, list(islice(read(table, warnings.append), HEAD_ROWS)), encode, field)
            yield result
    yield from warnings


def _encode_batch(encode: Encode, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow | _FailedRow]:
    try:
        results = encode(rows)
    except ValueError as error:
        if len(rows) > 1:  # Repeat one row at a time to find the line.
            return [result for row in rows for result in _encode_batch(encode, [row])]
        advice = error.next_step if isinstance(error, RowError) else ""
        return [_FailedRow(rows[0].path, rows[0].location, str(error).rstrip("."), advice)]
    return [replace(result, location=row.location) for row, result in zip(rows, results, strict=True)]


def _row_error(failed: _FailedRow, head: Sequence[Row], encode: Encode, field: str) -> DataError:
    """Build the error for an unusable row. It names the whole file if all rows in `head` fail in the same way."""
    formats = "docs/guides/data.md and docs/reference/data.md show the accepted formats."
    if not fail_alike(head, lambda row: encode([row])):
        next_step = failed.advice or f"Correct or remove this row. {formats}"
        return DataError(
            f"A row cannot be used: {failed.cause}.", field=field, found=failed.location, next_step=next_step
        )
    rows = f"{'all' if len(head) < HEAD_ROWS else 'the first'} {len(head)} rows"
    return DataError(
        f"The file {failed.path.name} cannot be used, because {rows} have the same problem: {failed.cause}.",
        field=field,
        found=f"{failed.location}, with the columns {name_list(list(head[0].values))}",
        next_step=failed.advice.replace("this row", "the file")
        or f"Convert the file, or select its text with data.text_column and data.target_column. {formats}",
    )


def _count_lines(tables: Sequence[DataFile]) -> int | None:
    """Count the rows of uncompressed JSONL files. Other formats would have to be parsed twice."""
    if any(table.path.suffix != ".jsonl" for table in tables):
        return None
    total = 0
    for table in tables:
        with open(table.path, "rb") as file:
            while block := file.read(1 << 20):
                total += block.count(b"\n")
    return total


def _describe_notes(notes: Mapping[str, tuple[int, str]]) -> list[str]:
    return [
        f"{note} This affects {_format_row_count(count)} (first: {first})." for note, (count, first) in notes.items()
    ]


def _describe_dropped(stats: CacheStats) -> list[str]:
    return [
        f"{_format_row_count(count)} with {reason} (first: {first})" for reason, (count, first) in stats.dropped.items()
    ]


def _format_row_count(count: int) -> str:
    return "1 row" if count == 1 else f"{count} rows"


def map_in_order[T, R](function: Callable[[T], R], items: Iterable[T]) -> Generator[R]:
    """Yield `function(item)` for each item. Items and results must be picklable; the function need not be."""
    remaining, due_s = iter(items), time.monotonic() + MAX_SERIAL_S
    workers = 1 if multiprocessing.current_process().daemon else min(usable_cores(), MAX_WORKERS)
    for item in remaining:
        if workers > 1 and time.monotonic() >= due_s:
            yield from _map_in_workers(function, chain([item], remaining), workers)
            return
        yield function(item)


def _map_in_workers[T, R](function: Callable[[T], R], items: Iterable[T], workers: int) -> Iterator[R]:
    pool = ProcessPoolExecutor(workers, multiprocessing.get_context("fork"), _start_worker, (function,))
    pending: deque[Future[R]] = deque()
    try:
        with warnings.catch_warnings():  # The workers use none of this process's threads.
            warnings.filterwarnings("ignore", ".*multi-threaded.*fork", DeprecationWarning)
            pool.submit(int).result()
        for item in items:
            pending.append(pool.submit(_call_in_worker, item))
            if len(pending) > 3 * workers:
                yield pending.popleft().result()
        yield from (future.result() for future in pending)
    except BrokenProcessPool as error:
        raise DataError(
            "A process that tokenizes the data was killed.",
            field="data.path",
            found=f"{workers} worker processes",
            next_step="Free some memory, or use fewer cores, for example with `taskset -c 0-3 trainingkit ...`.",
        ) from error
    finally:
        pool.shutdown(cancel_futures=True)


def _start_worker(function: Callable[[Any], Any]) -> None:
    _worker_function.append(function)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    """Exit when the parent dies, because an orphan would hold the lock of the cache entry forever."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _call_in_worker(item: Any) -> Any:
    return _worker_function[-1](item)
