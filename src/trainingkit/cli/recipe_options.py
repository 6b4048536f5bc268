"""The options with which `train`, `join`, `resume`, `advise`, `tune`, `verify` and `memory` change a recipe.

A command declares its options with the types here, and `recipe_overrides` translates their values into overrides of
the form section.key=value. Imports are lazy, so that --help is fast.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from trainingkit.core.errors import ConfigError
from trainingkit.core.familiar_names import FAMILIAR_ADVICE, FAMILIAR_KEYS, normalize_name
from trainingkit.core.files import user_path

_RANGE = re.compile(r"(\d+):(\d+)")

Settings = Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)]
DataPaths = Annotated[list[str] | None, Parameter(negative="", consume_multiple=False, json_list=False)]
"""A `--data` that may be repeated."""
OtherModel = Annotated[
    str | None, Parameter(help="A pretrained model to use instead of the recipe's: a folder or a Hub name.")
]
OtherData = Annotated[
    str | None, Parameter(help="The data to use instead of the recipe's: a file, a folder or a Hub dataset.")
]


def translate_familiar_options(words: Sequence[str]) -> list[str]:
    """Replace options with TRL's names, such as `--lr 1e-4`, by `--set` in the arguments of `train` or `resume`.

    A script's command is returned unchanged, because such options are meant for the script.

    Raises:
        ConfigError: If such an option lacks its value, or has no recipe key with the same values.
    """
    if _names_script(words):
        return list(words)
    translated: list[str] = []
    remaining = iter(words)
    for word in remaining:
        option, equals, value = word.partition("=")
        name = normalize_name(option) if option.startswith("--") else ""
        if name in FAMILIAR_ADVICE:
            raise ConfigError(f"There is no option `{option}`.", field=option, next_step=FAMILIAR_ADVICE[name])
        if name not in FAMILIAR_KEYS:
            translated.append(word)
            continue
        if not equals:
            value = next(remaining, "")
        if not value or value.startswith("--"):
            advice = f"Add the value of the recipe key {FAMILIAR_KEYS[name]}."
            raise ConfigError(f"`{option}` needs a value.", field=option, next_step=advice)
        if name == "output_dir":  # A folder's name may look like a number.
            value = json.dumps(value, ensure_ascii=False)
        translated += ["--set", f"{FAMILIAR_KEYS[name]}={value}"]
    return translated


def _names_script(words: Sequence[str]) -> bool:
    """Return whether the arguments of `train` name a script, a module or an installed command."""
    from trainingkit.launch.workers.program import MODULE_OPTION, is_program

    if {"--", "--module", MODULE_OPTION}.intersection(words):
        return True
    if not words or not (any(word.endswith(".py") for word in words) or is_program(words[0])):
        return False
    from trainingkit.config.recipe import bundled_recipes

    return words[0] not in bundled_recipes()


def recipe_overrides(
    recipe: str,
    *,
    model: str | None = None,
    data: str | Sequence[str] | None = None,
    validation_data: str | None = None,
    task: str | None = None,
    size: str | None = None,
    tokens: str | None = None,
    tokenizer: str | None = None,
    plan: str | None = None,
    from_run: str | None = None,
    step: int | None = None,
    hosts: int = 1,
    workers: int | str | None = None,
    grace: str | None = None,
    tune: bool = True,
    settings: Sequence[str] | None = None,
) -> list[str]:
    """Translate command-line options into recipe overrides. `settings` come last, so they take precedence."""
    from trainingkit.config.local_settings import as_overrides
    from trainingkit.config.recipe import source_overrides

    targets = {"pretrain.size": size, "pretrain.tokens": tokens}
    return [
        *source_overrides(recipe, model=model, data=data),
        *path_overrides({"data.validation_path": validation_data, "data.tokenizer": tokenizer}),
        *as_overrides({key: value for key, value in targets.items() if value is not None}),
        *([] if task is None else [f"data.task={task}"]),
        *phase_overrides(from_run, step),
        *plan_overrides(plan, hosts),
        *run_overrides(workers=workers, grace=grace, tune=tune, settings=settings, recipe=recipe),
    ]


def phase_overrides(from_run: str | None, step: int | None) -> list[str]:
    """Translate `--from` and `--step`."""
    from trainingkit.cli.options import resolve_name
    from trainingkit.config.local_settings import as_overrides
    from trainingkit.core.urls import check_url, is_url

    if from_run is None:
        if step is not None:
            advice = "Add --from RUN. To set the length of a run, use --steps."
            raise ConfigError("`--step` needs `--from`.", field="--step", next_step=advice)
        return []
    run = check_url(from_run, field="--from") if is_url(from_run) else str(resolve_name(user_path(from_run)))
    return as_overrides({"phase.run": run} | ({} if step is None else {"phase.step": step}))


def run_overrides(
    *,
    workers: int | str | None,
    grace: str | None = None,
    tune: bool = True,
    settings: Sequence[str] | None,
    recipe: str | None = None,
) -> list[str]:
    """Translate the options that apply to recipes and scripts alike."""
    from trainingkit.core.units import parse_seconds

    return [
        *workers_overrides(workers, recipe),
        *([] if grace is None else [f"run.grace_s={parse_seconds(grace, field='--grace')}"]),
        *([] if tune else ["run.tune=false"]),
        *(settings or []),
    ]


def path_overrides(paths: Mapping[str, str | Sequence[str] | None]) -> list[str]:
    """Return overrides for the paths that are not None. `./name` is made absolute, unlike a Hub name."""
    from trainingkit.config.local_settings import as_overrides

    settings = {}
    for key, given in paths.items():
        names = [given] if isinstance(given, str) else given or []
        if anchored := [str(Path(name).absolute()) if name.startswith("./") else name for name in names]:
            settings[key] = anchored if len(anchored) > 1 else anchored[0]
    return as_overrides(settings)


def workers_overrides(workers: int | str | None, recipe: str | None = None) -> list[str]:
    """Translate `--workers N` or `--workers MIN:MAX`. A range allows MAX - MIN restarts, unless `recipe` has more."""
    if workers is None:
        return []
    if isinstance(workers, int) or workers.isdecimal():
        return [f"workers={workers}"]
    match = _RANGE.fullmatch(workers)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise ConfigError(
            "`--workers` must be a whole number or a range such as 2:4.",
            field="--workers",
            found=repr(workers),
            expected="a number of workers, or MIN:MAX",
            next_step="For example: --workers 4",
        )
    minimum, maximum = int(match[1]), int(match[2])
    restarts = max(maximum - minimum, 0 if recipe is None else _read_restarts(recipe))
    return [f"workers={maximum}", f"run.min_workers={minimum}", f"run.restarts={restarts}"]


def _read_restarts(recipe: str) -> int:
    """Return the `run.restarts` that a recipe sets or inherits, or 0. The recipe has not been validated yet."""
    from trainingkit.config.recipe import bundled_recipes, find_recipe
    from trainingkit.core import toml

    run = toml.load(find_recipe(recipe), named=bundled_recipes()).get("run")
    restarts = run.get("restarts") if isinstance(run, dict) else None
    return restarts if isinstance(restarts, int) else 0


def plan_overrides(path: str | None, hosts: int = 1) -> list[str]:
    """Translate `--plan`, or raise `ConfigError` if the file is not a plan that `train` can run."""
    if path is None:
        return []
    from trainingkit.planner import launch

    table = _read_plan(path)
    settings = launch.train_settings(table)
    if hosts > 1:  # `workers` counts only this host's ranks
        listed = table.get("cluster", {}).get("hosts", [])
        settings["workers"] = listed[0]["devices"] if len(listed) == hosts else max(1, settings["workers"] // hosts)
    return launch.as_overrides(settings)


def planned_hosts(path: str) -> int:
    """Return the number of hosts for which a plan was made."""
    cluster = _read_plan(path).get("cluster", {})
    return len(cluster.get("hosts", ())) or cluster.get("nodes", 1)


def _read_plan(path: str) -> dict[str, Any]:
    from trainingkit.core import toml
    from trainingkit.planner import launch

    try:
        table = toml.read(user_path(path), field="--plan")
    except OSError as error:
        raise ConfigError(
            f"The plan cannot be read: {error.strerror}.",
            field="--plan",
            found=path,
            next_step="Write it with `trainingkit plan -o`, in a folder that every host sees.",
        ) from error
    layout = table.get("layout")
    obstacle = "it has no table [layout]"
    if isinstance(layout, dict):
        obstacle = launch.obstacle(layout, table["job"]["global_batch"])
    if obstacle is not None:
        raise ConfigError(
            f"`train` cannot run this plan: {obstacle}.",
            field="--plan",
            found=path,
            expected="a file from `trainingkit plan -o`, with `runs_with_train = true`",
            next_step="Run `trainingkit plan` again with that choice.",
        )
    return table
