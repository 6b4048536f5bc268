"""Write and read the small JSON files in which launchers and workers keep their records."""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import parse_body
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import open_atomic


def write_report(path: Path, report: Any) -> None:
    """Replace a file with a dataclass or a string. Training must neither wait for the disk nor fail with it."""
    with contextlib.suppress(OSError), open_atomic(path, durable=False) as file:
        file.write(json.dumps(report, default=asdict).encode())


def read_report[T](kind: type[T], path: Path) -> T | None:
    """Return what `write_report` has written, or None."""
    with contextlib.suppress(OSError, ValueError, RecursionError, ClusterError):
        return parse_body(kind, json.loads(path.read_bytes()))
    return None
