"""Print the paths of the run folder and its report at the end of training."""

from __future__ import annotations

import sys

from trainingkit.core.errors import TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.write_page import write


def print_where(run: RunFolder) -> None:
    """Print the run folder's path, then write the report and print its path."""
    sys.stdout.write(f"Run:  {short_path(run.root)}\n")
    print_page(run)


def print_page(run: RunFolder) -> None:
    """Write the report and print its path. A write error is only a warning."""
    try:
        sys.stdout.write(f"Page: {short_path(write(run))}\n")
    except (TrainingKitError, OSError) as error:
        sys.stderr.write(f"warning: {error}\n")
    sys.stdout.flush()
