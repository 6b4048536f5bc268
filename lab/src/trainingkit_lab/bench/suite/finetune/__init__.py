"""Time `trainingkit train finetune` against TRL's defaults and its fastest settings, on the same batches.

Reports real tokens per second, start-up, peak memory and the share of the measured matmul peak. Runs on the first
GPU if there is one. Takes about 10 minutes on two idle CPU cores. Needs TRL: pip install trl.
TRL is not compiled.

Examples:
  trainingkit bench finetune --json finetune.json
  trainingkit bench finetune --data chats.jsonl --cases lora --rounds 3
  trainingkit bench finetune --json finetune.json --contenders trainingkit
"""

from __future__ import annotations

import importlib
import importlib.util
import json
import math
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import psutil
from pydantic import Field

from trainingkit.config.local_settings import as_overrides
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.records import EvalRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import MIN_SAMPLES, Interval, figure_interval
from trainingkit_lab.bench.store import Cases
from trainingkit_lab.bench.workers import STOPPED, run_records

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe
    from trainingkit_lab.bench.suite.finetune.workload import Case, Machine

OURS, DEFAULT = "trainingkit", "trl-default"
CONTENDERS = (OURS, DEFAULT, "trl-unpadded", "trl-padding-free", "trl-padded")
CASE, TRL_PACKAGES = "launches", ("trl", "peft")
INSTALL = "pip install trl"
POLL_S = 0.25
REPORT_GPU_PEAK = (
    "import atexit, torch; from trainingkit.cli import main; from trainingkit.device import peak_allocated_bytes; "
    "atexit.register(lambda: print('peak GPU bytes', peak_allocated_bytes(torch.device('cuda')))); main()"
)
GOALS = {"lora": ">= 2", "full": ">= 1.6"}
"""The required speedup in each case."""
LOSS_GOAL = "<= 0.03"
PAIRED, RANGE = "90 % interval over paired steps", "range over launches"


class FinetuneSettings(Settings):
    """The options of `bench finetune`."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """A causal language model with a chat template: a Hugging Face Hub name or a folder."""
    data: str | None = None
    """A file of chats. By default, chats of realistic lengths are built from Python's standard library."""
    cases: tuple[Annotated[str, one_of(GOALS)], ...] = Field(default=("lora", "full"), min_length=1)
    """What is trained, separated by commas: lora, full (all weights)."""
    contenders: tuple[Annotated[str, one_of(CONTENDERS)], ...] | None = Field(default=None, min_length=1)
    """Separated by commas: trainingkit, trl-default, trl-unpadded, trl-padding-free, trl-padded. Default: all of them,
    except trl-padded on a CPU."""
    steps: int | None = Field(default=None, ge=2, le=10_000)
    """Steps per launch, of which the first is not timed. An interval needs five timed steps over all rounds.
    Default: 6 on a CPU and 30 on a GPU."""
    rounds: int = Field(default=1, ge=1, le=100)
    """Launches of each contender in each case."""
    threads: int | None = Field(default=None, ge=1, le=1024)
    """CPU threads of every contender. Default: one per physical core."""
    json_: Path | None = None
    """Write the result to this JSON file after each launch. If it holds a result with the same settings, the cases
    and contenders that do not run now are kept."""


