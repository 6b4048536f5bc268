"""Measure the slowdown from automatic memory saving in a LoRA fine-tune, and compare its minimum memory with TRL's."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest import mock

from trainingkit.cluster.allocator import MIN_RETURNED_BYTES
from trainingkit.cluster.machine import NUMERIC_PACKAGES, describe_versions
from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ClusterError
from trainingkit.core.status import ProgressEstimator, Status
from trainingkit.core.units import format_bytes
from trainingkit.device import find_cuda, synchronize
from trainingkit.models.streaming import weight_stream
from trainingkit.trainer.memory_model import MemoryModel
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model, cast_for_evaluation
from trainingkit.trainer.worker_memory import PROCESS_BYTES
from trainingkit_lab.bench import paired
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.suite.finetune import FRUGAL, OURS, launch_contender, require_trl, workload
from trainingkit_lab.bench.training import ENDLESS_STEPS, FixedBatchTraining, quiet_worker
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_here

STREAMED, RESIDENT = "memory for half of the weights", "resident, with checkpointing"
FITTED, UNFITTED = "ample memory, with fitting", "ample memory, without fitting"
COMPARISONS = {
    "streaming": (STREAMED, RESIDENT, "streaming_cost", "<= 1.3"),
    "ample": (FITTED, UNFITTED, "fitting_cost", f"<= {1 + paired.AA_TOLERANCE}"),
}
"""The contender, reference, check and goal of each timed part. "No slower" allows the noise of an A/A test."""
TIMED_CHATS, LEAST_STEPS = 4, 2
BUDGET_GROWTH, BUDGET_TRIALS = 1.1, 8


@dataclass(frozen=True)
class TimingJob:
    """The benchmark part to time, the overrides of the `finetune` recipe, and the trials per contender."""

    part: str
    overrides: list[str]
    rounds: int


@dataclass
class PartResult:
    """The check, table rows and notes of one part."""

    check: Check
    rows: list[dict[str, Any]]
    notes: list[str] = field(default_factory=list)


def measure_fitting(parts: Sequence[str], model: str, *, rounds: int, minutes: float, context: Context) -> Result:
    """Run the parts on the first GPU or else the CPU, until the time limit or Ctrl-C."""
    if "least" in parts:
        require_trl()
    context.show(Status("preparing the model and the chats"))
    results: list[PartResult] = []
    with workload.open_chats(None) as chats:
        case = workload.prepare_case("lora", model, chats, LEAST_STEPS, settings=["batch.size=1"])
        machine = workload.measure_machine(case.recipe, None, on_gpu=find_cuda().count > 0)
        overrides = [*case.overrides, *as_overrides({"run.threads": machine.threads, **machine.settings})]
        pace = ProgressEstimator(context.show)
        with TimeLimit(minutes) as limit:
            for part in dict.fromkeys(parts):
                if part in COMPARISONS:
                    results.append(run_here(time_steps, TimingJob(part, overrides, rounds), on_report=pace))
                else:
                    results.append(_compare_minimum_memory(case, machine, context))
    if not results:
        raise KeyboardInterrupt
    facts = workload.describe_work(model, None, case, machine)
    work = "LoRA on {model}, with chats about {data}. Device {device}, {compute}, threads: {threads}.".format(**facts)
    result = make_result(
        "memory",
        checks=[each.check for each in results],
        rows=[row for each in results for row in each.rows],
        notes=[work, *(note for each in results for note in each.notes)],
        versions=describe_versions((*NUMERIC_PACKAGES, "trl", "peft")),
    )
    return limit.annotate(result, "parts")


def time_steps(job: TimingJob, worker: Worker) -> PartResult:
    """Time the steps of two runs on the same batch, in alternating order."""
    contender, reference, check, goal = COMPARISONS[job.part]
    turns, notes = paired.Turns(), [f"{check} compares steps on the same {TIMED_CHATS} chats, in alternating trials."]
    with quiet_worker():
        worker.report(f"{job.part}: loading")
        runs = {name: _start_run(name, job, worker.folder / str(n)) for n, name in enumerate((contender, reference))}
        model = runs[contender].kit.local_model
        if contender == STREAMED and (stream := weight_stream(model)):
            frozen = sum(each.nbytes for each in model.parameters() if not each.requires_grad)
            kept = frozen - stream.release(frozen // 2)
            notes[0] += f" The frozen weights get {format_bytes(kept)} of {format_bytes(frozen)}: {stream.describe()}."
            notes[0] += " Files are in the page cache."
        for number in range(-1, job.rounds):  # The first round warms up.
            worker.report(f"{job.part}: timing", (number + 1) / (job.rounds + 1))
            for name in (contender, reference) if number % 2 else (reference, contender):
                began_s = time.perf_counter()
                runs[name].train_steps()
                synchronize(runs[name].kit.session.device)
                if number >= 0:
                    turns.add(name, number, time.perf_counter() - began_s)
    rows = [{"run": name, "step_s": turns.median_s(name), "peak": None} for name in runs]
    return PartResult(make_check(check, turns.ratio(contender, reference), goal), rows, notes)


def _start_run(name: str, job: TimingJob, folder: Path) -> FixedBatchTraining:
    own = {"run.folder": str(folder), "run.steps": ENDLESS_STEPS, "batch.size": TIMED_CHATS, "snapshot.every": 0}
    own |= {"parallel.recompute": "full"} if name in (STREAMED, RESIDENT) else {}
    without_fitter = mock.patch("trainingkit.trainer.loop.loop.make_fitter", return_value=None)  # No setting does this.
    with without_fitter if name == UNFITTED else contextlib.nullcontext():
        return FixedBatchTraining(load_recipe("finetune", [*job.overrides, *as_overrides(own)]))


def _compare_minimum_memory(case: workload.Case, machine: workload.Machine, context: Context) -> PartResult:
    """Compare the lowest peak memory of TRL and TrainingKit, raising `memory.budget` until our run succeeds."""
    returning = dict.fromkeys(("MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"), str(MIN_RETURNED_BYTES))
    rival = launch_contender(case, FRUGAL, replace(machine, environment=machine.environment | returning), context, "1")
    budget, ours = _estimated_minimum(case, machine), None
    for trial in range(1, BUDGET_TRIALS + 1):
        limited = replace(case, overrides=[*case.overrides, "precision.frozen=checkpoint", f"memory.budget={budget}B"])
        with contextlib.suppress(*([ClusterError] if trial < BUDGET_TRIALS else [])):
            ours = launch_contender(limited, OURS, machine, context, str(1 + trial))
            break
        budget = round(BUDGET_GROWTH * budget)
    assert ours is not None
    peaks = [each.gpu_bytes or each.host_bytes for each in (ours, rival)]
    rows = [
        {"run": f"least memory, {each.contender}", "step_s": each.step_s[-1], "peak": format_bytes(peak)}
        for each, peak in zip((ours, rival), peaks, strict=True)
    ]
    note = (
        f"The least memory is the measured peak {'of GPU tensors' if machine.on_gpu else 'RSS'} of a command that "
        f"trains on chats of {' and '.join(map(str, case.batches.tokens))} tokens, one per step. We set "
        f"precision.frozen = checkpoint and memory.budget = {format_bytes(budget)}, and also evaluate. TRL has bf16 "
        "weights, checkpointing, its chunked loss, an allocator that returns freed memory, and on a GPU activation "
        "offloading. Its step is slow on a CPU without bf16. Neither uses a 4-bit base, which is another model."
    )
    return PartResult(make_check("least_memory_vs_trl", peaks[0] / peaks[1], "<= 1", bounds="one run"), rows, [note])


def _estimated_minimum(case: workload.Case, machine: workload.Machine) -> int:
    model = build_initial_model(case.recipe, open_data(case.recipe).info)
    cast_for_evaluation(model, case.recipe, machine.compute)
    memory = MemoryModel.of(model, case.recipe, ranks=1, on_gpu=machine.on_gpu, compute=machine.compute)
    return memory.minimum(max(case.batches.tokens)) + (0 if machine.on_gpu else PROCESS_BYTES)
