"""Restrict the search to layouts with given settings, as in `--fix tp=8,recompute=full`."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import fields
from typing import get_args

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import report_reading
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Job, Layout, Recompute
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.search.space import Space, layouts

SHARDS = {"none": "0", "ddp": "0", "no": "0", "fsdp": "3", "fullshard": "3", "shardgradop": "2"}
SHARDS |= {f"{word}{stage}": str(stage) for stage in range(4) for word in ("zero", "stage", "zerostage")}
"""Names for the stages of sharding."""
FixedChoices = tuple[tuple[str, str], ...]
NAMES = tuple(f.name for f in fields(Layout) if f.name not in ("shard_group", "codec", "every", "tau"))


def parse_fixed(text: str, *, field: str = "--fix") -> FixedChoices:
    """Parse text such as 'tp=8, recompute=full' into (name, value) pairs.

    Raises:
        ConfigError: If a part has no `=` or does not name a layout setting.
    """
    fixed = []
    for part in text.split(","):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        name = match_choice(name, NAMES) or name
        if not equals or name not in NAMES:
            close = nearest(name, NAMES)
            raise ConfigError(
                "`--fix` does not name a layout setting.",
                field=field,
                found=repr(part.strip()),
                expected="name=value with one of " + ", ".join(NAMES),
                next_step=f"Did you mean {close}=...?" if close else "Write for example tp=8,pp=4.",
            )
        fixed.append((name, _value(name, value)))
    return tuple(fixed)


def _value(name: str, value: str) -> str:
    """Normalize a value, for example "ZeRO-3" to "3" or "FULL" to "full"."""
    known = {"recompute": get_args(Recompute), "schedule": SCHEDULES.names(), "sequence_parallel": ("true", "false")}
    found = SHARDS.get(re.sub(r"[\s_-]", "", value.lower())) if name == "shard" else None
    found = found or match_choice(value, known.get(name, ())) or value.lower()
    if found != value.lower():
        report_reading(f"{name}={value}", found)
    return found


def matches_fixed_settings(fixed: FixedChoices, layout: Layout) -> bool:
    """Return whether a layout matches all fixed settings."""
    return all(str(getattr(layout, name)).lower() == value for name, value in fixed)


def explain_fixed(job: Job, cluster: Cluster, space: Space, fixed: FixedChoices) -> ConfigError | None:
    """Return an error for the first fixed setting that no valid layout has, or None."""
    every = list(layouts(job, cluster, space, Counter()))
    for name, value in fixed:
        legal = sorted({getattr(layout, name) for layout in every})
        if every and value not in {str(one).lower() for one in legal}:
            words = ", ".join(str(one) for one in legal)
            return ConfigError(
                f"No legal layout has {name} = {value}.",
                field=f"--fix {name}",
                found=value,
                expected=f"one of {words}",
                next_step=f"The nearest that works: --fix {name}={_find_closest_value(value, legal)}",
            )
    return None


def _find_closest_value(value: str, legal: list[object]) -> object:
    if value.isdecimal() and all(isinstance(one, int) for one in legal):
        return min((one for one in legal if isinstance(one, int)), key=lambda one: abs(one - int(value)))
    return nearest(value, [str(one) for one in legal]) or legal[0]
