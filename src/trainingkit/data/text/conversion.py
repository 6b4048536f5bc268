"""Prepare the files of a text corpus as UTF-8 files that can be memory-mapped.

Plain UTF-8 files are used in place. Compressed files, other encodings and tables are converted once into the user's
cache folder, with a NUL between the rows of a table. Files that hold no text are skipped with a warning.
"""

from __future__ import annotations

import errno
import hashlib
import io
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from uuid import uuid4

from trainingkit.core.errors import DataError
from trainingkit.core.files import cache_folder
from trainingkit.core.status import with_progress
from trainingkit.core.textfile import (
    LFS_REMEDY,
    SAMPLE_BYTES,
    detect_encoding,
    is_lfs_pointer,
    is_mostly_utf8,
    likely_encoding,
)
from trainingkit.core.units import format_bytes
from trainingkit.data.files import (
    READ_ERRORS,
    DataFile,
    compression_format,
    files_cache_key,
    open_decompressed,
)
from trainingkit.data.rows import TableError, is_table, table_format
from trainingkit.data.text.tables import NoTextColumn, TableSummary, describe_tables, table_texts

SYSTEM_FILES = {"thumbs.db", "ehthumbs.db", "desktop.ini", "icon\r"}
MAGIC = (b"%PDF", b"PK\x03\x04", b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"SQLite", b"7z\xbc\xaf", b"Rar!", b"{\\rtf")
"""The first bytes of common file formats that are not plain text."""
ARCHIVE_SUFFIXES = {".zip", ".tar", ".tgz", ".7z", ".rar"}
BLOCK_CHARS = 1 << 20
CACHE_VERSION = 4
"""Part of every cache key. Increase it whenever a file would be converted differently."""
WRITE_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES, errno.EPERM}
"""Errors that are attributed to the cache folder. Any other error skips the source file."""
_JSON_ROWS = re.compile(r"\s*\[\s*\{|\s*\{.*\}\s*\{")
_JSON_LINES = re.compile(rb'(?:\xef\xbb\xbf)?\{"[^\n]*\}\r?\n\{"')


@dataclass(frozen=True)
class SkippedFile:
    """A file that is not part of the corpus.

    Attributes:
        may_hold_text: Whether skipping it may lose text. It is an error if such files make up most of the corpus.
        error: The table reader's own explanation, if the file is a table.
    """

    file: DataFile
    reason: str
    may_hold_text: bool = False
    error: TableError | None = None


def convert_files(
    files: Sequence[DataFile],
    path: str,
    column: str | None,
    *,
    field: str,
    column_field: str,
) -> tuple[list[DataFile], tuple[str, ...], tuple[str, ...]]:
    """Convert files of the corpus at `path`, and return the UTF-8 files, notes on what was read, and warnings.

    Args:
        column: The text column of tables, or None to detect it.
        field, column_field: The settings that gave `path` and `column`, for messages.

    Raises:
        DataError: If most of them cannot be read as text.
    """
    converter = _Converter(column, column_field, source_tree=_is_mostly_plain(files))
    shown = with_progress(files, lambda done: f"{done:,} of {len(files):,} files", label="Reading")
    results = [converter.convert(file) for file in shown]
    converted = [each for each in results if isinstance(each, DataFile) and each.n_bytes]
    skipped = [each for each in results if isinstance(each, SkippedFile)]
    unread = [each for each in skipped if each.may_hold_text]
    if not converted or sum(each.file.n_bytes for each in unread) > sum(file.n_bytes for file in converted):
        raise _no_text_error(path, unread or skipped, field)
    table_notes, warnings = describe_tables(converter.summaries)
    if converter.plain_json:
        warnings.append(f"JSON files that hold no rows were read as plain text: {_list_names(converter.plain_json)}")
    if converter.misnamed_tables:
        names = _list_names(converter.misnamed_tables)
        warnings.append(f"JSON lines were read as plain text; to read their rows, rename them to .jsonl: {names}")
    return converted, tuple(table_notes), (*_describe_skipped(skipped), *warnings)