@dataclass(frozen=True)
class Launch:
    """The measurements of one launch of a fine-tuning command.

    Attributes:
        step_s: From the end of one step to the end of the next, for each step but the first.
        evaluation_s: The time spent in evaluations.
        total_s: From the launch to the exit.
        tokens, flops: The real tokens and the useful FLOPs of the timed steps together.
        peak_flops: The FLOP/s of large matmuls on this device.
        python_s: For our LoRA launches, the result of `overhead.python_seconds`.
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
    python_s: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Measurements:
    """The finished launches, the settings that they share, and caveats."""

    launches: list[Launch]
    facts: dict[str, Any]
    notes: Sequence[str] = ()


def measure(settings: FinetuneSettings, context: Context) -> Measurements:
    """Launch the contenders one at a time. After Ctrl-C, return the launches that have finished.

    Raises:
        ConfigError, DataError, ModelError: If TRL is missing, or an input cannot be used.
        ClusterError: If a contender fails.
    """
    store = context.store

    def so_far() -> Measurements:
        return Measurements(list(store.cases[CASE].values()), store.work[CASE])

    store.resume(settings.json_, "finetune", _unpack_cases, lambda: summarize(settings, so_far()))
    context.show(Status("preparing the model and the batches"))
    require_trl()
    from trainingkit.device import find_cuda
    from trainingkit_lab.bench.suite.finetune import overhead, workload

    on_gpu = find_cuda().count > 0
    steps = settings.steps or (30 if on_gpu else MIN_SAMPLES + 1)
    names = list(dict.fromkeys(settings.contenders or (CONTENDERS if on_gpu else CONTENDERS[:-1])))
    with workload.open_chats(settings.data) as data:
        cases = [workload.prepare_case(name, settings.model, data, steps) for name in dict.fromkeys(settings.cases)]
        machine = workload.measure_machine(cases[0].recipe, settings.threads, on_gpu=on_gpu)
        facts = workload.describe_work(settings.model, settings.data, cases[0], machine)
        store.begin(CASE, facts, facts["batches"], packages=TRL_PACKAGES)
        earlier = store.cases[CASE].items()
        store.discard(CASE, *[key for key, each in earlier if each.case in settings.cases and each.contender in names])
        rounds = range(settings.rounds)
        plan = [(case, name, number) for case in cases for number in rounds for name in shuffle_round(names, number, 0)]
        try:
            for index, (case, name, number) in enumerate(plan, start=1):
                launch = launch_contender(case, name, machine, context, f"{index} of {len(plan)}")
                if (case.name, name) == ("lora", OURS):
                    python_s = overhead.python_seconds(case.model_folder, machine.device, machine.compute)
                    launch = replace(launch, python_s=python_s)
                store.add(CASE, f"{case.name},{name},{number + 1}", launch)
        except KeyboardInterrupt:
            if not store.cases[CASE]:
                raise
            return Measurements(so_far().launches, facts | {STOPPED: True}, ["The benchmark was interrupted."])
    return so_far()


def _unpack_cases(stored: Result) -> Cases:
    launches, rounds = {}, Counter()
    for each in stored.facts["launches"]:
        rounds[name := f"{each['case']},{each['contender']}"] += 1
        launches[f"{name},{rounds[name]}"] = Launch(**each)
    return {CASE: (stored.facts, launches)}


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


def launch_contender(case: Case, name: str, machine: Machine, context: Context, position: str) -> Launch:
    """Run the contender `name` to completion, or raise ClusterError. `position` is progress text such as "2 of 8"."""
    from trainingkit.launch.workers.pool import describe_exit, reap_children

    with tempfile.TemporaryDirectory() as temporary, reap_children():
        run, log = RunFolder(Path(temporary, "run")), Path(temporary, "output.log")
        words, count, host_bytes = _contender_command(case, name, machine, run), len(case.batches.steps), 0
        with log.open("wb") as file:
            launched_s = time.time()
            process = subprocess.Popen(words, env=machine.environment, stdout=file, stderr=file, start_new_session=True)
        while process.poll() is None:
            host_bytes = max(host_bytes, _resident_bytes(process.pid))
            done = len(run_records(run, StepRecord))
            part = f"{case.name}, {name} (launch {position})"
            context.show(Status(part, done / count, text=f"{done} of {count} steps"))
            time.sleep(POLL_S)
        total_s, output = time.time() - launched_s, log.read_text(encoding="utf-8", errors="replace")
        steps, evaluations = run_records(run, StepRecord), run_records(run, EvalRecord)
    losses = [step.loss for step in steps if step.loss is not None and math.isfinite(step.loss)]
    if process.returncode or not len(steps) == len(losses) == count:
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
        startup_s=steps[0].time_s - steps[0].step_s - launched_s,
        step_s=[after.time_s - before.time_s for before, after in pairwise(steps)],
        evaluation_s=float(sum(each.seconds for each in evaluations)),
        total_s=total_s,
        losses=losses,
        host_bytes=host_bytes,
        gpu_bytes=int(gpu_peak[1]) if gpu_peak else 0,
        tokens=sum(case.batches.tokens[1:]),
        flops=sum(case.flops[1:]),
        peak_flops=machine.peak_flops,
    )


def _contender_command(case: Case, name: str, machine: Machine, run: RunFolder) -> list[str]:
    """Return the contender's command line, which writes its steps to the metrics file of `run`."""
    if name == OURS:
        own = {"run.folder": str(run.root), "run.threads": machine.threads, **machine.settings}
        settings = [*case.overrides, *as_overrides(own)]
        start = ["-c", REPORT_GPU_PEAK] if machine.on_gpu else ["-m", "trainingkit"]
        return [sys.executable, *start, "train", "finetune", *(word for each in settings for word in ("--set", each))]
    return trl_command(case, name, machine, run)


