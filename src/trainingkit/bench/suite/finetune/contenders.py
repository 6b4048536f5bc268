"""Launch one contender as its own command, and measure its steps, start-up and memory from outside."""

from __future__ import annotations

import importlib
import importlib.util
import json
import math
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil

from trainingkit.bench.benchmark import Context
from trainingkit.config.local_settings import as_overrides
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status

if TYPE_CHECKING:
    from trainingkit.bench.suite.finetune.workload import Case, Machine
    from trainingkit.config.recipe import Recipe

OURS, DEFAULT = "trainingkit", "trl-default"
CONTENDERS = (OURS, DEFAULT, "trl-unpadded", "trl-padding-free", "trl-padded")
INSTALL = "pip install 'trainingkit[bench]'"
POLL_S = 0.25
REPORT_GPU_PEAK = (
    "import atexit, torch; from trainingkit.cli import main; "
    "atexit.register(lambda: print('peak GPU bytes', torch.accelerator.max_memory_allocated())); main()"
)


@dataclass(frozen=True)
class Launch:
    """The measurements of one command.

    Attributes:
        step_s: From the end of one step to the end of the next, for each step but the first.
        evaluation_s: The time spent in evaluations.
        total_s: From the launch to the exit.
        tokens, flops: The real tokens and the useful FLOPs of the timed steps together.
        peak_flops: The FLOP/s of large matmuls on this device.
    """

    case: str
    contender: str
    command: str
    startup_s: float
    step_s: list[float]
    evaluation_s: float
    total_s: float
    losses: list[float]
    host_bytes: int
    gpu_bytes: int
    tokens: int
    flops: float
    peak_flops: float


def require_trl() -> None:
    """Import TRL's trainer, which also brings its files into the page cache before any launch is timed.

    Raises:
        ConfigError: If TRL is missing or cannot be imported.
    """
    try:
        importlib.import_module("trl.trainer.sft_trainer")
    except (ImportError, RuntimeError) as error:
        raise ConfigError(
            "This benchmark needs TRL.", field="trl", found=str(error).partition("\n")[0], next_step=f"Run: {INSTALL}"
        ) from error


def launch(case: Case, name: str, machine: Machine, context: Context, position: str) -> Launch:
    """Run the contender `name` to its end. Raise ClusterError if it fails. `position` labels the progress."""
    from trainingkit.launch.pool import describe_exit, reap_children

    with tempfile.TemporaryDirectory() as temporary, reap_children():
        run, log = RunFolder(Path(temporary, "run")), Path(temporary, "output.log")
        words, count, host_bytes = _command(case, name, machine, run), len(case.batches.steps), 0
        with log.open("wb") as file:
            launched_s = time.time()
            process = subprocess.Popen(words, env=machine.environment, stdout=file, stderr=file, start_new_session=True)
        while process.poll() is None:
            host_bytes = max(host_bytes, _resident_bytes(process.pid))
            done = len(_records(run, "step"))
            part = f"{case.name}, {name} (launch {position})"
            context.show(Status(part, done / count, text=f"{done} of {count} steps"))
            time.sleep(POLL_S)
        total_s, output = time.time() - launched_s, log.read_text(encoding="utf-8", errors="replace")
        steps, evaluations = _records(run, "step"), _records(run, "eval")
    if process.returncode or len(steps) != count or not all(math.isfinite(step["loss"]) for step in steps):
        last_lines = "\n".join(output.strip().splitlines()[-12:])
        raise ClusterError(
            f"The contender {name} did not finish its steps with finite losses. Its last output:\n{last_lines}",
            field="--contenders",
            found=f"{describe_exit(process.returncode)} after {len(steps)} of {count} steps",
            next_step="Fix the cause, or name the other contenders with --contenders. --json keeps finished launches.",
        )
    gpu_peak = re.search(r"peak GPU bytes (\d+)", output)
    return Launch(
        case=case.name,
        contender=name,
        command=context.command,
        startup_s=steps[0]["time_s"] - steps[0]["step_s"] - launched_s,
        step_s=[after["time_s"] - before["time_s"] for before, after in pairwise(steps)],
        evaluation_s=float(sum(each["seconds"] for each in evaluations)),
        total_s=total_s,
        losses=[step["loss"] for step in steps],
        host_bytes=host_bytes,
        gpu_bytes=int(gpu_peak[1]) if gpu_peak else 0,
        tokens=sum(case.batches.tokens[1:]),
        flops=sum(case.flops[1:]),
        peak_flops=machine.peak_flops,
    )


