"""Resolve the options of `trainingkit plan` that specify the model and the cluster."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.core.paths import user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.planner import Answer, plan
from trainingkit.planner.calibration import calibrate
from trainingkit.planner.interface import find_cluster
from trainingkit.planner.models.presets import preset
from trainingkit.planner.stack import Stack


def bind_inputs(
    model: str | None,
    cluster: str | None,
    run_path: Path | None,
    *,
    overrides: Sequence[str],
    lora: int | None,
    compress_embeddings: bool,
    precision: str,
    stack: Stack | None,
) -> Callable[..., Answer]:
    """Return the planning function with its model and cluster bound. PyTorch is imported only for recipes and runs."""
    resolved_cluster = None if cluster is None else find_cluster(cluster)
    if run_path is not None:
        run = RunFolder.existing(user_path(run_path))
        from trainingkit.config.recipe import as_saved, load_run_recipe
        from trainingkit.trainer.setup.calibration import observe_run
        from trainingkit.trainer.setup.planning import trainer_stack

        observed = observe_run(run, stack)
        resolved_cluster = calibrate(observed, resolved_cluster)
        if model is None:
            model, overrides = str(run.recipe), [*as_saved(run), *overrides]
            precision = observed.job.precision if precision == "bf16" else precision
        elif not _is_recipe(model):  # the fitted speed is relative to the run's software
            stack = trainer_stack(load_run_recipe(run), stack)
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
        from trainingkit.config.recipe import load_recipe
        from trainingkit.trainer.setup.planning import plan_recipe

        flags = ([] if lora is None else [f"lora.rank={lora}"]) + ["sync.embeddings=true"] * compress_embeddings
        return partial(
            plan_recipe, load_recipe(model, [*overrides, *flags]), resolved_cluster, precision=precision, stack=stack
        )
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
        precision=precision,
        stack=stack,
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
    from trainingkit.planner.models.presets import preset_called

    if "/" not in name or name.endswith(".json") or not hub.is_hub_name(name) or preset_called(name) is not None:
        return name
    return dataclasses.replace(find_model(hub.resolve(name, field="--model").path), name=name)
