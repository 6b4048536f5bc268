"""Translate a compression level into options for `trainingkit train`."""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING

from trainingkit.sync.auto.levels import PLAIN

if TYPE_CHECKING:
    from trainingkit.sync.auto.levels import Level
    from trainingkit.sync.section import SyncSection


def overrides_of(level: Level, sync: SyncSection) -> list[str]:
    """Return the `--set` overrides that change the recipe's `sync` section to this level."""
    changes: dict[str, object] = {"codec": level.setting}
    # Settings that are already on are repeated, because they may come from flags of the codec that is replaced.
    if level.normalise or sync.normalise:
        changes["normalise"] = level.normalise
    if _adds_embeddings(level, sync):
        changes["embeddings"] = True
    if sync.adaptive and not level.normalise:
        changes["adaptive"] = False
    if sync.replay:
        changes["replay"] = ""
    return [f"sync.{name}={json.dumps(value)}" for name, value in changes.items()]


def list_settings_to_delete(level: Level, sync: SyncSection) -> list[str]:
    """Return the settings that must be deleted from the recipe, which `--set` cannot do."""
    return ["sync.warmup_steps"] if level.local_steps and sync.warmup_steps is not None else []


def script_line(level: Level, sync: SyncSection) -> str:
    """Format the `compress` call that selects this level in a script."""
    normalise = ", normalise=True" if level.normalise and not level.local_steps else ""
    optimizer = ", optimizer=optimizer" if level.local_steps else ""
    embeddings = ", embeddings=True" if _adds_embeddings(level, sync) else ""
    return f'In a script: trainingkit.compress(model, "{level.setting}"{normalise}{embeddings}{optimizer})'


def paste_line(level: Level, sync: SyncSection) -> str:
    """Format the shell options for this level, and any recipe edits that are also needed."""
    options = " ".join(f"--set {shlex.quote(text)}" for text in overrides_of(level, sync))
    if out := list_settings_to_delete(level, sync):
        return f"Take {' and '.join(out)} out of the recipe; then, for trainingkit train: {options}"
    return f"For trainingkit train: {options}"


def _adds_embeddings(level: Level, sync: SyncSection) -> bool:
    """Return whether the forecast assumed compressed embeddings, which it does unless the recipe forbids them."""
    return level.codec != PLAIN and sync.embeddings is not False
