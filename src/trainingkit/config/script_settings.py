"""The settings that `trainingkit train SCRIPT` passes to its workers, and that take precedence over the script's."""

from __future__ import annotations

import json
import os
from collections.abc import Callable

from trainingkit.config.local_settings import flatten, overrides_from
from trainingkit.config.recipe import ATTACH_DEFAULTS, KitConfig, load_kit_config
from trainingkit.core import toml

SETTINGS_VARIABLE = "TRAININGKIT_SCRIPT_SETTINGS"
"""The environment variable that holds them as a JSON mapping, nested or with dotted keys."""
COPIED_RESULT_VARIABLE = "TRAININGKIT_COPIED_RESULT"
"""Set for a script that runs only to write the outputs of a run that other hosts have finished."""
NEEDS_ALL_GPUS = "The script's `device_map` needs more than one GPU, but each worker sees only its own."
"""The error after which the launcher starts a single worker instead."""
BEFORE_ATTACH: list[Callable[[], None]] = []
"""Called by `attach`, so that a worker stops waiting for a Trainer."""


def launcher_settings() -> toml.Table:
    """Return the launcher's settings as a nested table, which is empty under any other launcher."""
    return toml.apply_overrides({}, overrides_from(json.loads(os.environ.get(SETTINGS_VARIABLE, "{}"))))


def with_launcher_settings(config: KitConfig, defaults: toml.Table = ATTACH_DEFAULTS) -> tuple[KitConfig, list[str]]:
    """Apply the launcher's settings to a script's own. Also return a notice for each value that they replace."""
    given = launcher_settings()
    if not given:
        return config, []
    own = config.model_dump(include=set(KitConfig.model_fields), exclude_unset=True)
    merged = load_kit_config(toml.overlay(own, given))
    configs = load_kit_config(None, defaults), config, merged
    default, before, after = (flatten(settings.model_dump(mode="json")) for settings in configs)
    return merged, [
        f"Note: the command sets {key} to {after[key]!r}, instead of the script's {before[key]!r}."
        for key in flatten(given)
        if key in before and before[key] not in (default.get(key), after[key])
    ]
