"""Translate a plan into settings for `trainingkit train`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.schedule.registry import TrainerSchedule


def recipe_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recipe settings, by section, for a plan from `output.plan_table`.

    Micro-batches become pipeline micro-batches if there is a pipeline, and gradient accumulation otherwise. ZeRO stages
    1 and 2 run as full sharding. If the plan has a `[sync]` table, that table takes precedence over the layout.
    """
    layout, batch = table["layout"], table["job"]["global_batch"]
    micro_batches = max(1, round(batch / (layout["dp"] * layout["micro_batch"])))
    pipelined = layout["pp"] > 1
    settings: dict[str, Any] = {
        "workers": layout["tp"] * layout["pp"] * layout["dp"] * layout["cp"],
        "parallel": parallel_settings(layout) | {"micro_batches": micro_batches if pipelined else 1},
        "batch": {"size": layout["micro_batch"] * (micro_batches if pipelined else 1)},
        "step": {"accumulate": 1 if pipelined else micro_batches},
    }
    if layout["codec"] != "none" or layout["every"] > 1:
        codec = layout["codec"] if layout["codec"] != "none" else "all|fp32"
        settings["sync"] = {"codec": f"every({layout['every']})|{codec}" if layout["every"] > 1 else codec}
    settings |= {name: table[name] for name in ("sync", "lora", "precision") if name in table}
    return settings


def train_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return `recipe_settings` for a run that keeps the plan's global batch, also if it resumes in another layout."""
    settings = recipe_settings(table)
    batch = {"global": table["job"]["global_batch"], **settings["batch"]}
    return settings | {"batch": batch, "step": {"accumulate": 1}}


def parallel_settings(layout: Mapping[str, Any]) -> dict[str, Any]:
    """Return a layout's `[parallel]` settings, except for the number of micro-batches."""
    shards = _weight_shards(layout) // layout["cp"]  # The trainer counts the context ranks apart.
    settings = {
        "replicate": layout["dp"] // shards,
        "shard": shards,
        "context": layout["cp"],
        "tensor": layout["tp"],
        "pipeline": layout["pp"],
        "expert": layout["ep"],
        "schedule": "1f1b",
        "recompute": layout["recompute"],
    }
    if layout["pp"] > 1 and (schedule := _trainer_schedule(layout)):
        settings |= {"schedule": schedule.name, "chunks": layout["virtual"]}
    return settings


def _weight_shards(layout: Mapping[str, Any]) -> int:
    """Return the data and context ranks over which the trainer shards weights. It always uses the context ranks."""
    return (layout["shard_group"] or layout["dp"] * layout["cp"]) if layout["shard"] else layout["cp"]


def as_overrides(settings: Mapping[str, Any]) -> list[str]:
    """Format the result of `recipe_settings` as `section.key=value` overrides."""
    nested = {key: values for key, values in settings.items() if isinstance(values, Mapping)}
    flat = {f"{section}.{key}": each for section, values in nested.items() for key, each in values.items()}
    flat["parallel.auto"] = False
    return [f"{key}={json.dumps(each)}" for key, each in {"workers": settings["workers"], **flat}.items()]


def obstacle(layout: Mapping[str, Any], samples: int | None = None) -> str | None:
    """Return why `trainingkit train` cannot run a layout, or None. `samples` is the global batch size, if known."""
    return next(_unsupported_reasons(layout, samples), None)


def _unsupported_reasons(layout: Mapping[str, Any], samples: int | None) -> Iterator[str]:
    shards = _weight_shards(layout)
    if shards % layout["cp"]:
        yield "its shard groups do not hold whole groups of context ranks; use --fix cp=1"
    if layout["pp"] > 1:
        yield from _unsupported_pipeline_reasons(layout, samples)
    if layout["ep"] > 1 and (layout["tp"] > 1 or shards % layout["ep"]):
        yield "it uses expert parallelism without full sharding; use --fix shard=3,tp=1"
    if layout["dp"] * layout["cp"] % shards:
        yield "its shard group size does not divide the data-parallel degree"


def _unsupported_pipeline_reasons(layout: Mapping[str, Any], samples: int | None) -> Iterator[str]:
    schedule = _trainer_schedule(layout)
    if schedule is None:
        yield f"the trainer has no schedule {layout['schedule']!r}; use --fix schedule=1f1b"
        return
    if not schedule.runs_chunks(layout["virtual"]):
        fix = f"--fix virtual={schedule.chunks}"
        yield f"the trainer's {schedule.name!r} schedule has {schedule.chunks} chunks of layers per stage; use {fix}"
    count = max(1, round(samples / (layout["dp"] * layout["micro_batch"]))) if samples else layout["pp"]
    if needed := schedule.lacking(layout["pp"], count):
        fix = "a larger --global-batch"
        yield f"the {schedule.name!r} schedule gets {count} micro-batches but needs {needed}; use {fix}"


def _trainer_schedule(layout: Mapping[str, Any]) -> TrainerSchedule | None:
    known = SCHEDULES.find(layout["schedule"])
    return None if known is None else SCHEDULES.get(known).trained