def trl_command(
    case: Case,
    name: str,
    machine: Machine,
    run: RunFolder,
    exchange: dict[str, Any] | None = None,
    *,
    validation: Sequence[dict[str, list[int]]] = (),
    adapters: Mapping[str, Any] | None = None,
    **options: Any,
) -> list[str]:
    """Write the job of the TRL contender `name` into `run`, and return its command line.

    Args:
        exchange: On several hosts, the settings of `trl_worker.Exchange`. The hosts take the chats of a step in turn.
        validation: Samples whose loss is recorded after training.
        adapters: The initial tensors of the adapters, by their names in a recipe's model. By default, peft draws them.
        options: Arguments of `SFTConfig` that replace the contender's.
    """
    host, hosts = (exchange["group"]["rank"], exchange["group"]["world_size"]) if exchange else (0, 1)
    recipe, batches = case.recipe, [step[host::hosts] for step in case.batches.steps]
    steps, rank = len(batches), recipe.lora.rank
    settings = _trl_settings(name, recipe, len(batches[0]), machine.compute, on_gpu=machine.on_gpu)
    lora = {"r": rank, "lora_alpha": recipe.lora.alpha or 2 * rank, "target_modules": "all-linear"}
    description = {
        "model": str(case.model_folder),
        "samples": [sample for step in batches for sample in step],
        "settings": {"output_dir": str(run.root), **settings, **options},
        "checkpointing": None if name == DEFAULT else False,
        "lr_factors": [recipe.schedule_section().factor(update, steps) for update in range(steps)],
        "lora": lora if rank else None,
        "metrics": str(run.metrics(host)),
        "exchange": exchange,
        "validation": list(validation),
    }
    run.metrics(0).parent.mkdir(parents=True)
    if adapters:
        from safetensors.torch import save_file

        description["adapters"] = str(run.root / "adapters.safetensors")
        save_file(dict(adapters), run.root / "adapters.safetensors")
    (run.root / "job.json").write_text(json.dumps(description), encoding="utf-8")
    return [sys.executable, "-P", str(Path(__file__).with_name("trl_worker.py")), str(run.root / "job.json")]


def _trl_settings(name: str, recipe: Recipe, size: int, compute: str, *, on_gpu: bool) -> dict[str, Any]:
    """Return the arguments of `SFTConfig`: the recipe's hyperparameters and the contender's performance options."""
    optimizer = recipe.optimizer_section().model_dump()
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


