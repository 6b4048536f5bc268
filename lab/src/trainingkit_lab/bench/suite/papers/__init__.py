"""Compare the defaults of `pretrain` with a plain PyTorch loop that has a published recipe and a tuned rate.

The part `recipes` trains GPT, a mixture of experts, BERT, ResNet and ViT in one process, with equal models, batches and
steps. TrainingKit also trains for a half and a quarter of the steps, which shows how many it needs. The part `experts`
trains two mixtures with `cluster` on four ranks, over a slow link and through a kill, and compares them with dense
models of the same active size. It needs Linux.

The data is the Debian packages dataset-fashion-mnist and wordnet-base, which are downloaded. No result is a time, so
the machine may be busy. Finished runs are cached, so an interrupted command resumes.

Examples:
  trainingkit bench papers --json papers.json
  trainingkit bench papers --workloads resnet,vit --steps 3000
  trainingkit bench papers --part experts --link 100mbit
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from statistics import fmean
from typing import TYPE_CHECKING, Annotated, Any, Self

from pydantic import Field, model_validator

from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context, one_of, parsed_by, require_choice
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.suite.papers.workloads import DENSE, WORKLOADS, Workload
from trainingkit_lab.netlab import parse_rate

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.papers.runs import Runs

RECIPES, EXPERTS = "recipes", "experts"
EXPERT_STEPS = 2000
"""The length of the part `experts`. After 500 steps, the plain loop's mixtures are not yet ahead of dense models."""
DEFAULT_WORKLOADS = {RECIPES: ("gpt", "qwen3-moe", "bert", "resnet", "vit"), EXPERTS: tuple(DENSE)}
STEP_SHARES = (1.0, 0.5, 0.25)
MEAN, WORST = "mean over seeds", "worst seed"
NOTES = {
    RECIPES: [
        "An error is the validation loss for text, and the percentage of wrong classes for images. Lists are by seed.",
        "step_share is the share of the steps at which TrainingKit's mean error equals the plain loop's. It is "
        "interpolated between whole runs, each with its own schedule, and is never reported as less than a quarter.",
    ],
    EXPERTS: [
        "Lists are by seed. The dense model trains in one process, without compression or a kill.",
        "least_load is the load of the idlest expert of any layer at the end of the run, relative to an equal share.",
    ],
}


class PapersSettings(CachedSettings):
    """The options of `bench papers`."""

    part: Annotated[str, one_of(DEFAULT_WORKLOADS)] = RECIPES
    """recipes or experts."""
    workloads: tuple[Annotated[str, one_of(WORKLOADS)], ...] | None = Field(default=None, min_length=1)
    """Separated by commas: gpt, qwen3-moe, deepseek-v3, bert, resnet and vit. Default: those of the part."""
    steps: int | None = Field(default=None, ge=8)
    """Steps of each run. Default: 500 to 1,200, depending on the workload, and 2,000 for the part experts."""
    seeds: int = Field(default=3, ge=1)
    """Runs of each kind. The first seed also tunes the plain loop."""
    link: Annotated[str, parsed_by(parse_rate)] = "20mbit"
    """For the part experts: the rate of each host's link."""
    delay: Annotated[str, parsed_by(parse_seconds)] = "10ms"
    """For the part experts: the one-way delay between the hosts."""

    @model_validator(mode="after")
    def _require_mixtures(self) -> Self:
        if self.part == EXPERTS:
            for name in self.workloads or ():
                require_choice(name, DENSE, "--workloads")
        return self

    def sized(self, workload: Workload) -> Workload:
        """Return a workload with the steps that were asked for."""
        default_steps = EXPERT_STEPS if self.part == EXPERTS else workload.steps
        return replace(workload, steps=self.steps or default_steps)


def measure(settings: PapersSettings, context: Context) -> list[dict[str, Any]]:
    """Train the runs that are not cached, and return one row for each workload."""
    from trainingkit_lab.bench.suite.papers.runs import Runs

    runs = Runs(context, settings.cache_folder("papers"), settings.cache_folder("tasks"))
    compare = _compare_with_plain_loop if settings.part == RECIPES else _compare_with_dense
    return [compare(settings, runs, name) for name in settings.workloads or DEFAULT_WORKLOADS[settings.part]]


