"""Compare the recipe `cluster` with a hand-tuned PyTorch loop in the manner of torchtitan.

Both train the same Llama of 31M parameters, with SmolLM2's vocabulary, from the same weights on the same batches of
Python's standard library. The part `steps` compares step time, memory and loss with AdamW in three layouts, over
loopback. The part `tune` finds the loop's best optimizer and rates. The part `link` slows the link between two
replicas until bf16 gradients take 3.4 times as long as a step's computation, and compares the time to the loop's
validation loss. It needs Linux, two cores and a C++ compiler. The loop's loss curves are cached.

Examples:
  trainingkit bench titan --json titan.json
  trainingkit bench titan --parts steps --layouts tensor --rounds 12
"""

from __future__ import annotations

import math
import os
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context, one_of
from trainingkit_lab.bench.result import Check, Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.stats import median_ratio
from trainingkit_lab.bench.suite.titan import fast_link, slow_link
from trainingkit_lab.bench.suite.titan.fast_link import LAYOUTS, OURS, PLAIN, Timing
from trainingkit_lab.bench.suite.titan.slow_link import Curve, Race, Rates
from trainingkit_lab.bench.suite.titan.workload import WORKLOADS, Inputs
from trainingkit_lab.bench.workers import create_log_folder

PARTS = ("steps", "tune", "link")
MAX_LOSS_GAP = 0.005
"""bf16 rounds differently in the two contenders. Other batches or another update would differ by several percent."""
NOTES = [
    "tensors_mb is the peak of a worker's tensors in a step. resident_mb also has its libraries and host buffers.",
    "loss_gap is the mean relative difference between the training losses of equal steps.",
    "train_s excludes start-up and evaluation. The loop's is its steps times its median step on the slow link.",
]


class TitanSettings(CachedSettings):
    """The options of `bench titan`."""

    UNRECORDED = (*CachedSettings.UNRECORDED, "folder")

    parts: tuple[Annotated[str, one_of(PARTS)], ...] = Field(default=PARTS, min_length=1)
    """Separated by commas: steps, tune and link, which includes tune. Default: all."""
    layouts: tuple[Annotated[str, one_of(LAYOUTS)], ...] = Field(default=tuple(LAYOUTS), min_length=1)
    """The layouts of the part steps: shard, tensor, and shard-tensor, which also checkpoints. Default: all."""
    rounds: int = Field(default=5, ge=1, le=100)
    """Turns of each contender in each layout. An interval needs five."""
    candidates: int = Field(default=len(slow_link.RATES), ge=1, le=len(slow_link.RATES))
    """How many of the loop's optimizers and rates to try. Each takes a whole run."""
    scale: Annotated[str, one_of(WORKLOADS)] = "full"
    """The model: full, or tiny to try the benchmark."""
    folder: Path | None = None
    """Keep the runs' logs and records in this new folder."""


@dataclass
class Measured:
    """The results of the parts that have run."""

    parameters: int
    layouts: dict[str, dict[str, Timing]] = field(default_factory=dict)
    curves: dict[Rates, Curve] = field(default_factory=dict)
    race: Race | None = None


def measure(settings: TitanSettings, context: Context) -> Measured:
    """Run the selected parts.

    Raises:
        ClusterError: If this machine cannot simulate hosts, or a run fails.
    """
    context.show(Status("Preparing the data"))
    inputs = Inputs(WORKLOADS[settings.scale], settings.cache_folder("titan") / settings.scale)
    measured = Measured(inputs.parameters)
    with tempfile.TemporaryDirectory(prefix="titan-") as temporary:
        folder = create_log_folder(settings.folder) if settings.folder else Path(temporary)
        if "steps" in settings.parts:
            for number, name in enumerate(settings.layouts):
                context.show(Status("Timing steps", number / len(settings.layouts), text=name))
                measured.layouts[name] = fast_link.compare(inputs, folder / name, LAYOUTS[name], settings.rounds)
                context.store.stamp(name, inputs.digest)
        if {"tune", "link"} & set(settings.parts):
            context.show(Status("Tuning the plain loop"))
            candidates = slow_link.RATES[: settings.candidates]
            with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
                curves = pool.map(lambda rates: slow_link.cached_curve(context.store, inputs, rates), candidates)
                measured.curves = dict(zip(candidates, curves, strict=True))
        if "link" in settings.parts:
            measured.race = slow_link.race(inputs, folder, measured.curves, context.show)
            context.store.stamp("link", inputs.digest)
    return measured


def summarize(settings: TitanSettings, measured: Measured) -> Result:
    """Check the step time, memory and loss of each layout, and the time to the loop's loss on the slow link."""
    checks: list[Check] = []
    rows: list[dict[str, Any]] = []
    for name, timings in measured.layouts.items():
        row, layout_checks = _summarize_layout(name, timings[OURS], timings[PLAIN])
        rows.append(row)
        checks += layout_checks
    for rates, curve in measured.curves.items():
        rows.append({"part": "tune", **asdict(rates), "loss": round(curve.validation_loss, 4)})
    facts = {"parameters": measured.parameters, **asdict(WORKLOADS[settings.scale])}
    notes = list(NOTES)
    if (race := measured.race) is not None:
        facts |= {"link": race.link, "compute_s": round(race.compute_s, 3)}
        plain = {"steps": race.steps, "loss": race.target, "step_s": race.step_s, "train_s": race.train_s}
        rows.append({"part": "link", "contender": PLAIN, **plain})
        rows += [{"part": "link", "contender": OURS, **run.model_dump()} for run in race.runs]
        if math.isfinite(race.recipe_s):
            checks.append(make_check("sooner@link", race.train_s / race.recipe_s, ">= 2.5", bounds="one run"))
        else:
            notes.append("sooner@link has no value, because no run of the recipe has reached the loop's loss.")
    return make_result("titan", checks=checks, rows=rows, facts=facts, notes=notes)


def _summarize_layout(name: str, ours: Timing, plain: Timing) -> tuple[dict[str, Any], list[Check]]:
    step_ratio = median_ratio(ours.step_s, plain.step_s)
    pairs = list(zip(ours.losses, plain.losses, strict=False))
    loss_gap = statistics.fmean(abs(own / other - 1) for own, other in pairs)
    row: dict[str, Any] = {"part": "steps", "layout": name, "steps": len(pairs), "loss_gap": round(loss_gap, 5)}
    row |= interval_columns(step_ratio, "step_ratio", "step_ratio_low", "step_ratio_high")
    for prefix, timing in (("", ours), ("plain_", plain)):
        row[f"{prefix}step_s"] = round(statistics.median(timing.step_s), 3)
        row[f"{prefix}tensors_mb"] = round(timing.tensor_bytes / 1e6)
        row[f"{prefix}resident_mb"] = round(timing.resident_bytes / 1e6)
        row[f"{prefix}loss"] = round(timing.losses[len(pairs) - 1], 4)
    memory_ratio = ours.tensor_bytes / plain.tensor_bytes
    return row, [
        make_check(f"step_ratio@{name}", step_ratio, "<= 1"),
        make_check(f"memory_ratio@{name}", memory_ratio, "<= 1", bounds="one run"),
        make_check(f"loss_gap@{name}", loss_gap, f"<= {MAX_LOSS_GAP}", bounds="one run"),
    ]


BENCHMARK = Benchmark(
    TitanSettings, measure, summarize, smallest="--scale tiny --parts steps --layouts shard --rounds 1"
)
