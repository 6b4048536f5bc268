"""Measure the quality and savings of mixed precision: `precision.compute = "auto"` against fp32.

A decoder and a vision transformer are trained in both, from the same weights and on the same batches. fp8 is emulated
on CPUs, so only its quality is measured, not its speed.

Examples:
  trainingkit bench precision --json precision.json
  trainingkit bench precision --seeds 1 --steps 60
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.status import ProgressEstimator, Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.stats import median_interval
from trainingkit_lab.bench.workers import gather_here, run_here

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.precision.training import Costs, Pair
    from trainingkit_lab.bench.suite.precision.useful_steps import UsefulSteps

STEP_FACTORS = {"decoder": 1, "vit": 2}
"""The models, the most expensive first. The ViT gets twice as many steps, as it learns more slowly in cheaper ones."""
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
]
SELECTION_NOTE = (
    "choosing_cost is the relative slowdown of fp32 steps caused by precision selection, with one step in {every} "
    "being measured. It is as noisy as whole steps are. choosing_cost_inside counts only the time in the selection "
    "code. Both use CPU time, which other programs barely affect."
)
SPEEDUP_NOTE = (
    "speedup is the decoder's step time in fp32 divided by that in the dtype that 'auto' chooses, which is {dtype} "
    "here. bf16 runs at {speedup:.2f} times the speed of fp32."
)


class PrecisionSettings(Settings):
    """The options of `bench precision`."""

    seeds: int = Field(default=3, ge=1)
    """Training runs per model and precision."""
    steps: int = Field(default=120, ge=4)
    """Steps per decoder run; the vision transformer takes twice as many."""
    scale: Annotated[str, one_of(["full", "tiny"])] = "full"
    """"full": a decoder of 0.8 M parameters, a vision transformer of 0.2 M. "tiny": for a quick test."""


@dataclass(frozen=True)
class PrecisionMeasurements:
    """The fp32 and mixed-precision losses, the decoder's memory and step times, and the fp16 fault-injection run."""

    pairs: list[Pair]
    costs: Costs
    useful: UsefulSteps


def measure(settings: PrecisionSettings, context: Context) -> PrecisionMeasurements:
    """Train the fp32 and mixed-precision runs on all cores, then measure time and memory in a single worker.

    Raises:
        ClusterError: If a worker failed, for example because the images are missing and cannot be downloaded.
    """
    from trainingkit_lab.bench.suite.precision.training import PrecisionComparison, measure_costs, train_pairs
    from trainingkit_lab.bench.suite.precision.useful_steps import useful_steps

    runs = [
        (name, seed, factor * settings.steps) for name, factor in STEP_FACTORS.items() for seed in range(settings.seeds)
    ]
    workers, pace = min(usable_cores(), len(runs)), ProgressEstimator(context.show)
    shares = gather_here(train_pairs, PrecisionComparison(settings.scale, runs), workers=workers, on_report=pace)
    pairs = sorted((pair for share in shares for pair in share), key=lambda pair: (pair.model, pair.seed))
    costs = run_here(measure_costs, settings.scale, on_report=pace)
    context.show(Status("fp16 on batches with injected overflows and NaNs"))
    return PrecisionMeasurements(pairs, costs, useful_steps())


def summarize(settings: PrecisionSettings, measured: PrecisionMeasurements) -> Result:
    """Build the checks and one row per pair of runs."""
    pairs, costs, useful = measured.pairs, measured.costs, measured.useful
    low_bytes, fp32_bytes = (sum(costs.memory[name].values()) for name in ("few bits", "fp32"))
    checks = [
        make_check("quality_gap", median_interval([pair.gap for pair in pairs]), "<= 0.003"),
        make_check("low_share", median_interval([pair.low for pair in pairs]), ">= 0.8"),
        make_check("ram_saving", 1.0 - low_bytes / fp32_bytes, ">= 0.4", bounds=EXACT),
        make_check("choosing_cost", costs.selection.step_cost(), "<= 0.01"),
        make_check("choosing_cost_inside", costs.selection.inside_cost(), "<= 0.01"),
        make_check("useful_steps", useful.gain, ">= 1.28", bounds=EXACT),
    ]
    faults = asdict(useful) | {name: getattr(useful, name) for name in ("ours", "plain", "steadier")}
    facts = {"steps": settings.steps, "seeds": settings.seeds, "scale": settings.scale, **costs.facts}
    facts |= {"memory_bytes": costs.memory, "planted": faults}
    notes = [*NOTES, SELECTION_NOTE.format(every=costs.selection.every)]
    if costs.bf16_speedups:
        bf16 = median_interval(costs.bf16_speedups)
        facts |= {"auto_dtype": costs.auto_dtype, "bf16_speedup": bf16.value}
        checks.append(make_check("speedup", bf16 if costs.auto_dtype == "bf16" else 1.0, ">= 1.0"))
        notes.append(SPEEDUP_NOTE.format(dtype=costs.auto_dtype, speedup=bf16.value))
    else:
        facts["speedup"] = "not on this machine: its CPU has no bf16 matrix instructions"
    return make_result("precision", checks=checks, rows=list(map(_pair_row, pairs)), facts=facts, notes=notes)


def _pair_row(pair: Pair) -> dict[str, Any]:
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


BENCHMARK = Benchmark(PrecisionSettings, measure, summarize, smallest="--scale tiny --seeds 1 --steps 4")
