"""Record which files a Trainer has saved in its best checkpoint. The user may add others, which are never sent."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path

from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.json_files import read_report
from trainingkit.launch.sharing.versions import Stamp

_RECORD = "best-files.json"


def stamp_files(folder: Path) -> dict[str, Stamp]:
    """Return the stamps of the files below a folder, by their relative names."""
    return {path.relative_to(folder).as_posix(): Stamp.of(path) for path in folder.rglob("*") if path.is_file()}


def record_best_files(run: RunFolder, step: int, names: Iterable[str]) -> None:
    """Record the files of the best checkpoint, which has just been saved or received."""
    with contextlib.suppress(OSError):  # A full disk must not stop training.
        write_atomic(run.root / _RECORD, json.dumps({str(step): sorted(names)}))


def select_best_files(run: RunFolder, step: int, names: Iterable[str]) -> list[str]:
    """Return those of the names that were recorded. A spare's copy has no record, and holds only such files."""
    recorded = (read_report(dict[str, list[str]], run.root / _RECORD) or {}).get(str(step))
    return [name for name in names if recorded is None or name in recorded]
