"""What people type, as a table: commands and options, recipe keys, functions with their arguments, exit codes.

    PYTHONPATH=RELEASE/src python tests/released/interface.py > tests/released/interface.json

`interface.json` is the table of the last release, 2ec7229a. `test_interface.py` compares today's with it.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import pkgutil
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic_core import PydanticUndefined

NEEDED = "(needed)"
"""In place of a default."""
NO_COMMAND = ("-", "bench")
"""An app lists options beside its commands, and the benchmarks promise nothing."""
USER_PAGES = ("README.md", "docs/tutorials/*.md", "docs/guides/*.md", "docs/reference/*.md", "examples/**/*.py")


def interface() -> dict[str, Any]:
    """The whole table, of values that JSON can hold."""
    from trainingkit.core import exitcodes

    return {
        "commands": dict(_commands()),
        "recipe": _recipe(),
        "codec": _codec(),
        "names": _names(),
        "attach": _plain(_attach_defaults()),
        "python": {name: _arguments(function) for name, function in _functions()},
        "imports": {path: _signature(pkgutil.resolve_name(path)) for path in documented_imports()},
        "fields": _fields(),
        "exit codes": {name: value for name, value in vars(exitcodes).items() if name.isupper()},
    }


def _commands() -> Iterator[tuple[str, Any]]:
    from trainingkit.cli import make_app

    waiting = [("trainingkit", make_app())]
    while waiting:
        path, app = waiting.pop(0)
        waiting += [(f"{path} {name}", app[name]) for name in app if not name.startswith(NO_COMMAND)]
        if app.default_command is not None:
            yield path, dict(_options(app))


def _options(app: Any) -> Iterator[tuple[str, Any]]:
    for argument in app.assemble_argument_collection():
        default = NEEDED if argument.required else _plain(argument.field_info.default)
        place = argument.index if argument.index is not None else "by name"
        facts = {"default": default, "place": place, "choices": _choices(argument.hint)}
        for name in argument.names or (argument.field_info.name,):
            yield name, facts


def _recipe() -> dict[str, Any]:
    from trainingkit.config.recipe import Recipe
    from trainingkit.data import SOURCES
    from trainingkit.models import MODELS
    from trainingkit.optim import OPTIMIZERS, SCHEDULES
    from trainingkit.trackers import TRACKERS

    table = _keys(Recipe)
    kinds = {"model": MODELS, "data": SOURCES, "optimizer": OPTIMIZERS, "schedule": SCHEDULES, "tracker": TRACKERS}
    for section, registry in kinds.items():
        table |= {f"{section} kind={name}": _keys(registry.get(name)) for name in registry.names()}
    return table


def _codec() -> dict[str, Any]:
    """Parts of `sync.codec` with their settings, whose order counts, too."""
    from trainingkit.codec.packings import PACKINGS
    from trainingkit.codec.quantizers import QUANTIZERS
    from trainingkit.codec.selections import SELECTIONS
    from trainingkit.sync.every import Every

    table = {"every": _in_order(Every)}
    for registry in (SELECTIONS, QUANTIZERS, PACKINGS):
        table |= {name: _in_order(registry.get(name)) for name in registry.names()}
    return table


def _in_order(section: Any) -> dict[str, Any]:
    keys = _keys(section) if hasattr(section, "model_fields") else {}
    return {name: {**facts, "place": place} for place, (name, facts) in enumerate(keys.items())}


def _names() -> dict[str, Any]:
    """Whatever else is called by its name; presets with the text that they stand for."""
    from trainingkit.config.recipe import bundled_recipes
    from trainingkit.planner.cluster.catalog import gpu_names
    from trainingkit.planner.models.lookup import preset_names
    from trainingkit.sync.every import PRESETS
    from trainingkit.tasks import TASKS

    return {
        "recipes": dict.fromkeys(sorted(bundled_recipes()), ""),
        "presets": {name: PRESETS.get(name)() for name in PRESETS.names()},
        "tasks": dict.fromkeys(sorted(TASKS.names()), ""),
        "models": dict.fromkeys(sorted(preset_names()), ""),
        "gpus": dict.fromkeys(sorted(gpu_names()), ""),
    }


def _keys(section: Any) -> dict[str, Any]:
    """Keys of a section, and of those inside it, with their defaults."""
    table: dict[str, Any] = {}
    for name, info in section.model_fields.items():
        if isinstance(info.annotation, type) and issubclass(info.annotation, BaseModel):
            table[name] = _keys(info.annotation)
        else:
            default = info.get_default(call_default_factory=True)
            needed = default is PydanticUndefined
            table[name] = {"default": NEEDED if needed else _plain(default), "choices": _choices(info.annotation)}
    return table


def _attach_defaults() -> Any:
    from trainingkit.config.recipe import load_kit_config

    return load_kit_config(None).model_dump(mode="json")


def _functions() -> Iterator[tuple[str, Any]]:
    """Yield the name and object of each top-level export, and of each public method of the API's classes."""
    import trainingkit
    from trainingkit.planner import Answer
    from trainingkit.sync.contract import Sync
    from trainingkit.tasks import Task
    from trainingkit.trackers import Tracker, TrackerSection
    from trainingkit.trainer.callbacks.base import RunContext
    from trainingkit.trainer.kit import Kit
    from trainingkit.trainer.trainer import FitResult

    for name in trainingkit.__all__:
        yield name, getattr(trainingkit, name)
    extension_points = (trainingkit.Callback, RunContext, Task, Tracker, TrackerSection)
    for owner in (trainingkit.Trainer, Kit, Sync, FitResult, Answer, *extension_points):
        for name, member in inspect.getmembers(owner):
            is_ours = not name.startswith("_") and not (issubclass(owner, BaseModel) and hasattr(BaseModel, name))
            if is_ours and (callable(member) or isinstance(member, property)):
                yield f"{owner.__name__}.{name}", member


