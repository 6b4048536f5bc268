"""kind = "stdlib": the source of Python's own standard library, which every machine with Python has."""

from __future__ import annotations

import os
import platform
import sysconfig
from pathlib import Path

import numpy as np
from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile, digest_files
from trainingkit.data.registry import SOURCES, DataSection
from trainingkit.data.splits import split_by_name
from trainingkit.data.text.documents import Span, whole_files
from trainingkit.data.text.streams import FILE_SEPARATOR, ArrayStream, byte_corpus_info, language_corpus

EXCLUDED_FOLDERS = {"site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"}
EXCLUDED_PREFIXES = ("_sysconfigdata", "config-")
EXCLUSION_NOTE = (
    "Tests, installed packages and files made for one machine (_sysconfigdata*, config-*) are left out, "
    "so that installs of one version agree."
)


@SOURCES.register("stdlib")
class StdlibData(DataSection):
    """Bytes of the standard library's *.py files as tokens, split by file, each file followed by a NUL."""

    seq_len: int = Field(default=256, ge=2, description="tokens per sample")
    validation_share: float = Field(
        default=0.05, gt=0, lt=1, description="fraction of the files held out for validation"
    )

    def open(self) -> Corpus:
        """Read all files into memory (about 15 MB).

        Raises:
            DataError: If this Python installation has no source files.
        """
        train, validation, info = self.documents()

        def load(spans: list[Span]) -> ArrayStream:
            content = b"".join(span.file.path.read_bytes() + bytes([FILE_SEPARATOR]) for span in spans)
            return ArrayStream(np.frombuffer(content, dtype=np.uint8))

        return language_corpus(load(train), load(validation), self.seq_len, info)

    def documents(self) -> tuple[list[Span], list[Span], DataInfo]:
        """Return the training and validation files, and their metadata."""
        files = stdlib_files(Path(sysconfig.get_path("stdlib")))
        train, validation = split_by_name(whole_files(files), [file.name for file in files], self.validation_share)
        name = f"Python {platform.python_version()} standard library source"
        return train, validation, byte_corpus_info(name, digest_files(files), "PSF-2.0", (EXCLUSION_NOTE,))


def stdlib_files(root: Path) -> list[DataFile]:
    """Return the machine-independent *.py files below `root`, sorted by name.

    Raises:
        DataError: If there are fewer than two such files.
    """
    files: list[DataFile] = []
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [name for name in subfolders if not _is_excluded(name)]
        for name in names:
            path = Path(folder) / name
            if name.endswith(".py") and not _is_excluded(name) and (size := path.stat().st_size):
                files.append(DataFile(path.relative_to(root).as_posix(), path, size))
    if len(files) < 2:
        raise DataError(
            "This Python has no standard library source on disk.",
            field="data.kind",
            found=f"{len(files)} *.py files below {root}",
            expected="a Python with its library as source files",
            next_step='Use [data] kind = "text" with a path to text of your own.',
        )
    return sorted(files, key=lambda file: file.name)


def _is_excluded(name: str) -> bool:
    return name in EXCLUDED_FOLDERS or name.startswith(EXCLUDED_PREFIXES)