def _command(case: Case, name: str, machine: Machine, run: RunFolder) -> list[str]:
    """Return the contender's command line, which writes its steps to the metrics file of `run`."""
    recipe, on_gpu = case.recipe, machine.on_gpu
    if name == OURS:
        settings = [*case.overrides, *as_overrides({"run.folder": str(run.root), "run.threads": machine.threads})]
        start = ["-c", REPORT_GPU_PEAK] if on_gpu else ["-m", "trainingkit"]
        return [sys.executable, *start, "train", "finetune", *(word for each in settings for word in ("--set", each))]
    steps, rank = len(case.batches.steps), recipe.lora.rank
    lora = {"r": rank, "lora_alpha": recipe.lora.alpha or 2 * rank, "target_modules": "all-linear"}
    description = {
        "model": str(case.model_folder),
        "samples": [sample for step in case.batches.steps for sample in step],
        "settings": {"output_dir": str(run.root), **_trl_settings(name, recipe, machine.compute, on_gpu=on_gpu)},
        "checkpointing": None if name == DEFAULT else False,
        "lr_factors": [recipe.schedule_section().factor(update, steps) for update in range(steps)],
        "lora": lora if rank else None,
        "metrics": str(run.metrics(0)),
    }
    run.metrics(0).parent.mkdir(parents=True)
    (run.root / "job.json").write_text(json.dumps(description), encoding="utf-8")
    return [sys.executable, "-P", str(Path(__file__).with_name("trl_worker.py")), str(run.root / "job.json")]


def _trl_settings(name: str, recipe: Recipe, compute: str, *, on_gpu: bool) -> dict[str, Any]:
    """Return the arguments of `SFTConfig`: the recipe's mathematics, and the contender's way to compute it."""
    optimizer, size = recipe.optimizer_section().model_dump(), recipe.batch.size * recipe.step.accumulate
    micro_batch = 1 if name == "trl-unpadded" else size
    model: dict[str, str] = {"dtype": "float32"}
    settings = {
        **{"use_cpu": not on_gpu, "bf16": compute == "bf16", "fp16": compute == "fp16", "model_init_kwargs": model},
        **{"per_device_train_batch_size": micro_batch, "gradient_accumulation_steps": size // micro_batch},
        **{"num_train_epochs": 1, "train_sampling_strategy": "sequential", "max_length": None},
        **{"learning_rate": optimizer["lr"], "weight_decay": optimizer["weight_decay"]},
        **{"adam_beta1": optimizer["beta1"], "adam_beta2": optimizer["beta2"], "adam_epsilon": optimizer["eps"]},
        **{"max_grad_norm": recipe.step.clip_norm, "logging_steps": 1, "report_to": "none", "disable_tqdm": True},
        "padding_free": name == "trl-padding-free",
    }
    if name != DEFAULT and compute == "bf16" and recipe.lora.rank:
        model["dtype"] = "bfloat16"  # frozen weights need no fp32 copy
    if name != DEFAULT and on_gpu:
        settings["use_liger_kernel"] = importlib.util.find_spec("liger_kernel") is not None
        if compute != "fp32" and importlib.util.find_spec("flash_attn") is not None:
            model["attn_implementation"] = "flash_attention_2"
    return settings


def _records(run: RunFolder, kind: str) -> list[dict[str, Any]]:
    """Return the records of one kind, without a last line that is still being written."""
    path = run.metrics(0)
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines if f'"kind": "{kind}"'.encode() in line]


def _resident_bytes(pid: int) -> int:
    """Return the resident memory of a process and its descendants, or the kernel's peak of that process if higher."""
    try:
        root = psutil.Process(pid)
        together = sum(each.memory_info().rss for each in (root, *root.children(recursive=True)))
        peak = re.search(rb"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_bytes())
    except (psutil.Error, OSError):  # a process has just ended
        return 0
    return max(together, 1024 * int(peak[1]) if peak else 0)
