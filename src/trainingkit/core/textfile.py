"""Decode text files. A byte-order mark determines the encoding, which is never guessed from the text.

This module also detects git-lfs pointers, the placeholders that a clone without git-lfs has instead of large files.
"""

from __future__ import annotations

import codecs
from pathlib import Path

from trainingkit.core.errors import ConfigError

LFS_PREFIX = b"version https://git-lfs.github.com/spec/"
LFS_REMEDY = "Run in that folder: git lfs install && git lfs pull"

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # It starts with the mark of UTF-16, so it comes first.
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def codec_for(head: bytes, encoding: str = "utf-8") -> str:
    """Return the codec that the byte-order mark at the start of `head` names, or `encoding` if there is none."""
    return next((codec for mark, codec in _BYTE_ORDER_MARKS.items() if head.startswith(mark)), encoding)


def codec_name(encoding: str) -> str:
    """Return Python's name for a text encoding, or raise ValueError if it knows none."""
    try:
        "a".encode(encoding)
    except LookupError:
        raise ValueError("a text encoding such as utf-8, cp1252 or gbk") from None
    return codecs.lookup(encoding).name


def read_text(path: Path, *, field: str, max_bytes: int = 256 * 10**6) -> str:
    """Read a file of settings, such as a recipe. It is UTF-8, or has a byte-order mark.

    Raises:
        OSError: If the file cannot be read.
        ConfigError: If it exceeds `max_bytes`, or is not such text.
    """
    with open(path, "rb") as handle:
        data = handle.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise ConfigError(
            "This file is too large.",
            field=field,
            found=str(path),
            expected=f"at most {max_bytes // 10**6} MB",
            next_step="Check that this is the right file.",
        )
    try:
        return data.decode(codec_for(data))
    except UnicodeDecodeError as error:
        line = 1 + data.count(b"\n", 0, error.start)
        raise ConfigError(
            "This file is not UTF-8 text.",
            field=field,
            found=f"{path}, line {line}",
            expected="text in UTF-8, or with a byte-order mark",
            next_step="Check that this is the right file, and save it as UTF-8 in your editor.",
        ) from None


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
