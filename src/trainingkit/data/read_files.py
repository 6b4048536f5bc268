"""Record which files a dataset is read from, so that `--share-data` sends no others.

Which files of a folder are read depends on the source, the model and the task. Each reader therefore reports the files
that it has chosen. A file that no reader reports stays on its machine.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path

from trainingkit.core.files import resolve_all

_READ: ContextVar[set[Path] | None] = ContextVar("read_files", default=None)


@contextlib.contextmanager
def recording_reads() -> Iterator[set[Path]]:
    """Yield a set that receives the resolved paths of the data files that are opened inside the context."""
    paths: set[Path] = set()
    token = _READ.set(paths)
    try:
        yield paths
    finally:
        _READ.reset(token)


def note_read(paths: Iterable[Path]) -> None:
    """Report files that belong to the training or validation data."""
    recorded = _READ.get()
    if recorded is not None:
        recorded.update(resolve_all(paths))
