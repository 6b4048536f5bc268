"""Prepare the files of a text corpus as UTF-8 files that can be memory-mapped.

Plain UTF-8 files are used in place. Compressed files, other encodings and tables are converted once into the user's
cache folder, with a NUL between the rows of a table. A file that cannot be read as text is an error, unless the
user has asked to skip such files.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder, open_atomic
from trainingkit.core.status import with_progress
from trainingkit.core.textfile import LFS_REMEDY, codec_for, is_lfs_pointer
from trainingkit.core.units import format_bytes
from trainingkit.data.dataset_files import is_metadata
from trainingkit.data.files import (
    BLOCK_BYTES,
    READ_ERRORS,
    SKIP_ADVICE,
    DataFile,
    compression_format,
    files_cache_key,
    open_decompressed,
    total_bytes,
)
from trainingkit.data.losses import MAX_LOST_SHARE
from trainingkit.data.read_files import note_read
from trainingkit.data.rows import TableError, is_table, read_rows, table_format
from trainingkit.data.rows.row import read_blocks
from trainingkit.data.text.tables import NoTextColumn, TableSummary, describe_tables, table_texts

SYSTEM_FILES = {"thumbs.db", "ehthumbs.db", "desktop.ini", "icon\r"}
MAGIC = (b"%PDF", b"PK\x03\x04", b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"SQLite", b"7z\xbc\xaf", b"Rar!", b"{\\rtf")
"""The first bytes of common file formats that are not plain text."""
ARCHIVE_SUFFIXES = {".zip", ".tar", ".tgz", ".7z", ".rar"}
TOKEN_SUFFIXES = {".bin", ".npy", ".idx"}
MIN_RECORDED_BYTES = 1 << 24
"""The cache records that this much text or more is valid UTF-8, so that it is read only once for that."""
CACHE_VERSION = 5
"""Part of every cache key. Increase it whenever a file would be converted differently."""
WRITE_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM}
"""Errors that are attributed to the cache folder. Any other error is the source file's."""
_JSON_ROWS = re.compile(r"\s*\[\s*\{|\s*\{.*\}\s*\{")
_JSON_LINES = re.compile(rb'(?:\xef\xbb\xbf)?\{"[^\n]*\}\r?\n\{"')


@dataclass(frozen=True)
class SkippedFile:
    """A file that is not part of the corpus.

    Attributes:
        may_hold_text: Whether skipping it may lose data.
        error: The reader's own explanation, if it has one.
    """

    file: DataFile
    reason: str
    may_hold_text: bool = True
    error: TableError | None = None


@dataclass(frozen=True)
class TextOptions:
    """How files are read as text.

    Attributes:
        column: The text column of tables, or None to detect it.
        encoding: The encoding of the files that have no byte-order mark.
        skip_unusable: Whether to skip the files that cannot be read as text.
        column_field: The setting that gave `column`, for messages.
        cache: The folder for converted text, instead of the user's cache.
        may_be_empty: Whether the files are only a part of a corpus, which need not hold any text.
    """

    column: str | None = None
    encoding: str = "utf-8"
    skip_unusable: bool = False
    column_field: str = "data.text_column"
    cache: Path | None = None
    may_be_empty: bool = False


def convert_files(
    files: Sequence[DataFile], path: str, options: TextOptions, *, field: str
) -> tuple[list[DataFile], tuple[str, ...], tuple[str, ...]]:
    """Convert files of the corpus at `path`, and return the UTF-8 files, notes on what was read, and warnings.

    Args:
        field: The setting that gave `path`, for messages.

    Raises:
        DataError: If a file cannot be read as text and may not be skipped, or if no text remains.
    """
    record = _cache_path(files, f"valid {options.encoding}", options).with_suffix(".valid")
    converter = _Converter(options, source_tree=is_mostly_plain(files), is_validated=os.access(record, os.F_OK))
    shown = with_progress(files, lambda done: f"{done:,} of {len(files):,} files", label="Reading")
    results = [converter.convert(file) for file in shown]
    converted = [each for each in results if isinstance(each, DataFile) and each.n_bytes]
    skipped = [each for each in results if isinstance(each, SkippedFile)]
    unread = [each for each in skipped if each.may_hold_text]
    if not (converted or options.may_be_empty) or (unread and not options.skip_unusable):
        raise _unreadable_error(path, unread or skipped, field, can_skip=bool(converted) or options.may_be_empty)
    if not options.skip_unusable:
        _require_text_in_rows(converter.summaries, options.column_field)
    if not unread and total_bytes(files) >= MIN_RECORDED_BYTES:
        with contextlib.suppress(DataError):  # Plain files need no writable cache.
            _write_cache(record, [])
    converted_names = {file.name for file in converted}
    note_read(file.path for file in files if file.name in converted_names)
    table_notes, warnings = describe_tables(converter.summaries)
    if converter.plain_json:
        warnings.append(f"JSON files that hold no rows were read as plain text: {_list_names(converter.plain_json)}")
    if converter.misnamed_tables:
        names = _list_names(converter.misnamed_tables)
        warnings.append(f"JSON lines were read as plain text; to read their rows, rename them to .jsonl: {names}")
    return converted, tuple(table_notes), (*_describe_skipped(skipped), *warnings)


