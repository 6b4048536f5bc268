"""Launch each contender as its own command, one at a time, and compare their steps, start-up and memory."""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

import numpy as np
import psutil
import torch
import xxhash
from pydantic import Field

from trainingkit.bench.paired import order
from trainingkit.bench.result import Check, Result, make_check, make_result, read, write
from trainingkit.bench.stats import FEWEST, Interval, figure_interval
from trainingkit.bench.suite.finetune.workload import Batches, matmul_peak, write_default_chats
from trainingkit.bench.time_limit import STOPPED
from trainingkit.cluster.machine import VERSIONED, describe_versions, has_fast_bf16, threads_per_worker
from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import Recipe, load_recipe, source_overrides
from trainingkit.core import hub
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import Show, Status
from trainingkit.device import empty_cache, find_cuda, gpu_name, is_gpu
from trainingkit.launch.pool import describe_exit, reap_children
from trainingkit.precision.compute import choose_compute

Case = Literal["lora", "full"]
Contender = Literal["trainingkit", "trl-default", "trl-unpadded", "trl-padding-free", "trl-padded"]
OURS, DEFAULT = "trainingkit", "trl-default"
CONTENDERS: tuple[Contender, ...] = (OURS, DEFAULT, "trl-unpadded", "trl-padding-free", "trl-padded")
DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
INSTALL = "pip install 'trainingkit[bench]'"
GOALS = {"lora": ">= 2", "full": ">= 1.6"}
LOSS_GOAL = "<= 0.03"
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
PAIRED, RANGE = "90 % interval over paired steps", "range over launches"
POLL_S = 0.25
RANK_VARIABLES = re.compile(r"(LOCAL_)?(RANK|WORLD_SIZE)$|MASTER_|TORCHELASTIC_|SLURM_|OMPI_|PMI_|TRAININGKIT_LAUNCH")
REPORT_GPU_PEAK = (
    "import atexit, torch; from trainingkit.cli import main; "
    "atexit.register(lambda: print('peak GPU bytes', torch.accelerator.max_memory_allocated())); main()"
)


class FinetuneSettings(Section):
    """The options of the benchmark."""

    model: str = Field(default=DEFAULT_MODEL, description="a Hub name or a folder")
    data: str | None = Field(default=None, description="chats; default: built from the standard library")
    cases: list[Case] = Field(default=["lora", "full"], min_length=1, description="LoRA, or all weights")
    contenders: list[Contender] | None = Field(default=None, min_length=1, description="default: all for the device")
    steps: int | None = Field(default=None, ge=2, le=10_000, description="steps per launch, including the first")
    rounds: int = Field(default=1, ge=1, le=100, description="launches per contender and case")
    threads: int | None = Field(default=None, ge=1, le=1024, description="threads of every contender")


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


@dataclass(frozen=True)
class _Job:
    """One case: the recipe, the options that select it on the command line, and the work of its steps."""

    case: str
    recipe: Recipe
    overrides: list[str]
    model_folder: Path
    batches: Batches
    flops: list[float]


@dataclass(frozen=True)
class _Machine:
    """What all contenders compute with."""

    device: torch.device
    compute: str
    threads: int
    peak_flops: float
    environment: dict[str, str] = field(repr=False)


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


def run(spec: FinetuneSettings, *, command: str, show: Show, path: Path | None = None) -> Result:
    """Run the benchmark. After Ctrl-C, return the launches that have finished.

    Args:
        path: A result file, rewritten after each launch. If it holds launches with the same settings, those of other
            cases and contenders are kept.

    Raises:
        ConfigError, DataError, ModelError: If TRL is missing, or an input cannot be used.
        ClusterError: If a contender fails.
    """
    show(Status("preparing the model and the batches"))
    require_trl()
    device = torch.device("cuda", 0) if find_cuda().count else torch.device("cpu")
    steps = spec.steps or (30 if is_gpu(device) else FEWEST + 1)
    names = list(dict.fromkeys(spec.contenders or (CONTENDERS if is_gpu(device) else CONTENDERS[:-1])))
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if spec.data is None:
            write_default_chats(folder / "chats.jsonl")
        data = spec.data or str(folder / "chats.jsonl")
        jobs = [_prepare(case, spec.model, data, steps) for case in dict.fromkeys(spec.cases)]
        machine = _measure_machine(device, jobs[0].recipe, spec.threads)
        facts = _describe(spec, jobs[0], machine)
        kept, notes = _kept_launches(path, facts)
        launches = [each for each in kept if each.case not in spec.cases or each.contender not in names]
        turns = [(job, name) for job in jobs for number in range(spec.rounds) for name in order([*names], number, 0)]
        try:
            for index, (job, name) in enumerate(turns):
                launches.append(_launch(job, name, machine, command, show, f"{index + 1} of {len(turns)}"))
                if path is not None:
                    write(summarize(launches, facts, notes), path)
        except KeyboardInterrupt:
            if not launches:
                raise
            return summarize(launches, facts | {STOPPED: True}, [*notes, "The benchmark was interrupted."])
    return summarize(launches, facts, notes)