def _compare_with_plain_loop(settings: PapersSettings, runs: Runs, name: str) -> dict[str, Any]:
    workload = settings.sized(WORKLOADS[name])
    seeds = range(settings.seeds)
    row = {"workload": name, "steps": workload.steps, "batch": workload.batch}
    row |= _plain_columns(runs, workload, seeds, "plain")
    target = fmean(row["plain"])
    errors = {}
    for share in STEP_SHARES:
        shortened = replace(workload, steps=round(share * workload.steps))
        row[f"ours_x{share:g}"] = [runs.ours(shortened, seed) for seed in seeds]
        errors[share] = fmean(row[f"ours_x{share:g}"])
        if errors[share] > target:
            break
    return row | {"step_share": step_share(errors, target)}


def _compare_with_dense(settings: PapersSettings, runs: Runs, name: str) -> dict[str, Any]:
    from trainingkit_lab.bench.suite.papers.four_ranks import train_through_kill

    mixture = settings.sized(WORKLOADS[name])
    dense = settings.sized(DENSE[name])
    seeds = range(settings.seeds)
    row = {"workload": name, "steps": mixture.steps, "batch": mixture.batch}
    row |= _plain_columns(runs, mixture, seeds, "plain") | _plain_columns(runs, dense, seeds, "plain_dense")
    row["dense"] = [runs.ours(dense, seed) for seed in seeds]
    outcomes = [train_through_kill(runs, mixture, seed, settings.link, settings.delay).model_dump() for seed in seeds]
    return row | {key: [outcome[key] for outcome in outcomes] for key in outcomes[0]}


def _plain_columns(runs: Runs, workload: Workload, seeds: range, prefix: str) -> dict[str, Any]:
    tuned = runs.tune(workload)
    return {
        prefix: [runs.plain(workload, seed, tuned.rate, augments=tuned.augments) for seed in seeds],
        f"{prefix}_rate": tuned.rate,
        f"{prefix}_augments": tuned.augments,
        f"{prefix}_grid": ", ".join(f"{rate:g}: {error:.3f}" for rate, error in sorted(tuned.errors.items())),
    }


def step_share(errors: Mapping[float, float], target: float) -> float | None:
    """Return the share of the steps at which the error equals `target`, or None if even the whole run misses it.

    Args:
        errors: The final error by share of the steps. It is taken to be linear in the logarithm of the share.
    """
    shares = sorted(errors, reverse=True)
    if errors[shares[0]] > target:
        return None
    for longer, shorter in pairwise(shares):
        if errors[shorter] > target:
            position = (target - errors[longer]) / (errors[shorter] - errors[longer])
            return longer * math.pow(shorter / longer, position)
    return shares[-1]


def summarize(settings: PapersSettings, rows: list[dict[str, Any]]) -> Result:
    """Check each workload against the plain loop, or each mixture against its dense model."""
    make_checks = _recipe_checks if settings.part == RECIPES else _expert_checks
    checks = [check for row in rows for check in make_checks(row)]
    return make_result("papers", checks=checks, rows=rows, notes=NOTES[settings.part])


def _recipe_checks(row: Mapping[str, Any]) -> list[Check]:
    name = row["workload"]
    checks = [make_check(f"error_ratio@{name}", fmean(row["ours_x1"]) / fmean(row["plain"]), "<= 1", bounds=MEAN)]
    if row["step_share"] is not None:
        checks.append(make_check(f"step_share@{name}", row["step_share"], "<= 0.5", bounds=MEAN))
    return checks


def _expert_checks(row: Mapping[str, Any]) -> list[Check]:
    def worst_ratio(mixture: str, dense: str) -> float:
        return max(own / other for own, other in zip(row[mixture], row[dense], strict=True))

    name = row["workload"]
    return [
        make_check(f"plain_to_dense@{name}", worst_ratio("plain", "plain_dense"), "<= 1", bounds=WORST),
        make_check(f"cluster_to_dense@{name}", worst_ratio("loss", "dense"), "<= 1", bounds=WORST),
        make_check(f"least_load@{name}", min(row["least_load"]), ">= 0.25", bounds=WORST),
    ]


BENCHMARK = Benchmark(PapersSettings, measure, summarize, smallest="--workloads vit --steps 8 --seeds 1")
