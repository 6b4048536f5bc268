"""Decode text files in common encodings: UTF-8 with or without a BOM, UTF-16, UTF-32 and Windows-1252.

This module also detects git-lfs pointers, the placeholders that a clone without git-lfs has instead of large files.
"""

from __future__ import annotations

import codecs
import re
from pathlib import Path

from trainingkit.core.errors import ConfigError

SAMPLE_BYTES = 1 << 16
"""Bytes from which an encoding is detected."""

LFS_PREFIX = b"version https://git-lfs.github.com/spec/"
LFS_REMEDY = "Run in that folder: git lfs install && git lfs pull"

_BOMS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_LATIN = re.compile(rb"[A-Za-z]")
_HIGH = re.compile(rb"[\x80-\xff]")
_NOT_WESTERN = re.compile(
    rb"[\x00-\x08\x0e-\x1f\x81\x8d\x8f\x90\x9d]"  # undefined in Windows-1252
    rb"|[\x80-\xff]{4}|[\xc0-\xff]{3}"  # words of other alphabets
    rb"|[A-Za-z][\x9a\x9c\x9e\x9f\xa3\xa5\xaa\xaf\xb3\xb9\xba\xbc\xbe\xbf][a-z]"  # Polish, Czech, Romanian, ...
)
_HUNGARIAN = re.compile(rb"[\xf5\xfb][^e]")
_INVALID_BYTE = re.compile("[\udc80-\udcff]")
_VALID_NON_ASCII = re.compile("[^\x00-\x7f\udc80-\udcff]")
_UMLAUTS = re.compile(rb"[\xf6\xfc]")


def detect_encoding(head: bytes) -> str | None:
    """Return the Python codec name for a file that starts with `head`, or None if it is uncertain.

    Args:
        head: Up to `SAMPLE_BYTES` bytes, which may end in the middle of a character.
    """
    for bom, name in _BOMS:
        if head.startswith(bom):
            return name
    if b"\0" in head:
        return _utf16_without_bom(head)
    if _is_decodable(head, "utf-8"):
        return "utf-8"
    return "cp1252" if _is_western(head) else None


def is_mostly_utf8(head: bytes) -> bool:
    """Return whether valid multi-byte UTF-8 characters outnumber the invalid bytes."""
    text = head.decode("utf-8", "surrogateescape")
    return len(_VALID_NON_ASCII.findall(text)) > len(_INVALID_BYTE.findall(text))


def likely_encoding(head: bytes) -> str | None:
    """Guess the encoding statistically, for use in messages only. Return None for binary data."""
    from charset_normalizer import from_bytes

    # The detector rules out a multi-byte encoding if the sample ends inside a character.
    ends = range(SAMPLE_BYTES - 3, SAMPLE_BYTES + 1) if len(head) >= SAMPLE_BYTES else [len(head)]
    best = min((match for end in ends if (match := from_bytes(head[:end]).best()) is not None), default=None)
    return None if best is None else best.encoding.replace("_", "-")


def read_text(path: Path, *, field: str, max_bytes: int = 256 * 10**6) -> str:
    """Read a small text file, such as a recipe, in its detected encoding.

    Raises:
        OSError: If the file cannot be read.
        ConfigError: If it exceeds `max_bytes`, or its encoding cannot be detected reliably.
    """
    with open(path, "rb") as handle:
        data = handle.read(SAMPLE_BYTES)
        encoding = detect_encoding(data)
        data += handle.read(max_bytes) if encoding is not None else b""  # do not load a large binary file
    if len(data) > max_bytes:
        raise ConfigError(
            "This file is too large.",
            field=field,
            found=str(path),
            expected=f"at most {max_bytes // 10**6} MB",
            next_step="Check that this is the right file.",
        )
    if encoding == "utf-8" and data[:SAMPLE_BYTES].isascii():  # the first accent may come later
        encoding = detect_encoding(data)
    try:
        if encoding is not None:
            return data.decode(encoding)
    except UnicodeDecodeError:
        pass  # invalid bytes after the sample; reported below
    likely = likely_encoding(data)
    convert = f"iconv -f {likely} -t utf-8 {path.name} > new-{path.name}" if likely else "save it again as UTF-8 text"
    raise ConfigError(
        "This file is not UTF-8 text." if likely else "This file is not text.",
        field=field,
        found=f"{path}{f', probably in {likely}' if likely else ''}",
        expected="text in UTF-8",
        next_step=f"Save it as UTF-8 in your editor, or: {convert}" if likely else "Choose a text file.",
    )


def _is_decodable(head: bytes, encoding: str) -> bool:
    try:
        codecs.getincrementaldecoder(encoding)().decode(head, final=False)
    except UnicodeDecodeError:
        return False
    return True


def _utf16_without_bom(head: bytes) -> str | None:
    """Detect mostly Latin UTF-16 text by the zero in every second byte."""
    even, odd = head[::2].count(0), head[1::2].count(0)
    half = len(head) // 2
    name = "utf-16-le" if odd > 0.7 * half and not even else "utf-16-be" if even > 0.7 * half and not odd else None
    return name if name and _is_decodable(head, name) else None


def _is_western(head: bytes) -> bool:
    """Return whether the non-ASCII bytes look like Western European accents in Windows-1252."""
    if _NOT_WESTERN.search(head) or (_HUNGARIAN.search(head) and _UMLAUTS.search(head)):
        return False
    return 0 < len(_HIGH.findall(head)) < 0.5 * len(_LATIN.findall(head))


def is_lfs_pointer(head: bytes) -> bool:
    """Return whether a file that starts with `head` is a git-lfs pointer."""
    return head.startswith(LFS_PREFIX)


def is_lfs_pointer_file(path: Path) -> bool:
    """Return whether a file is a git-lfs pointer, or False if it cannot be read."""
    try:
        with open(path, "rb") as handle:
            return is_lfs_pointer(handle.read(len(LFS_PREFIX)))
    except OSError:
        return False