def _prepare(case: str, model: str, data: str, steps: int) -> _Job:
    settings = [f"run.steps={steps}", *(["lora.rank=0"] if case == "full" else [])]
    section = load_recipe("finetune", source_overrides("finetune", model=model, data=data)).model_section()
    section.download()
    folder = section.pretrained_folder()
    assert folder is not None
    overrides = [*source_overrides("finetune", model=str(folder.absolute()), data=data), *settings]
    recipe = load_recipe("finetune", overrides)
    batches = Batches.of_recipe(recipe, steps)
    for weights in hub.matching_files(folder, hub.WEIGHT_FILES):  # so that the first launch does not wait for the disk
        with weights.open("rb") as file:
            while file.read(1 << 24):
                pass
    return _Job(case, recipe, overrides, folder, batches, batches.useful_flops(folder, lora=case == "lora"))


def _measure_machine(device: torch.device, recipe: Recipe, wanted_threads: int | None) -> _Machine:
    threads = threads_per_worker(1, wanted=wanted_threads)
    compute, _ = choose_compute(recipe.precision, device, cpu_has_bf16=has_fast_bf16())
    torch.set_num_threads(threads)
    peak_flops = matmul_peak(device, DTYPES[compute])
    empty_cache(device)
    environment = {name: value for name, value in os.environ.items() if not RANK_VARIABLES.match(name)}
    environment |= {"OMP_NUM_THREADS": str(threads), "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    environment["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    return _Machine(device, compute, threads, peak_flops, environment)


def _describe(spec: FinetuneSettings, job: _Job, machine: _Machine) -> dict[str, Any]:
    """Return the settings that launches must share to be compared."""
    batches = job.batches
    return {
        "model": spec.model if hub.is_hub_name(spec.model) else job.model_folder.name,
        "data": Path(spec.data).name if spec.data else "the standard library's functions",
        "batches": xxhash.xxh3_64_hexdigest(json.dumps(batches.steps).encode()),
        "steps": len(batches.steps),
        "samples_per_step": len(batches.steps[0]),
        "tokens": sum(batches.tokens),
        "labeled_tokens": sum(batches.labeled),
        "device": gpu_name(machine.device) if is_gpu(machine.device) else "cpu",
        "compute": machine.compute,
        "threads": machine.threads,
    }


def _kept_launches(path: Path | None, facts: dict[str, Any]) -> tuple[list[Launch], list[str]]:
    """Return the launches of an earlier result with the same settings, and a note if they differ."""
    with contextlib.suppress(ConfigError, KeyError, TypeError):
        if path is not None and (earlier := read(path)).bench == "finetune":
            if changed := [name for name, value in facts.items() if earlier.facts[name] != value]:
                return [], [f"An earlier result was replaced, because it differed in: {', '.join(changed)}."]
            return [Launch(**each) for each in earlier.facts["launches"]], []
    return [], []


def trl_settings(name: str, recipe: Recipe, compute: str, *, on_gpu: bool) -> dict[str, Any]:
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


def _command(job: _Job, name: str, machine: _Machine, run: RunFolder) -> list[str]:
    """Return the contender's command line, which writes its steps to the metrics file of `run`."""
    recipe, on_gpu = job.recipe, is_gpu(machine.device)
    if name == OURS:
        settings = [*job.overrides, *as_overrides({"run.folder": str(run.root), "run.threads": machine.threads})]
        start = ["-c", REPORT_GPU_PEAK] if on_gpu else ["-m", "trainingkit"]
        return [sys.executable, *start, "train", "finetune", *(word for each in settings for word in ("--set", each))]
    steps, rank = len(job.batches.steps), recipe.lora.rank
    lora = {"r": rank, "lora_alpha": recipe.lora.alpha or 2 * rank, "target_modules": "all-linear"}
    description = {
        "model": str(job.model_folder),
        "samples": [sample for step in job.batches.steps for sample in step],
        "settings": {"output_dir": str(run.root), **trl_settings(name, recipe, machine.compute, on_gpu=on_gpu)},
        "checkpointing": None if name == DEFAULT else False,
        "lr_factors": [recipe.schedule_section().factor(update, steps) for update in range(steps)],
        "lora": lora if rank else None,
        "metrics": str(run.metrics(0)),
    }
    run.metrics(0).parent.mkdir(parents=True)
    (run.root / "job.json").write_text(json.dumps(description), encoding="utf-8")
    return [sys.executable, "-P", str(Path(__file__).with_name("trl_worker.py")), str(run.root / "job.json")]


def _launch(job: _Job, name: str, machine: _Machine, command: str, show: Show, position: str) -> Launch:
    with tempfile.TemporaryDirectory() as temporary, reap_children():
        run, log = RunFolder(Path(temporary, "run")), Path(temporary, "output.log")
        words, count, host_bytes = _command(job, name, machine, run), len(job.batches.steps), 0
        with log.open("wb") as file:
            launched_s = time.time()
            process = subprocess.Popen(words, env=machine.environment, stdout=file, stderr=file, start_new_session=True)
        while process.poll() is None:
            host_bytes = max(host_bytes, _resident_bytes(process.pid))
            done = len(_records(run, "step"))
            show(Status(f"{job.case}, {name} (launch {position})", done / count, text=f"{done} of {count} steps"))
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
        case=job.case,
        contender=name,
        command=command,
        startup_s=steps[0]["time_s"] - steps[0]["step_s"] - launched_s,
        step_s=np.diff([step["time_s"] for step in steps]).tolist(),
        evaluation_s=float(sum(each["seconds"] for each in evaluations)),
        total_s=total_s,
        losses=[step["loss"] for step in steps],
        host_bytes=host_bytes,
        gpu_bytes=int(gpu_peak[1]) if gpu_peak else 0,
        tokens=sum(job.batches.tokens[1:]),
        flops=sum(job.flops[1:]),
        peak_flops=machine.peak_flops,
    )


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


