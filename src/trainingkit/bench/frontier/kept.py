"""Cache finished runs, each in a JSON file named by a hash of its settings. Interrupted runs are not cached.

Increase `VERSION` when a change affects the results of all runs, or a scheme's `revision` if it affects only that
scheme.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from pathlib import Path
from types import FunctionType
from typing import Any

from pydantic import Field

from trainingkit.bench.cache import keep, read_kept
from trainingkit.bench.frontier.scheme import Scheme
from trainingkit.bench.frontier.task import Task
from trainingkit.core.cachefolder import cache_folder
from trainingkit.core.section import Section

VERSION = 1
NOT_SETTINGS = ("label", "preset", "in_package", "spec", "tasks")
"""Fields of a scheme that do not change what it computes."""


class CachedRun(Section):
    """A cached run. `simulate.Outcome` describes the measurements."""

    task: str = Field(description="name of the task")
    scheme: str = Field(description="name of the scheme")
    seed: int = Field(description="seed of the weights and the data order")
    value: float | None = Field(description="the task's metric; null if the run diverged")
    bits: float = Field(description="bits per parameter and step, in one direction")
    carried_bits: float = Field(description="bits per compressed parameter and step")
    parameters: int = Field(description="number of trainable parameters")
    carried_parameters: int = Field(description="number of compressed parameters")
    diverged_at: int | None = Field(description="the first step without a finite loss")
    losses: list[float] = Field(description="training loss per step")
    seconds: float = Field(description="CPU time of the run")
    settings: dict[str, Any] = Field(description="settings of the task")
    facts: dict[str, Any] = Field(description="description of the data, with its sha256")
    torch: str = Field(default="unknown", description="torch version; missing in older cached runs")


def default_cache() -> Path:
    """Return the default cache folder for runs, data and weights."""
    return cache_folder("frontier")


def path_of(cache: Path, task_name: str, task: Task, scheme: Scheme, seed: int, workers: int) -> Path:
    """Return the path of a run's cache file."""
    counted = {name: value for name, value in settings_to_json(scheme).items() if name not in NOT_SETTINGS}
    if not scheme.revision:
        del counted["revision"]
    settings = {
        "version": VERSION,
        "task": [task_name, task.model_dump()],
        "scheme": counted,
        "seed": seed,
        "workers": workers,
    }
    digest = hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    return cache / "runs" / f"{task_name}-{scheme.name}-{seed}-{digest[:16]}.json"


def read_run(path: Path) -> CachedRun | None:
    """Return the cached run, or None if the file is missing or corrupt."""
    return read_kept(path, CachedRun)


def write_kept(path: Path, run: CachedRun) -> None:
    """Write a run to the cache atomically. Raise ConfigError if that fails."""
    keep(path, json.dumps(run.model_dump(), allow_nan=False) + "\n")


def settings_to_json(setting: Any) -> Any:
    """Convert settings to JSON for the cache key.

    A function is represented by its name, and an object by its type and initial attributes, so coders with equal
    settings have equal keys. A scheme's factories are replaced by the coders that they create.
    """
    if setting is None or isinstance(setting, (bool, int, float, str)):
        return setting
    if isinstance(setting, dict):
        return {str(key): settings_to_json(value) for key, value in setting.items()}
    if isinstance(setting, (list, tuple, set, frozenset)):
        return [settings_to_json(value) for value in setting]
    if isinstance(setting, FunctionType):
        return {"type": "function", "name": setting.__qualname__}
    if isinstance(setting, Scheme):
        values = {field.name: getattr(setting, field.name) for field in dataclasses.fields(setting)}
        values["coder"] = setting.coder()
        values["warmup"] = [(share, make()) for share, make in setting.warmup]
        return settings_to_json(values)
    return {
        "type": type(setting).__qualname__,
        **settings_to_json(getattr(setting, "__dict__", {"text": repr(setting)})),
    }