class _Converter:
    """Converts files to UTF-8 text and records how the tables among them were read."""

    def __init__(self, column: str | None, column_field: str, *, source_tree: bool) -> None:
        self._column = column
        self._column_field = column_field
        self._source_tree = source_tree
        self.summaries: list[TableSummary] = []
        self.plain_json: list[str] = []
        self.misnamed_tables: list[str] = []

    def convert(self, file: DataFile) -> DataFile | SkippedFile:
        """Return the file itself, its cached text, or the reason for skipping it."""
        if file.path.name.lower() in SYSTEM_FILES:
            return SkippedFile(file, "operating system files")
        try:
            with open_decompressed(file.path) as stream:
                head = stream.read(SAMPLE_BYTES)
            if is_lfs_pointer(head):
                return SkippedFile(file, f"git-lfs pointers; {LFS_REMEDY}", may_hold_text=True)
            table = None
            if self._source_tree and _is_json_source(file.path, head):
                self.plain_json.append(file.name)
            elif is_table(file.path):
                table = self._convert_table(file)
            elif file.path.suffix.lower() == ".txt" and _JSON_LINES.match(head):
                self.misnamed_tables.append(file.name)
            return table or _convert_text(file, head)
        except TableError as error:
            return SkippedFile(file, "not readable as a table of text", not isinstance(error, NoTextColumn), error)
        except READ_ERRORS as error:
            return SkippedFile(file, f"damaged or unreadable; {type(error).__name__}: {error}", may_hold_text=True)

    def _convert_table(self, file: DataFile) -> DataFile:
        target = _cache_path(file, f"{self._column_field} {self._column!r}")
        summary = _cached_summary(target)
        if summary is None:
            summary = TableSummary()
            texts = table_texts(file.path, self._column, summary, column_field=self._column_field)
            _write_cache(target, _join_with_nul(texts))
            _write_cache(target.with_suffix(".json"), [json.dumps(asdict(summary))])
        self.summaries.append(summary)
        return DataFile(file.name, target, target.stat().st_size, rows=True)


def _join_with_nul(texts: Iterable[str]) -> Iterator[str]:
    return (("\0" if i else "") + text.replace("\0", " ") for i, text in enumerate(texts))


def _is_mostly_plain(files: Sequence[DataFile]) -> bool:
    """Return whether plain files exceed table files in number or total size, ignoring READMEs and licenses."""
    tables = [file.n_bytes for file in files if is_table(file.path)]
    content = (file for file in files if not file.name.lower().startswith(("readme", "licen")))
    plain = [file.n_bytes for file in content if not is_table(file.path)]
    return len(plain) > len(tables) or sum(plain) > sum(tables)


def _is_json_source(path: Path, head: bytes) -> bool:
    """Return whether to read a .json file in a source tree as plain text, such as a commented `tsconfig.json`."""
    if table_format(path) != "JSON":
        return False
    encoding = detect_encoding(head) or "utf-8"
    if _JSON_ROWS.match(head.decode(encoding, "replace")):
        return False
    try:
        document = json.loads("".join(_decode_blocks(path, encoding)))
    except (RecursionError, ValueError) as error:
        return isinstance(error, ValueError)
    if isinstance(document, dict):
        lists = [value for value in document.values() if isinstance(value, list)]
        document = lists[0] if len(lists) == 1 else []
    return not isinstance(document, list) or not all(isinstance(item, dict) for item in document[:100])


