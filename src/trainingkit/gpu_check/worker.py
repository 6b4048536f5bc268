"""One rank of a GPU check: `python -m trainingkit.gpu_check.worker JOB`, where JOB is a `CheckJob` in JSON."""

from __future__ import annotations

import faulthandler
import os
import pkgutil
import sys
import time
from pathlib import Path

from pydantic import BaseModel

from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import die_with_parent, run_and_exit
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import capture_output

STACK_DUMP_LEAD_S = 2.0
"""How long before its deadline a worker prints its stacks, so that the report shows where it hung."""


class CheckJob(BaseModel):
    """A check's function, its ranks' shared folder, and the value of `time.monotonic` at which they are killed."""

    function: str
    quick: bool
    folder: Path
    deadline_s: float

    @property
    def result_file(self) -> Path:
        """The file of rank 0's `CheckResult`."""
        return self.folder / "result.json"

    @property
    def errors_file(self) -> Path:
        """The file with a line for each rank's exception, the earliest first."""
        return self.folder / "errors.txt"


def run_check(job: CheckJob) -> None:
    """Run a check on this rank with its output captured. An exception on any rank is reported."""
    rank = find_place().rank
    die_with_parent()
    capture_output(job.folder / f"rank-{rank}.log", keep_stdout=False)
    faulthandler.enable()
    faulthandler.dump_traceback_later(max(1.0, job.deadline_s - time.monotonic() - STACK_DUMP_LEAD_S))
    os.environ.setdefault("NCCL_DEBUG", "WARN")
    try:
        result = pkgutil.resolve_name(job.function)(job)
    except Exception as error:
        first_line = str(error).strip().partition("\n")[0]
        with job.errors_file.open("a", encoding="utf-8") as errors:
            errors.write(f"rank {rank}: {type(error).__name__}: {first_line}\n")
        raise
    if rank == 0:
        write_atomic(job.result_file, result.model_dump_json())


def main() -> None:
    """Run the job that the command line describes, and end the process."""
    run_and_exit(lambda: run_check(CheckJob.model_validate_json(sys.argv[1])))


if __name__ == "__main__":
    main()
