"""Identify the package's source. The digest chooses CI's sample, and names the record of the cases that have passed.

`python tests/source_digest.py` prints it.
"""

import functools
import hashlib
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "src" / "trainingkit"


@functools.cache
def source_digest(folder: Path = PACKAGE) -> str:
    """Return a digest of the names and contents of a folder's files, without bytecode and compiled kernels."""
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*")):
        if path.is_file() and "__pycache__" not in path.parts:
            digest.update(bytes(path.relative_to(folder)))
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


if __name__ == "__main__":
    print(source_digest())