def _fields() -> dict[str, Any]:
    """Return the attributes of the values that programs, callbacks, tasks and trackers receive."""
    from trainingkit.core.records import EvalRecord, EventRecord
    from trainingkit.tasks import TaskInput
    from trainingkit.trackers import Point, TrackedRun
    from trainingkit.trainer.callbacks.base import StepMetrics
    from trainingkit.trainer.trainer import FitResult

    table = {}
    for owner in (FitResult, StepMetrics, EvalRecord, EventRecord, TaskInput, Point, TrackedRun):
        if dataclasses.is_dataclass(owner):
            names = [field.name for field in dataclasses.fields(owner)]
        else:
            names = getattr(owner, "_fields", None) or owner.model_fields
        table[owner.__name__] = dict.fromkeys(names, "")
    return table


def documented_interface() -> dict[str, Any]:
    """Return `interface` without the members of `Kit` and `Sync` that the user docs do not mention."""
    table = interface()
    mentioned = set(re.findall(r"[.`](\w+)", _read_user_docs()))
    for name in list(table["python"]):
        owner, _, member = name.partition(".")
        if owner in ("Kit", "Sync") and member not in mentioned:
            del table["python"][name]
    return table


def _read_user_docs() -> str:
    import trainingkit

    root = Path(trainingkit.__file__).parents[2]
    return "\n".join(page.read_text(encoding="utf-8") for pattern in USER_PAGES for page in root.glob(pattern))


def documented_imports() -> list[str]:
    """Return the names, as `module:name`, that the user docs import or list as supported."""
    text = _read_user_docs()
    imports = re.findall(r"from (trainingkit[\w.]*) import ([\w, ]+)", text)
    imports += re.findall(r"(?m)^\| `(trainingkit[\w.]*)` \| (`[\w`, ]+`) \|$", text)
    return sorted({f"{module}:{name}" for module, names in imports for name in re.findall(r"\w+", names)})


def _signature(member: Any) -> dict[str, Any]:
    """Return the arguments of a function or class, and nothing for another value."""
    return _arguments(member) if inspect.isfunction(member) or inspect.isclass(member) else {}


def _arguments(function: Any) -> dict[str, Any]:
    """Arguments with their defaults and places; nothing for a property."""
    if isinstance(function, property):
        return {}
    table: dict[str, Any] = {}
    for place, (name, parameter) in enumerate(inspect.signature(function).parameters.items()):
        fixed = parameter.kind in (parameter.KEYWORD_ONLY, parameter.VAR_KEYWORD)
        free = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        needed = parameter.default is parameter.empty and not free
        default = NEEDED if needed else None if free else _plain(parameter.default)
        table[name] = {"default": default, "place": "by name" if fixed else place}
    return table


def _choices(hint: Any) -> list[Any]:
    """The words that a type allows, where it lists them."""
    if get_origin(hint) is Literal:
        return sorted(get_args(hint), key=str)
    return sorted({word for part in get_args(hint) for word in _choices(part)}, key=str)


def _plain(value: Any) -> Any:
    """A value as JSON has it; functions by their name."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    return getattr(value, "__name__", str(value))


if __name__ == "__main__":
    print(json.dumps(documented_interface(), indent=1))
