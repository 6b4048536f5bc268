"""Run the precision benchmark and build its checks."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from trainingkit.bench.jobs import run_here
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval, figure_interval, median_interval
from trainingkit.bench.suite.precision.spec import BenchSpec, Pair, PrecisionMeasurements
from trainingkit.bench.suite.precision.training import INSIDE, PLAIN, SAMPLED, WATCHED
from trainingkit.bench.suite.precision.useful_steps import UsefulSteps, useful_steps
from trainingkit.cluster.machine import usable_cores
from trainingkit.core.status import Pace, Show, Status, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.precision.policies import MEASURE_EVERY

WORKER = "trainingkit.bench.suite.precision.worker"
EXACT = "the same each time"
NOTES = [
    "quality_gap is the relative increase in final validation loss of precision.compute = 'auto' over fp32, with the "
    "same initial weights and batches. fp8 is emulated: operands are rounded to fp8 and multiplied in fp32. The "
    "vision transformer's initialization is scaled to its width; transformers' default of 0.02 suits a width of 2500.",
    "low_share is the fraction of all matmul FLOPs that ran in fp8.",
    "ram_saving covers the decoder's activations, weights, gradients and AdamW states, with matmuls and weights in "
    "bf16 and optimizer states in 8 bits.",
    "useful_steps is the number of fp16 steps that update the model, relative to PyTorch's GradScaler. Some batches "
    "overflow fp16 and some contain NaN. TrainingKit loses only the NaN batches, so the figure cannot be improved; "
    "it shows how many others GradScaler skips.",
    "choosing_cost is the relative slowdown of fp32 steps caused by precision selection, with one step in "
    f"{MEASURE_EVERY} being measured. It is as noisy as whole steps are. choosing_cost_inside counts only the "
    "time in the selection code. Both use CPU time, which other programs barely affect.",
]


def run(spec: BenchSpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Raises:
        ClusterError: If a worker failed.
        DataError: If the images are missing and cannot be downloaded.
    """
    with job_folder(spec.model_dump_json()) as folder:
        run_here(WORKER, folder, workers=min(usable_cores(), len(spec.trainings)), on_report=Pace(show))
        measured = PrecisionMeasurements.from_json(folder.measured.read_text(encoding="utf-8"))
    show(Status("fp16 on batches with injected overflows and NaNs"))
    return result_of(measured, useful_steps(), command=command)


def result_of(measured: PrecisionMeasurements, useful: UsefulSteps, *, command: str) -> Result:
    """Build the checks and one row per pair of runs."""
    low_bytes, fp32_bytes = (sum(measured.memory[name].values()) for name in ("few bits", "fp32"))
    saving = 1.0 - low_bytes / fp32_bytes
    checks = [
        make_check("quality_gap", median_interval([pair.gap for pair in measured.pairs]), "<= 0.003"),
        make_check("low_share", median_interval([pair.low for pair in measured.pairs]), ">= 0.8"),
        make_check("ram_saving", Interval(saving, saving, saving), ">= 0.4", bounds=EXACT),
        make_check("choosing_cost", _cost_of_steps(measured.seconds), "<= 0.01"),
        make_check("choosing_cost_inside", _cost_inside(measured.seconds), "<= 0.01"),
        make_check("useful_steps", Interval(useful.gain, useful.gain, useful.gain), ">= 1.28", bounds=EXACT),
        *_speedup(measured.bf16),
    ]
    planted = asdict(useful) | {name: getattr(useful, name) for name in ("ours", "plain", "steadier")}
    facts = measured.facts | {"memory_bytes": measured.memory, "planted": planted}
    if not measured.bf16:
        facts["speedup"] = "not on this machine: its CPU has no bf16 matrix instructions"
    rows = [_row(pair) for pair in measured.pairs]
    return make_result("precision", command=command, checks=checks, rows=rows, facts=facts, notes=NOTES)


def _cost_inside(seconds: dict[str, list[float]]) -> Interval:
    columns = [seconds[name] for name in (PLAIN, INSIDE.format(WATCHED), INSIDE.format(SAMPLED))]
    return figure_interval(
        columns, lambda plain, watched, sampled: watched / plain + (sampled - watched) / plain / MEASURE_EVERY
    )


def _cost_of_steps(seconds: dict[str, list[float]]) -> Interval:
    """Estimate the overhead from ratios within each round, which cancel changes in machine speed."""
    ratios = [
        [step / plain for step, plain in zip(seconds[name], seconds[PLAIN], strict=True)] for name in (WATCHED, SAMPLED)
    ]
    return figure_interval(ratios, lambda watched, sampled: watched - 1.0 + (sampled - watched) / MEASURE_EVERY)


def _speedup(seconds: dict[str, list[float]]) -> list[Check]:
    if not seconds:
        return []
    ratios = [fp32 / bf16 for fp32, bf16 in zip(seconds["fp32"], seconds["bf16"], strict=True)]
    return [make_check("speedup", median_interval(ratios), ">= 1.0")]


def _row(pair: Pair) -> dict[str, Any]:
    return {
        "model": pair.model,
        "seed": pair.seed,
        "loss_fp32": round(pair.fp32, 4),
        "loss_auto": round(pair.auto, 4),
        "gap": f"{pair.gap:+.2%}",
        "low_share": round(pair.low, 3),
        "formats": ", ".join(f"{count} {name}" for name, count in sorted(pair.formats.items())),
        "moves": pair.moves,
    }