class _Converter:
    """Converts files to UTF-8 text and records how the tables among them were read.

    Args:
        source_tree: Whether most files are plain text, among which a .json file need not be a table.
        is_validated: Whether the plain files are known to be valid UTF-8.
    """

    def __init__(self, options: TextOptions, *, source_tree: bool, is_validated: bool) -> None:
        self._options = options
        self._source_tree = source_tree
        self._is_validated = is_validated
        self.summaries: list[TableSummary] = []
        self.plain_json: list[str] = []
        self.misnamed_tables: list[str] = []

    def convert(self, file: DataFile) -> DataFile | SkippedFile:
        """Return the file itself, its cached text, or the reason for skipping it."""
        if file.path.name.lower() in SYSTEM_FILES:
            return SkippedFile(file, "operating system files", may_hold_text=False)
        try:
            return self._convert(file)
        except NoTextColumn as error:
            has_rows = next(read_rows(file.path, encoding=self._options.encoding), None) is not None
            return SkippedFile(file, "tables without text", has_rows and not is_metadata(file), error)
        except TableError as error:
            return SkippedFile(file, "not readable as text", error=error)
        except READ_ERRORS as error:
            return SkippedFile(file, f"damaged or unreadable; {type(error).__name__}: {error}")

    def _convert(self, file: DataFile) -> DataFile | SkippedFile:
        with open_decompressed(file.path) as stream:
            head = stream.read(BLOCK_BYTES)
        if is_lfs_pointer(head):
            return SkippedFile(file, f"git-lfs pointers; {LFS_REMEDY}")
        if self._source_tree and _is_json_source(file.path, head, self._options.encoding):
            self.plain_json.append(file.name)
        elif is_table(file.path):
            return self._convert_table(file)
        elif file.path.suffix.lower() == ".txt" and _JSON_LINES.match(head):
            self.misnamed_tables.append(file.name)
        return self._convert_text(file, head)

    def _convert_table(self, file: DataFile) -> DataFile:
        options = self._options
        target = _cache_path([file], f"{options.column_field} {options.column!r} {options.encoding}", options)
        summary = _cached_summary(target)
        if summary is None:
            summary = TableSummary()
            texts = table_texts(
                file.path, options.column, summary, column_field=options.column_field, encoding=options.encoding
            )
            _write_cache(target, _join_with_nul(texts))
            _write_cache(target.with_suffix(".json"), [json.dumps(asdict(summary))])
        self.summaries.append(summary)
        return DataFile(file.name, target, target.stat().st_size, rows=True)

    def _convert_text(self, file: DataFile, head: bytes) -> DataFile | SkippedFile:
        codec = codec_for(head, self._options.encoding)
        suffixes = {suffix.lower() for suffix in file.path.suffixes}
        is_binary = head.startswith(MAGIC) or "\0" in head.decode(codec, "ignore")
        if is_binary and suffixes & ARCHIVE_SUFFIXES:
            return SkippedFile(file, "archives; unpack them first")
        if is_binary and suffixes & TOKEN_SUFFIXES:
            return SkippedFile(file, "probably token shards; `pretrain` reads .bin files if --tokenizer names theirs")
        if is_binary and ".txt" not in suffixes:  # For a .txt file, the decoder's error has better advice.
            return SkippedFile(file, "no text")
        blocks = read_blocks(file.path, codec)
        with open(file.path, "rb") as handle:
            is_compressed = compression_format(handle.read(8)) is not None
        if codec == "utf-8" and not is_compressed:
            if not self._is_validated:
                deque(blocks, maxlen=0)
            return file
        target = _cache_path([file], codec, self._options)
        if not target.is_file():
            _write_cache(target, blocks)
        return DataFile(file.name, target, target.stat().st_size)


def _require_text_in_rows(summaries: Sequence[TableSummary], column_field: str) -> None:
    """Raise DataError if too many rows were dropped although they hold text."""
    unread = sum(summary.unread for summary in summaries)
    rows = sum(summary.rows for summary in summaries)
    if unread > MAX_LOST_SHARE * rows:
        table = next(summary for summary in summaries if summary.unread)
        raise DataError(
            f"{unread:,} of {rows:,} rows hold text, but not as a string in the column that is read.",
            field=column_field,
            found=f"{table.layout}; the first row without it is {table.first_dropped}",
            expected=f"at most {MAX_LOST_SHARE:.0%} of the rows skipped",
            next_step=f"Give all rows the same column. {SKIP_ADVICE}",
        )


