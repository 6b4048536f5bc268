"""The standard library's source as one text file, for benchmarks of commands that take `--data`."""

from __future__ import annotations

from pathlib import Path

from trainingkit.data.sources.stdlib import StdlibData


def write_stdlib_text(path: Path) -> Path:
    """Write the standard library's source to one file. Validation files come last, because the tail is held out."""
    train, validation, _ = StdlibData().documents()
    path.write_bytes(b"".join(span.file.path.read_bytes() for span in (*train, *validation)))
    return path
