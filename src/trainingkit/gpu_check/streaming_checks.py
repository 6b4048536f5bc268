"""Stream between two invited hosts on loopback, with the commands that a user types, and judge what their ranks saw.

With two GPUs, the first host gets both, so that it also averages gradients within itself. The second host shares a GPU
with the first unless there is another. Loopback is too fast for "auto" to stream, so the job names one of its levels.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from trainingkit.core import toml
from trainingkit.core.units import format_bytes
from trainingkit.gpu_check.hosts import Host, JobFailed, list_gpus, quote_output, run_hosts
from trainingkit.gpu_check.report import CheckResult, make_check_result

JOB = "trainingkit.gpu_check.streamed_job"
SIZE_VARIABLE = "TRAININGKIT_STREAMED_SIZE"
FOLDER_VARIABLE = "TRAININGKIT_STREAMED_FOLDER"
STEPS = 25
BATCH = 4
LEARNING_RATE = 0.5
MAX_CPU_VALUES_PER_PARAMETER = 0.02
"""A single pass of the CPU over each step's fragment would give 0.25."""
MAX_PINNED_BYTES = 256_000_000
"""Half of the lowest limit that users of WSL2 report, because two ranks may share it."""
MAX_LOSS_RATIO = 0.95


@dataclass(frozen=True)
class ModelSize:
    """The matrices of a model, by their common number of columns and their rows."""

    width: int
    rows: tuple[int, ...]

    @property
    def parameters(self) -> int:
        """The number of elements."""
        return self.width * sum(self.rows)


QUICK_SIZE = "0.5M"
SIZES = {
    QUICK_SIZE: ModelSize(256, (256,) * 8),
    "21M": ModelSize(768, (768,) * 36),
    "124M": ModelSize(768, (50304, *(768,) * 144)),  # As in nanoGPT, one matrix is larger than a bucket.
}


@dataclass(frozen=True)
class RankObservation:
    """What one rank has seen by the end of the job.

    Attributes:
        computes_on, stores_on: The device types of its sync rounds, or "" if it has not streamed.
        host_backend: What averages the gradients within its host, or "" if it is alone there.
        cpu_values_per_step: The values that its training thread computed on the CPU.
        pinned_bytes, gpu_bytes: The peaks of its process.
        loss_ratio: The final loss divided by the first one.
        checksum: Of the final weights.
    """

    computes_on: str
    stores_on: str
    host_backend: str
    step_s: float
    cpu_values_per_step: float
    pinned_bytes: int
    gpu_bytes: int
    loss_ratio: float
    checksum: float


def check_streaming(entry: str, size: str, gpus: int, limit_s: float) -> CheckResult:
    """Run the job under `entry`, which is "train" or "launch", with a model of one of `SIZES`."""
    names = list_gpus(gpus)
    with tempfile.TemporaryDirectory(prefix="trainingkit-streaming-", ignore_cleanup_errors=True) as folder:
        hosts = [
            Host(path, own, {SIZE_VARIABLE: size, FOLDER_VARIABLE: str(path)})
            for path, own in ((Path(folder, "first"), names[:2]), (Path(folder, "second"), names[-1:]))
        ]
        try:
            run_hosts(_prepare_command(entry, hosts[0]), hosts, limit_s)
            paths = [path for host in hosts for path in host.folder.glob("observation-*.json")]
            ranks = [RankObservation(**json.loads(path.read_bytes())) for path in paths]
            result = judge(entry, ranks, sum(host.workers for host in hosts), SIZES[size])
        except JobFailed as error:
            result = CheckResult(status="failed", summary=str(error))
        return quote_output(result, hosts)


def _prepare_command(entry: str, host: Host) -> list[str]:
    """Write the first host's script or recipe, and return the arguments of its command."""
    from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS

    codec = str(next(level for level in LOCAL_STEP_LEVELS if level.density < 1))
    options = ["--hosts", "2", "--invite", "--listen", "127.0.0.1:0", "--workers", str(host.workers)]
    if entry == "launch":
        script = f"import torch.distributed\n\nfrom {JOB} import train_with_ddp\n\ntrain_with_ddp()\n"
        (host.folder / "train.py").write_text(script, encoding="ascii")
        return ["launch", *options, "--codec", codec, "--", "train.py"]
    recipe = {
        "balance": "off",
        "run": {"steps": STEPS, "device": "cuda", "tune": False},
        "model": {"kind": "python", "ref": f"{JOB}:ObservedModel"},
        "data": {"kind": "python", "ref": f"{JOB}:build_data"},
        "batch": {"size": BATCH},
        "optimizer": {"kind": "sgd", "lr": LEARNING_RATE, "momentum": 0.0, "weight_decay": 0.0},
        "schedule": {"kind": "constant"},
        "step": {"clip_norm": 0.0},
        "sync": {"codec": codec},
    }
    (host.folder / "recipe.toml").write_text(toml.dump(recipe), encoding="utf-8")
    return ["train", "recipe.toml", *options]


def judge(entry: str, ranks: Sequence[RankObservation], workers: int, size: ModelSize) -> CheckResult:
    """Judge the observations of both hosts' ranks. A low speed is reported, but is not a failure."""
    details = [asdict(rank) for rank in ranks]
    streamed = sum(bool(rank.computes_on) for rank in ranks)
    if streamed != workers:
        return make_check_result(False, f"only {streamed} of {workers} ranks have streamed", ranks=details)
    cpu_values = max(rank.cpu_values_per_step for rank in ranks) / size.parameters
    pinned_bytes = max(rank.pinned_bytes for rank in ranks)
    backends = {rank.host_backend for rank in ranks}
    problems = []
    if cpu_values > MAX_CPU_VALUES_PER_PARAMETER or any(rank.computes_on != "cuda" for rank in ranks):
        problems.append(f"the GPU waits while the CPU computes {cpu_values:.2f} values per parameter and step")
    # `train` also pins its checkpoints, except where the system limits that.
    if entry == "launch" and pinned_bytes > MAX_PINNED_BYTES:
        problems.append(f"a rank pins more than {format_bytes(MAX_PINNED_BYTES)}, which WSL2 may refuse")
    if "gloo" in backends:
        problems.append("the GPUs of one host average their gradients over Gloo")
    if len({rank.checksum for rank in ranks}) > 1:
        problems.append("the replicas differ")
    if not all(rank.loss_ratio < MAX_LOSS_RATIO for rank in ranks):
        problems.append("the loss has not fallen")
    facts = [
        f"{1000 * max(rank.step_s for rank in ranks):.0f} ms per step",
        f"state on {' and '.join(sorted({rank.stores_on for rank in ranks}))}",
        f"{format_bytes(max(rank.gpu_bytes for rank in ranks))} on the GPU",
        f"{format_bytes(pinned_bytes)} pinned",
    ]
    if "nccl" in backends:
        facts.append("NCCL within the host")
    return make_check_result(not problems, "; ".join([*problems, ", ".join(facts)]), ranks=details)