def _join_with_nul(texts: Iterable[str]) -> Iterator[str]:
    return (("\0" if i else "") + text.replace("\0", " ") for i, text in enumerate(texts))


def is_mostly_plain(files: Sequence[DataFile]) -> bool:
    """Return whether plain files exceed table files in number or total size, ignoring READMEs and licenses."""
    tables = [file.n_bytes for file in files if is_table(file.path)]
    content = (file for file in files if not file.name.lower().startswith(("readme", "licen")))
    plain = [file.n_bytes for file in content if not is_table(file.path)]
    return len(plain) > len(tables) or sum(plain) > sum(tables)


def _is_json_source(path: Path, head: bytes, encoding: str) -> bool:
    """Return whether to read a .json file in a source tree as plain text, such as a commented `tsconfig.json`."""
    if table_format(path) != "JSON":
        return False
    if _JSON_ROWS.match(head.decode(codec_for(head, encoding), "replace")):
        return False
    try:
        document = json.loads("".join(read_blocks(path, encoding)))
    except (RecursionError, ValueError) as error:
        return isinstance(error, ValueError)
    if isinstance(document, dict):
        lists = [value for value in document.values() if isinstance(value, list)]
        document = lists[0] if len(lists) == 1 else []
    return not isinstance(document, list) or not all(isinstance(item, dict) for item in document[:100])


def _cache_path(files: Sequence[DataFile], conversion: str, options: TextOptions) -> Path:
    key = f"{CACHE_VERSION}\n{conversion}\n{files_cache_key(files)}".encode("utf-8", "surrogateescape")
    return (options.cache or cache_folder("text")) / f"{hashlib.sha256(key).hexdigest()[:32]}.txt"


def _cached_summary(text: Path) -> TableSummary | None:
    try:
        return TableSummary(**json.loads(text.with_suffix(".json").read_bytes())) if text.is_file() else None
    except OSError, ValueError, TypeError:
        return None


def _write_cache(target: Path, parts: Iterable[str]) -> None:
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with open_atomic(target, durable=False) as out:
            encoded = (part.encode("utf-8", "replace") for part in parts)
            out.writelines(with_progress(encoded, lambda _: format_bytes(out.tell()), label="Extracting text"))
    except OSError as error:
        if error.errno in WRITE_ERRORS:
            raise DataError(
                f"The converted text cannot be cached: {error.strerror}.",
                field="data.path",
                found=str(target.parent),
                expected="a writable cache folder with enough free space",
                next_step="Free some space there, or set XDG_CACHE_HOME to another folder.",
            ) from error
        raise


def _describe_skipped(skipped: Sequence[SkippedFile]) -> list[str]:
    by_reason: dict[str, list[str]] = {}
    for each in sorted(skipped, key=lambda each: not each.may_hold_text):
        folder = each.file.name.removesuffix(each.file.path.name)
        detail = folder + each.error.problem.rstrip(".") if each.error else each.file.name
        by_reason.setdefault(each.reason, []).append(detail)
    return [f"Skipped {len(names)} file(s) ({reason}): {_list_names(names)}" for reason, names in by_reason.items()]


def _list_names(names: Sequence[str]) -> str:
    return "; ".join(names[:5]) + "; ..." * (len(names) > 5)


def _unreadable_error(path: str, skipped: Sequence[SkippedFile], field: str, *, can_skip: bool) -> DataError:
    """Build the error for files that cannot be read. The largest one explains the cause, if its reader has one."""
    advice = f" {SKIP_ADVICE}" if can_skip else ""
    error = max(skipped, key=lambda each: each.file.n_bytes).error if skipped else None
    if error is not None:
        problem = error.problem + (f" In all, {len(skipped)} files cannot be read." if len(skipped) > 1 else "")
        details = {"found": error.found, "expected": error.expected, "next_step": f"{error.next_step}{advice}"}
        return type(error)(problem, field=error.field or field, **details)
    found = "; ".join(each.removeprefix("Skipped ") for each in _describe_skipped(skipped)) or "files without text"
    return DataError(
        "Some of the data cannot be read as text." if can_skip else "The data cannot be read as text.",
        field=field,
        found=f"{path}: {found}",
        expected="text, either plain or in .gz, .jsonl, .csv or .parquet files",
        next_step=f"Convert these files, or choose others.{advice}",
    )
