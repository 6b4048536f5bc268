"""Generate a self-contained HTML report for a run.

`write(run)` writes the report. `state` decides the state of a run for every screen and page, `status` summarizes the
run, and `comparison` compares several. `read_run`, `steptable.build`, `summary`, `sentences` and `figures` can also be
used on their own.

    >>> import tempfile
    >>> from pathlib import Path
    >>> from trainingkit.core.runfolder import RunFolder
    >>> with tempfile.TemporaryDirectory() as run:  # any folder with metrics/rank-N.jsonl as `core.records` writes them
    ...     write(RunFolder(Path(run))).name
    'report.html'
"""

from trainingkit.report.page import render, write
from trainingkit.report.rundata import RankData, RunData, read_run
from trainingkit.report.steptable import StepTable

__all__ = ["RankData", "RunData", "StepTable", "read_run", "render", "write"]
