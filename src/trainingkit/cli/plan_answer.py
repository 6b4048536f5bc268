"""Answer `trainingkit plan`: resolve the model and the cluster, and print the ranked plans with their explanation.

This is separate from the command's module so that other commands do not import the planner.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.cli.host_options import LARGE_JOB_ADVICE, MAX_HOSTS
from trainingkit.cli.output import print_table
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import is_url
from trainingkit.planner import Answer, plan
from trainingkit.planner.calibration import calibrate
from trainingkit.planner.explain import FASTEST_ALONE, MIN_SPEEDUP, WITHOUT_SLOWEST
from trainingkit.planner.interface import find_cluster
from trainingkit.planner.layout import Stack, stack_table
from trainingkit.planner.models.lookup import preset
from trainingkit.planner.output import describe_layout, fit_answer, limits, train_options
from trainingkit.report.plan_tables import alternatives_table, failures_table, neighbors_table, plans_table


def bind_inputs(
    model: str | None,
    cluster: str | None,
    run_path: Path | None,
    *,
    overrides: Sequence[str],
    lora: int | None,
    compress_embeddings: bool,
    precision: str | None,
    stack: Stack | None,
    any_trainer: bool,
) -> Callable[..., Answer]:
    """Return the planning function with its model and cluster bound. PyTorch is imported only for recipes and runs."""
    resolved_cluster = None if cluster is None else find_cluster(cluster)
    stored = None
    if run_path is not None:
        run = RunFolder.existing(user_path(run_path))
        from trainingkit.trainer.setup.planning import observe_run

        observed = observe_run(run, stack)
        resolved_cluster = calibrate(observed, resolved_cluster)
        if model is None:
            model = str(run.recipe)
            stored = run
            precision = precision or observed.job.precision
        elif not _is_recipe(model):  # the fitted speed is relative to the run's software
            measured = stack_table(observed.job.software, observed.job.precision)
            measured.pop("fp8_scaling", None)  # The other model may have another precision.
            stack = Stack(**measured)
    if model is None or resolved_cluster is None:
        option = "--model" if model is None else "--cluster"
        raise ConfigError(
            f"`{option}` is required.",
            field=option,
            found="nothing",
            expected="--model and --cluster, or --calibrate RUN",
            next_step="For example: trainingkit plan --model llama3-8b --cluster h100:2x8",
        )
    if _is_recipe(model):
        from trainingkit.config.recipe import load_recipe, load_run_recipe
        from trainingkit.trainer.setup.planning import plan_recipe

        flags = ([] if lora is None else [f"lora.rank={lora}"]) + ["sync.embeddings=true"] * compress_embeddings
        settings = [*overrides, *flags]
        recipe = load_recipe(model, settings) if stored is None else load_run_recipe(stored, settings)
        return partial(plan_recipe, recipe, resolved_cluster, precision=precision, stack=stack, any_trainer=any_trainer)
    if overrides:
        raise ConfigError(
            "`--set` applies only to a recipe.",
            field="--set",
            found=f"--model {model}",
            expected="a recipe as --model",
            next_step="Remove --set, or pass a recipe.",
        )
    shape = model if user_path(model).exists() else _preset_or_hub_model(model)
    return partial(
        plan,
        shape,
        resolved_cluster,
        precision=precision or "bf16",
        stack=stack,
        any_trainer=any_trainer,
        lora=lora or 0,
        compress_embeddings=compress_embeddings,
    )


def _is_recipe(model: str) -> bool:
    if user_path(model).suffix == ".toml":
        return True
    if user_path(model).exists() or preset(model) is not None:
        return False
    from trainingkit.config.recipe import bundled_recipes

    return model in bundled_recipes()


def _preset_or_hub_model(name: str) -> Any:
    """Return the preset that `name` refers to, or else the shape of the Hub model OWNER/NAME from its config.json."""
    from trainingkit.core import hub
    from trainingkit.planner.models import find_model
    from trainingkit.planner.models.lookup import match_preset

    is_on_hub = "/" in name and not name.endswith(".json") and hub.is_hub_name(name) and match_preset(name) is None
    if not (is_on_hub or is_url(name)):
        return name
    return dataclasses.replace(find_model(hub.resolve(name, field="--model").path), name=name)


def print_answer(answer: Answer, target_tokens: float | None, *, explain: bool, mtbf_s: float | None = None) -> None:
    """Print the plans. `explain` adds similar layouts and the rules that excluded others."""
    print_table(plans_table(answer, target_tokens))
    verdict, needs = fit_answer(answer.best)
    sys.stdout.write(f"Plan 1: {describe_layout(answer.best)}.\nDoes it fit? {verdict}. {needs}\n")
    _print_fewer_hosts(answer)
    reasons = answer.reasons()
    if explain:
        print_table(neighbors_table(answer))
    shown = reasons if explain else [line for line in reasons if not line.startswith("Excluded ")]
    for line in (*shown, *limits(answer, target_tokens)):
        sys.stdout.write(line + "\n")
    if answer.alternatives():
        sys.stdout.write("\n")
        print_table(alternatives_table(answer))
    if mtbf_s is not None:
        sys.stdout.write("\n")
        print_table(failures_table(answer, mtbf_s))
    _print_train_options(answer)
    if not explain:
        sys.stdout.write("Add --explain to compare similar layouts and see why others were excluded.\n")


def _print_fewer_hosts(answer: Answer) -> None:
    """Print a note if an alternative plan with fewer hosts would be faster."""
    speedups = {
        each.name: each.plan.tokens_per_s / answer.best.tokens_per_s
        for each in answer.alternatives()
        if each.plan and each.name in (FASTEST_ALONE, WITHOUT_SLOWEST)
    }
    name, speedup = max(speedups.items(), key=lambda item: item[1], default=("", 0.0))
    if speedup > MIN_SPEEDUP:
        sys.stdout.write(f'These plans use all hosts. The alternative "{name}" is {speedup:.1f} times as fast.\n')


def _print_train_options(answer: Answer) -> None:
    """Print the command-line options for each plan that comes with its complete settings."""
    named = [("plan 1", answer.best), *((each.name, each.plan) for each in answer.alternatives())]
    complete = [(name, plan) for name, plan in named if plan and plan.job.trainer and plan.job.trainer.overrides_recipe]
    lines = [f"  {name}: {train_options(plan)}\n" for name, plan in complete]
    if lines:
        sys.stdout.write("\nOptions for `trainingkit train RECIPE` on the first host:\n" + "".join(lines))
        if answer.cluster.host_count > MAX_HOSTS:
            sys.stdout.write(f"--hosts starts up to {MAX_HOSTS} machines. {LARGE_JOB_ADVICE}\n")
        elif any("--hosts" in line for line in lines):
            sys.stdout.write(
                "The prediction assumes direct connections. In a trusted network, add --trusted-network.\n"
            )
