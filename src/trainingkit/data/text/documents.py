"""Split text files into documents, and tokenize them in pieces of bounded size.

`tokenize_spans` feeds both the token folders of `trainingkit data build` and the sample cache of a task. Pieces end at
a line break, so no token spans two of them. If a tokenizer merges across line breaks, the ids near a boundary (about
one per 256 KiB) can differ from those of tokenizing the whole file.
"""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from trainingkit.core.errors import DataError
from trainingkit.data.files import DataFile, total_bytes
from trainingkit.data.splits import MIN_FILES_TO_SPLIT, split_by_name

BLOCK_BYTES = 1 << 18
MAX_PIECE_CHARS = 1 << 18
PIECES_PER_BATCH = 8
"""The tokenizer works on the pieces of a batch in parallel."""

Tokenize = Callable[[list[str]], Iterable[list[int]]]
"""Returns the token ids of each text, without special tokens."""


@dataclass(frozen=True)
class Span:
    """The byte range `[start, stop)` of a file."""

    file: DataFile
    start: int
    stop: int


@dataclass(frozen=True)
class Piece:
    """Part of a document.

    Args:
        text: The decoded text.
        n_bytes: Its size in the file. This can be off by a character that straddles two blocks.
        last: Whether this piece ends a document.
    """

    text: str
    n_bytes: int
    last: bool


def whole_files(files: Sequence[DataFile]) -> list[Span]:
    """Return one span for each file."""
    return [Span(file, 0, file.n_bytes) for file in files]


def split_documents(files: Sequence[DataFile], share: float) -> tuple[list[Span], list[Span]]:
    """Split into training and validation spans: by file with 20 or more files, else at a line near the end."""
    if len(files) >= MIN_FILES_TO_SPLIT:
        return split_by_name(whole_files(files), [file.name for file in files], share)
    return split_tail(files, share)


def split_tail(files: Sequence[DataFile], share: float, reach: int = BLOCK_BYTES) -> tuple[list[Span], list[Span]]:
    """Hold out the last `share` of the text for validation, cutting at the next line or row within `reach` bytes."""
    border = total_bytes(files) - round(total_bytes(files) * share)
    train: list[Span] = []
    validation: list[Span] = []
    begin = 0
    for file in files:
        cut = min(max(border - begin, 0), file.n_bytes)
        cut = next_line_start(file, cut, reach) if 0 < cut < file.n_bytes else cut
        at_nul = file.rows and 0 < cut < file.n_bytes and is_row_end(file, cut)  # this NUL belongs to neither split
        train += [Span(file, 0, cut - at_nul)] if cut else []
        validation += [Span(file, cut, file.n_bytes)] if cut < file.n_bytes else []
        begin += file.n_bytes
    return train, validation


def span_bytes(spans: Iterable[Span]) -> int:
    """Return the combined size of the spans."""
    return sum(span.stop - span.start for span in spans)


def tokenize_spans(
    spans: Iterable[Span], tokenize: Tokenize, separator: list[int]
) -> Iterator[list[tuple[Piece, list[int]]]]:
    """Yield batches of pieces with their token ids. The ids in `separator` follow each document."""
    pieces = read_pieces(spans)
    while batch := list(islice(pieces, PIECES_PER_BATCH)):
        pairs = zip(batch, tokenize([piece.text for piece in batch]), strict=True)
        yield [(piece, ids + separator if piece.last else ids) for piece, ids in pairs]


def read_pieces(spans: Iterable[Span]) -> Iterator[Piece]:
    """Yield all documents in pieces that end at a line break, or after 256 Ki characters without one.

    Raises:
        DataError: If a file cannot be read or has been truncated.
    """
    for span in spans:
        for piece in _span_pieces(span):
            yield from _split_rows(piece) if span.file.rows else (piece,)


def _split_rows(piece: Piece) -> Iterator[Piece]:
    """Split a piece at the NUL separators between table rows."""
    *ended, rest = piece.text.split("\0")
    n_bytes = piece.n_bytes
    for text in ended:
        yield Piece(text, n_bytes, last=True)
        n_bytes = 0
    yield Piece(rest, n_bytes, last=piece.last)


def _span_pieces(span: Span) -> Iterator[Piece]:
    carry = ""
    bytes_read = 0
    for decoded, n_bytes in _decode_blocks(span):
        carry += decoded
        bytes_read += n_bytes
        cut = carry.rfind("\n") + 1 or (len(carry) if len(carry) >= MAX_PIECE_CHARS else 0)
        if cut:
            yield Piece(carry[:cut], bytes_read, last=False)
            carry = carry[cut:]
            bytes_read = 0
    yield Piece(carry, bytes_read, last=True)


def _decode_blocks(span: Span) -> Iterator[tuple[str, int]]:
    """Yield each block's text and byte count."""
    # The files are valid UTF-8, but a span that is sampled for a tokenizer may start or end within a character.
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
    remaining = span.stop - span.start
    try:
        with open(span.file.path, "rb") as handle:
            handle.seek(span.start)
            while remaining:
                block = handle.read(min(BLOCK_BYTES, remaining))
                if not block:
                    raise OSError(0, f"it ends {remaining} bytes early")
                remaining -= len(block)
                yield decoder.decode(block, final=not remaining), len(block)
    except OSError as error:
        raise DataError(
            f"A text file cannot be read: {error.strerror}.",
            field="INPUT",
            found=str(span.file.path),
            expected=f"a readable file of {span.file.n_bytes} bytes",
            next_step="Check the file, remove any half-built folder, and repeat the command.",
        ) from error


def is_row_end(file: DataFile, offset: int) -> bool:
    """Return whether the byte before `offset` is the NUL between two rows."""
    with open(file.path, "rb") as handle:
        handle.seek(offset - 1)
        return handle.read(1) == b"\0"


def next_line_start(file: DataFile, offset: int, reach: int = BLOCK_BYTES) -> int:
    """Return the next line start from `offset`, or the next character boundary if no line ends nearby."""
    with open(file.path, "rb") as handle:
        handle.seek(offset)
        block = handle.read(reach)
    line_end = block.find(b"\0" if file.rows else b"\n") + 1
    if 0 < line_end < file.n_bytes - offset:
        return offset + line_end
    at_end = len(block) if len(block) < 4 else 0
    return offset + next((index for index, byte in enumerate(block[:4]) if byte & 0xC0 != 0x80), at_end)
