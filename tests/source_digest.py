"""Identify the source of the package and the lab. The digest names the record of the cases that have passed.

`python tests/source_digest.py` prints it.
"""

import functools
import hashlib
from pathlib import Path

ROOT = Path(__file__).parents[1]


@functools.cache
def source_digest(root: Path = ROOT) -> str:
    """Return a digest of the names and contents of a clone's source files, without bytecode and compiled kernels."""
    digest = hashlib.sha256()
    for path in sorted([*(root / "src").rglob("*"), *(root / "lab/src").rglob("*")]):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(bytes(path.relative_to(root)))
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


if __name__ == "__main__":
    print(source_digest())