def _convert_text(file: DataFile, head: bytes) -> DataFile | SkippedFile:
    encoding = None if head.startswith(MAGIC) else _text_encoding(head)
    if encoding is None:
        likely = None if b"\0" in head or head.startswith(MAGIC) else likely_encoding(head)
        reason = f"probably text in {likely}; save it as UTF-8" if likely else "no text"
        if not ARCHIVE_SUFFIXES.isdisjoint(suffix.lower() for suffix in file.path.suffixes):
            reason = "archives; unpack them first"
        elif b"\0" in head and file.path.suffix.lower() == ".txt":
            reason = "no text, or text with NUL bytes, which `tr -d '\\000'` removes"
        return SkippedFile(file, reason, may_hold_text=likely is not None)
    with open(file.path, "rb") as handle:
        if encoding == "utf-8" and compression_format(handle.read(8)) is None:
            return file
    target = _cache_path(file, encoding)
    if not target.is_file():
        _write_cache(target, _decode_blocks(file.path, encoding))
    return DataFile(file.name, target, target.stat().st_size)


def _text_encoding(head: bytes) -> str | None:
    """Detect the encoding of plain text. UTF-8 with a few damaged bytes still counts as UTF-8."""
    encoding = detect_encoding(head)
    if b"\0" in head:
        return encoding if encoding and _is_printable(head.decode(encoding, "ignore")) else None
    return "utf-8" if encoding in ("cp1252", None) and is_mostly_utf8(head) else encoding


def _is_printable(text: str) -> bool:
    """Tell UTF-16 text from an array of 16-bit numbers, which has the same pattern of zero bytes."""
    return sum(char.isprintable() or char.isspace() for char in text) > 0.95 * len(text)


def _decode_blocks(path: Path, encoding: str) -> Iterator[str]:
    with io.TextIOWrapper(open_decompressed(path), encoding=encoding, errors="replace", newline="") as text:
        while block := text.read(BLOCK_CHARS):
            yield block


def _cache_path(file: DataFile, conversion: str) -> Path:
    key = f"{CACHE_VERSION}\n{conversion}\n{files_cache_key([file])}".encode("utf-8", "surrogateescape")
    return cache_folder("text") / f"{hashlib.sha256(key).hexdigest()[:32]}.txt"


def _cached_summary(text: Path) -> TableSummary | None:
    try:
        return TableSummary(**json.loads(text.with_suffix(".json").read_bytes())) if text.is_file() else None
    except (OSError, ValueError, TypeError):
        return None


def _write_cache(target: Path, parts: Iterable[str]) -> None:
    temporary = target.with_name(f".{target.name}.{uuid4().hex}.tmp")  # process ids are not unique on a shared disk
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with open(temporary, "w", encoding="utf-8", errors="replace", newline="") as out:
            out.writelines(with_progress(parts, lambda _: format_bytes(out.tell()), label="Extracting text"))
        temporary.replace(target)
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
    finally:
        temporary.unlink(missing_ok=True)


def _describe_skipped(skipped: Sequence[SkippedFile]) -> list[str]:
    by_reason: dict[str, list[str]] = {}
    for each in sorted(skipped, key=lambda each: not each.may_hold_text):
        folder = each.file.name.removesuffix(each.file.path.name)
        detail = folder + each.error.problem.rstrip(".") if each.error else each.file.name
        by_reason.setdefault(each.reason, []).append(detail)
    return [f"Skipped {len(names)} file(s) ({reason}): {_list_names(names)}" for reason, names in by_reason.items()]


def _list_names(names: Sequence[str]) -> str:
    return "; ".join(names[:5]) + "; ..." * (len(names) > 5)


def _no_text_error(path: str, skipped: Sequence[SkippedFile], field: str) -> DataError:
    error = max(skipped, key=lambda each: each.file.n_bytes).error if skipped else None
    if error is not None:
        details = {"found": error.found, "expected": error.expected, "next_step": error.next_step}
        return type(error)(error.problem, field=error.field or field, **details)
    return DataError(
        "Most of the data cannot be read as text.",
        field=field,
        found=f"{path}: " + ("; ".join(_describe_skipped(skipped)) or "files without text"),
        expected="UTF-8 text, either plain or in .gz, .jsonl, .csv or .parquet files",
        next_step="Convert these files, or choose others.",
    )
