"""Kill a worker in mid-step, let its replacement join, and check that every update was applied exactly once.

With several GPUs, one host trains over NCCL, so the survivors must abort and replace their communicators. NCCL refuses
two ranks on one GPU, so a single GPU is shared by two invited hosts.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from trainingkit.core import exitcodes, outcome, toml
from trainingkit.core.runfolder import RunFolder
from trainingkit.gpu_check.hosts import Host, JobFailed, list_gpus, quote_output, run_hosts
from trainingkit.gpu_check.report import CheckResult, make_check_result

JOB = "trainingkit.gpu_check.recovery_job"
FOLDER_VARIABLE = "TRAININGKIT_RECOVERY_FOLDER"
WORKERS_VARIABLE = "TRAININGKIT_RECOVERY_WORKERS"
KILLED = "killed"
MAX_WORKERS = 3
"""Two survivors are enough to need a new communicator."""
TOLERANCE = 0.01
"""In updates."""
RECIPE = {
    "balance": "off",
    "run": {"steps": 100_000, "device": "cuda", "tune": False, "folder": "run", "restarts": 1},
    "model": {"kind": "python", "ref": f"{JOB}:CountingModel"},
    "data": {"kind": "python", "ref": f"{JOB}:build_data"},
    "batch": {"size": 1},
    "optimizer": {"kind": "sgd", "lr": 1.0, "momentum": 0.0, "weight_decay": 0.0},
    "schedule": {"kind": "constant", "warmup_steps": 0},
    "step": {"clip_norm": 0.0},
    "precision": {"compute": "fp32"},
    "sync": {"codec": "none"},
}


@dataclass(frozen=True)
class WorkerState:
    """The range of a worker's weights before its last step, and whether it has replaced the one that was killed."""

    lowest: float
    highest: float
    is_replacement: bool


def check_recovery(gpus: int, limit_s: float) -> CheckResult:
    """Run the job until it stops itself, and judge its workers' weights."""
    names = list_gpus(gpus)[:MAX_WORKERS]
    workers = max(2, len(names))
    with tempfile.TemporaryDirectory(prefix="trainingkit-recovery-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        variables = {FOLDER_VARIABLE: name, WORKERS_VARIABLE: str(workers)}
        hosts = [Host(folder / "first", names, variables)]
        if len(names) == 1:
            hosts.append(Host(folder / "second", names, variables))
        try:
            run_hosts(_prepare_command(hosts), hosts, limit_s, exit_code=exitcodes.PREEMPTED)
            states = [WorkerState(**json.loads(path.read_bytes())) for path in folder.glob("worker-*.json")]
            steps = max(each.step for each in outcome.read(RunFolder(hosts[0].folder / "run")).values())
            result = judge_recovery(states, workers, steps, "NCCL" if len(hosts) == 1 else "Gloo")
        except JobFailed as error:
            result = CheckResult(status="failed", summary=str(error))
        return quote_output(result, hosts)


def _prepare_command(hosts: Sequence[Host]) -> list[str]:
    """Write the first host's recipe, and return the arguments of its command."""
    first = hosts[0]
    (first.folder / "recipe.toml").write_text(toml.dump(RECIPE), encoding="utf-8")
    arguments = ["train", "recipe.toml", "--hosts", "1:2", "--invite", "--listen", "127.0.0.1:0"]
    arguments += ["--workers", str(first.workers)]
    if len(hosts) == 1:  # A range of hosts makes the launcher replace a worker that the others could do without.
        arguments += ["--set", "membership.start_s=1"]
    return arguments


def judge_recovery(states: Sequence[WorkerState], workers: int, steps: int, backend: str) -> CheckResult:
    """Judge the workers that were alive at the end of a run of `steps` steps."""
    details = {"workers": [asdict(each) for each in states], "steps": steps}
    if len(states) != workers or sum(each.is_replacement for each in states) != 1:
        return make_check_result(False, "the survivors did not continue with one replacement", **details)
    weights = [weight for each in states for weight in (each.lowest, each.highest)]
    if not all(abs(weight + steps - 1) <= TOLERANCE for weight in weights):
        return make_check_result(False, "an update was lost, repeated or wrong", **details)
    summary = f"one of {workers} workers was killed and replaced over {backend}; all {steps} updates are right"
    return make_check_result(True, summary, **details)
