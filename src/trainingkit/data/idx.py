"""Read IDX files, the format of MNIST. Plain files are memory-mapped, and .gz files are decompressed into memory.

A file has a big-endian header (0, 0, type, number of dimensions, then each size in 32 bits) followed by the values in C
order. Image datasets use type 8, unsigned bytes (Y. LeCun, C. Cortes, C. Burges, "The MNIST database", format notes).
"""

from __future__ import annotations

import gzip
import zlib
from pathlib import Path

import numpy as np

from trainingkit.core.errors import DataError

UNSIGNED_BYTES = 8


def read_idx(path: Path, dimensions: int) -> np.ndarray:
    """Read an IDX file as a read-only uint8 array with the given number of dimensions.

    Raises:
        DataError: If the file is unreadable or not IDX, has another dtype or number of dimensions, or its size does not
            match its header.
    """
    try:
        raw = _content(path)
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise _invalid_idx_error(path, f"{type(error).__name__}: {error}", dimensions) from error
    header = 4 + 4 * dimensions
    if bytes(raw[:4]) != bytes([0, 0, UNSIGNED_BYTES, dimensions]) or len(raw) < header:
        raise _invalid_idx_error(path, f"first bytes {bytes(raw[:4]).hex()}", dimensions)
    shape = tuple(int(size) for size in np.frombuffer(bytes(raw[4:header]), dtype=">u4"))
    expected = header + int(np.prod(shape, dtype=np.int64))
    if len(raw) != expected:
        raise _invalid_idx_error(path, f"{len(raw)} bytes, where its header {shape} means {expected}", dimensions)
    return raw[header:].reshape(shape)


def find_idx(folder: Path, stem: str) -> Path | None:
    """Find the file `stem` in `folder`. Also accepts .gz, a dot before `idx`, and prefixes such as EMNIST's."""
    part, kind = stem.split("-", 1)
    parts = (part, "test") if part == "t10k" else (part,)
    names = [f"{each}-{form}" for each in parts for form in (kind, kind.replace("-idx", ".idx"))]
    for name in names:
        for path in (folder / name, folder / f"{name}.gz"):
            if path.is_file():
                return path
    found = [path for name in names for path in sorted(folder.glob(f"emnist-*-{name}*")) if path.is_file()]
    return found[0] if len({path.name.removesuffix(".gz") for path in found}) == 1 else None


def idx_folder(folder: Path) -> Path | None:
    """Return the folder with the training images: `folder`, or a unique one up to two levels below it."""
    for pattern in ("", "*/", "*/*/"):
        places = [folder] if not pattern else sorted(each for each in folder.glob(pattern) if each.is_dir())
        found = [place for place in places if find_idx(place, "train-images-idx3-ubyte")]
        if found:
            return found[0] if len(found) == 1 else None
    return None


def _content(path: Path) -> np.ndarray:
    with open(path, "rb") as handle:
        packed = handle.read(2) == b"\x1f\x8b"  # browsers may decompress a file but keep its .gz name
    if packed:
        with gzip.open(path, "rb") as handle:
            return np.frombuffer(handle.read(), dtype=np.uint8)
    return np.memmap(path, dtype=np.uint8, mode="r")


def _invalid_idx_error(path: Path, what: str, dimensions: int) -> DataError:
    return DataError(
        "The IDX file is invalid or truncated.",
        field="data.path",
        found=f"{path}: {what}",
        expected=f"an IDX file of unsigned bytes with {dimensions} dimensions, plain or .gz",
        next_step="Fetch the file again.",
    )