def summarize(launches: Sequence[Launch], facts: dict[str, Any], notes: Sequence[str] = ()) -> Result:
    """Build the result: a row for each case and contender, and the checks whose contenders have run."""
    rows, checks, remarks = [], [], []
    peak_flops = max(each.peak_flops for each in launches)
    for case in GOALS:
        found = {
            name: [each for each in launches if (each.case, each.contender) == (case, name)] for name in CONTENDERS
        }
        found = {name: own for name, own in found.items() if own}
        rows += [_row(own, peak_flops) for own in found.values()]
        if OURS in found and len(found) > 1:
            best = min((name for name in found if name != OURS), key=lambda name: _mean_step_s(found[name]))
            checks += _compare(case, found, best)
            remarks.append(f"In the case {case}, the fastest TRL contender that ran is {best}.")
    work = "{model} on {data}: {steps} steps of {samples_per_step} samples, with {tokens} real tokens, of which "
    work += "{labeled_tokens} carry a loss. Device {device}, {compute}, threads: {threads}."
    remarks.insert(0, f"{work.format(**facts)} The matmul peak is {peak_flops / 1e9:.0f} GFLOP/s.")
    return make_result(
        "finetune",
        command="; ".join(dict.fromkeys(each.command for each in launches)),
        checks=checks,
        rows=rows,
        facts=facts | {"launches": [asdict(each) for each in launches]},
        notes=[*remarks, *notes],
        versions=describe_versions((*VERSIONED, "trl", "peft")),
    )


def _mean_step_s(launches: Sequence[Launch]) -> float:
    return float(np.mean([each.step_s for each in launches]))


def _row(launches: Sequence[Launch], peak_flops: float) -> dict[str, Any]:
    first = launches[0]
    timed_s = _mean_step_s(launches) * len(first.step_s)
    gpu = {"peak_gpu_gb": max(each.gpu_bytes for each in launches) / 1e9} if first.gpu_bytes else {}
    return {
        "case": first.case,
        "trainer": first.contender,
        "tokens_per_s": first.tokens / timed_s,
        "share_of_matmul_peak": first.flops / timed_s / peak_flops,
        "start_up_s": float(np.median([each.startup_s for each in launches])),
        "evaluation_s": float(np.median([each.evaluation_s for each in launches])) or None,
        "launch_to_exit_s": float(np.median([each.total_s for each in launches])),
        "peak_ram_gb": max(each.host_bytes for each in launches) / 1e9,
        **gpu,
        "first_loss": first.losses[0],
        "last_loss": first.losses[-1],
    }


def _compare(case: str, found: dict[str, list[Launch]], best: str) -> list[Check]:
    ours = found[OURS]
    rivals = [each for name, own in found.items() if name != OURS for each in own]

    def speedup(label: str, name: str) -> Check:
        pairs = [
            pair
            for a, b in zip(found[name], ours, strict=False)  # a part may have had fewer rounds
            for pair in zip(a.step_s, b.step_s, strict=True)
        ]
        interval = figure_interval(list(zip(*pairs, strict=True)), np.divide, statistic=np.mean)
        return make_check(f"{label}[{case}]", interval, GOALS[case], bounds=PAIRED)

    def at_most(label: str, own: Sequence[float], other: Sequence[float]) -> Check:
        interval = Interval(float(np.median(own) / np.median(other)), min(own) / max(other), max(own) / min(other))
        return make_check(f"{label}[{case}]", interval, "<= 1", bounds=RANGE)

    def memory(launches: Sequence[Launch]) -> list[int]:
        return [each.gpu_bytes or each.host_bytes for each in launches]

    gaps = [float(np.max(np.abs(np.divide(each.losses, ours[0].losses) - 1))) for each in rivals]
    return [
        *([speedup("vs_trl_best", best)] if set(found) != {OURS, DEFAULT} else []),
        *([speedup("vs_trl_default", DEFAULT)] if DEFAULT in found else []),
        at_most("startup_vs_trl", [each.startup_s for each in ours], [each.startup_s for each in rivals]),
        at_most("memory_vs_trl_best", memory(ours), memory(found[best])),
        make_check(f"loss_gap[{case}]", Interval(max(gaps), min(gaps), max(gaps)), LOSS_GOAL, bounds=RANGE),
    ]
