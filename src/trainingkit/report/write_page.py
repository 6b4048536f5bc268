"""Write a run's HTML report to disk."""

from __future__ import annotations

import shlex
from pathlib import Path

from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.page import render
from trainingkit.report.rundata import read_run


def write(run: RunFolder, output: Path | None = None, *, price_per_hour: float | None = None) -> Path:
    """Write the report to `output`, by default `report.html` in the run folder, and return its path.

    Raises:
        RunFolderError: If the file cannot be written. An existing report is left unchanged.
    """
    path = run.report if output is None else Path(output)
    content = render(read_run(run), price_per_hour=price_per_hour)
    try:
        write_atomic(path, content)
    except OSError as error:
        raise RunFolderError(
            f"The report cannot be written: {error.strerror}.",
            field="output" if output is not None else "run.folder",
            found=str(path),
            expected="a file name in a folder that can be written",
            next_step=_write_error_advice(run, output),
        ) from error
    return path


def _write_error_advice(run: RunFolder, output: Path | None) -> str:
    """Return advice for a report that cannot be written."""
    if output is not None:
        return "Choose another file with --output FILE.html."
    folder = shlex.quote(str(run.root))
    return f"Fix that, or write it elsewhere: trainingkit report {folder} --output FILE.html"
