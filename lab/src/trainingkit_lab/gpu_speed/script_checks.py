"""Compare a default and a tuned Trainer script under `trainingkit train` with their plain runs, on the first GPU."""

from __future__ import annotations

import json
import math
import os
import shutil
import statistics
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from trainingkit.compat.versions import TRAINER_SCRIPTS, installed_version
from trainingkit.gpu_check.report import CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit_lab.gpu_speed import trainer_script
from trainingkit_lab.gpu_speed.workload import choose_workload

LOSS_TOLERANCE = 0.02
"""The allowed difference of any step's loss, relative to the first loss."""
JOB_VARIABLES = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_")
"""The prefixes of the variables that would make a script a rank of the check's own job."""


def compare_scripts(job: CheckJob) -> CheckResult:
    """Report the ratios of speed and peak memory, and fail only if the losses differ."""
    if TRAINER_SCRIPTS.rules_out(installed_version(TRAINER_SCRIPTS.package)):
        return CheckResult(status="skipped", summary=TRAINER_SCRIPTS.problem)
    sizes = json.dumps(asdict(choose_workload(job)))
    plain = _run(job.folder / "plain", "script.py", sizes)
    ours = _run(job.folder / "trainingkit", "-m", "trainingkit", "train", "script.py", "--", sizes)
    details = {name: compare_runs(ours[name], plain[name]) for name in trainer_script.SCRIPTS}
    summary = "; ".join(
        f"{name}: {each['speedup']:.2f} times the plain speed, {each['memory_ratio']:.2f} times the memory, "
        f"losses differ by {each['loss_error']:.1e}"
        for name, each in details.items()
    )
    return make_check_result(all(each["loss_error"] <= LOSS_TOLERANCE for each in details.values()), summary, **details)


def compare_runs(ours: dict[str, Any], plain: dict[str, Any]) -> dict[str, Any]:
    """Compare two results of `trainer_script.train`. Steps are paired, because both runs read the same batches."""
    errors = [abs(loss - other) for loss, other in zip(ours["losses"], plain["losses"], strict=True)]
    speedups = [other / seconds for seconds, other in zip(ours["step_s"], plain["step_s"], strict=True)]
    return {
        "loss_error": max(errors) / plain["losses"][0] if all(map(math.isfinite, errors)) else math.inf,
        "speedup": statistics.median(speedups),
        "memory_ratio": ours["peak_bytes"] / plain["peak_bytes"],
        "trainingkit": ours,
        "plain": plain,
    }


def _run(folder: Path, *arguments: str) -> dict[str, Any]:
    folder.mkdir()
    shutil.copy(trainer_script.__file__, folder / "script.py")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(JOB_VARIABLES)}
    environment["CUDA_VISIBLE_DEVICES"] = environment.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, stdin=subprocess.DEVNULL, check=True)
    return json.loads((folder / trainer_script.RESULT_FILE).read_bytes())
