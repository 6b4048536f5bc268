"""Run one rank of one GPU check: `python -m trainingkit.bench.suite.gpu.worker FOLDER`."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
import time
from pathlib import Path

from trainingkit.bench.suite.gpu import checks as kernels
from trainingkit.bench.suite.gpu import checks as steps
from trainingkit.bench.suite.gpu import checks as training
from trainingkit.bench.suite.gpu.report import FULL, QUICK
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import die_with_parent, run_and_exit
from trainingkit.core.logging import capture_output
from trainingkit.launch.jobfolder import JobFolder

STACK_DUMP_LEAD_S = 2.0
"""How long before its deadline a worker prints its stacks, so that the report shows where it hung."""


def main(folder: JobFolder) -> None:
    """Run the check. Rank 0 saves its result, and any rank reports an exception."""
    die_with_parent()
    rank, spec = find_place().rank, json.loads(folder.spec.read_text(encoding="utf-8"))
    capture_output(folder.path / f"rank-{rank}.log", keep_stdout=False)
    faulthandler.enable()
    faulthandler.dump_traceback_later(max(1.0, spec["deadline_s"] - time.monotonic() - STACK_DUMP_LEAD_S))
    os.environ.setdefault("NCCL_DEBUG", "WARN")
    workload = QUICK if spec["quick"] else FULL
    checks = {
        "devices": kernels.check_devices,
        "kernels": lambda: kernels.check_bits(workload),
        "bandwidth": lambda: kernels.measure_bandwidth(workload),
        "steps": lambda: steps.compare_steps(workload),
        "training": lambda: training.check_against_cpu(folder.path),
        "resume": lambda: training.check_resume(folder.path),
        "sharding": lambda: training.check_sharding(folder.path),
        "finetune": lambda: training.compare_with_trl(quick=spec["quick"]),
    }
    try:
        result = checks[spec["check"]]()
    except Exception as error:
        first_line = str(error).strip().partition("\n")[0]
        folder.report(error=f"rank {rank}: {type(error).__name__}: {first_line}")
        raise
    if rank == 0:
        folder.keep(result.model_dump_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(JobFolder(Path(sys.argv[1]))))