def _resident_bytes(pid: int) -> int:
    """Return the current RSS of a process tree, or the peak RSS of its root process if that is higher."""
    try:
        root = psutil.Process(pid)
        together = sum(each.memory_info().rss for each in (root, *root.children(recursive=True)))
        peak = re.search(rb"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_bytes())
    except psutil.Error, OSError:  # a process has just ended
        return 0
    return max(together, 1024 * int(peak[1]) if peak else 0)


def summarize(settings: FinetuneSettings, measured: Measurements) -> Result:
    """Build the result: a row for each case and contender, and each check for which measurements exist."""
    launches, facts = measured.launches, measured.facts
    rows, checks, remarks = [], [], []
    peak_flops = max(each.peak_flops for each in launches)
    for case in GOALS:
        of_case = [each for each in launches if each.case == case]
        by_contender = {name: own for name in CONTENDERS if (own := [e for e in of_case if e.contender == name])}
        rows += [_contender_row(own, peak_flops) for own in by_contender.values()]
        if OURS in by_contender and len(by_contender) > 1:
            rival_step_s = {name: _mean_step_s(own) for name, own in by_contender.items() if name != OURS}
            best = min(rival_step_s, key=lambda name: rival_step_s[name])
            checks += _comparison_checks(case, by_contender, best)
            remarks.append(f"In the case {case}, the fastest TRL contender that ran is {best}.")
    if timed := [each.python_s for each in launches if each.python_s]:
        fused, unfused = (1000 * statistics.median(each[name] for each in timed) for name in ("fused", "unfused"))
        remarks.append(f"Python time per LoRA micro-batch: {fused:.0f} ms, or {unfused:.0f} ms without fused layers.")
    work = "{model} on {data}: {steps} steps of {samples_per_step} samples, with {tokens} real tokens, of which "
    work += "{labeled_tokens} carry a loss. Device {device}, {compute}, threads: {threads}."
    remarks.insert(0, f"{work.format(**facts)} The matmul peak is {peak_flops / 1e9:.0f} GFLOP/s.")
    return make_result(
        "finetune",
        command="; ".join(dict.fromkeys(each.command for each in launches)),
        checks=checks,
        rows=rows,
        facts=facts | {"launches": [asdict(each) for each in launches]},
        notes=[*remarks, *measured.notes],
    )


def _mean_step_s(launches: Sequence[Launch]) -> float:
    return statistics.fmean(seconds for each in launches for seconds in each.step_s)


def _contender_row(launches: Sequence[Launch], peak_flops: float) -> dict[str, Any]:
    first = launches[0]
    timed_s = _mean_step_s(launches) * len(first.step_s)
    gpu = {"peak_gpu_gb": max(each.gpu_bytes for each in launches) / 1e9} if first.gpu_bytes else {}
    return {
        "case": first.case,
        "trainer": first.contender,
        "tokens_per_s": first.tokens / timed_s,
        "share_of_matmul_peak": first.flops / timed_s / peak_flops,
        "start_up_s": statistics.median(each.startup_s for each in launches),
        "evaluation_s": statistics.median(each.evaluation_s for each in launches) or None,
        "launch_to_exit_s": statistics.median(each.total_s for each in launches),
        "peak_ram_gb": max(each.host_bytes for each in launches) / 1e9,
        **gpu,
        "first_loss": first.losses[0],
        "last_loss": first.losses[-1],
    }


def _comparison_checks(case: str, by_contender: dict[str, list[Launch]], fastest_rival: str) -> list[Check]:
    import numpy as np

    ours = by_contender[OURS]
    rivals = [each for name, own in by_contender.items() if name != OURS for each in own]

    def speedup(label: str, name: str) -> Check:
        pairs = [
            pair
            for a, b in zip(by_contender[name], ours, strict=False)  # a part may have had fewer rounds
            for pair in zip(a.step_s, b.step_s, strict=True)
        ]
        interval = figure_interval(list(zip(*pairs, strict=True)), np.divide, statistic=np.mean)
        return make_check(f"{label}[{case}]", interval, GOALS[case], bounds=PAIRED)

    def at_most(label: str, own: Sequence[float], other: Sequence[float]) -> Check:
        ratio = statistics.median(own) / statistics.median(other)
        interval = Interval(ratio, min(own) / max(other), max(own) / min(other))
        return make_check(f"{label}[{case}]", interval, "<= 1", bounds=RANGE)

    def memory(launches: Sequence[Launch]) -> list[int]:
        return [each.gpu_bytes or each.host_bytes for each in launches]

    gaps = [float(np.max(np.abs(np.divide(each.losses, ours[0].losses) - 1))) for each in rivals]
    return [
        *([speedup("vs_trl_best", fastest_rival)] if set(by_contender) != {OURS, DEFAULT} else []),
        *([speedup("vs_trl_default", DEFAULT)] if DEFAULT in by_contender else []),
        at_most("startup_vs_trl", [each.startup_s for each in ours], [each.startup_s for each in rivals]),
        at_most("memory_vs_trl_best", memory(ours), memory(by_contender[fastest_rival])),
        make_check(f"loss_gap[{case}]", Interval.spanning(gaps, max), LOSS_GOAL, bounds=RANGE),
    ]


BENCHMARK = Benchmark(FinetuneSettings, measure, summarize, smallest="--cases lora --contenders trainingkit --steps 2")
