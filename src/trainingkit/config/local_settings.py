"""Settings that describe one host, such as paths and thread counts, and may therefore differ between hosts."""

from __future__ import annotations

import json
import os
import reprlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.urls import is_url

PATH_KEYS = (
    "model.path",
    "model.ref",
    "lora.adapter",
    "data.path",
    "data.extra_paths",
    "data.sources",
    "data.validation_path",
    "data.tokenizer",
    "data.chat_template",
    "data.ref",
    "precision.policy",
    "sync.replay",
    "balance",
)
"""Settings that can name an input file or folder."""
SOURCE_PATHS = ("path", "validation_path")
"""The keys of an item of `data.sources` that do."""

HOST_KEYS = (
    "name",
    "workers",
    "gpus_per_worker",
    "trackers",
    "memory",
    "run.folder",
    "run.threads",
    "run.device",
    "run.log_every",
    "run.show_choices",
    "run.grace_s",
    "run.restarts",
    "run.min_workers",
    "script.unpad",
    "script.skip_recomputation",
    "script.fuse",
    "script.skip_slow_bf16",
    "script.split_on_oom",
    "script.allow_lost_state",
    "data.cache_size",
    "batch.threads",
    "batch.depth",
    "sync.timeout_s",
    "sync.join_s",
    "snapshot.keep",
    "snapshot.mtbf",
    "snapshot.staging",
    "journal.fsync_s",
    "journal.queue_mb",
    "membership.on_signal",
    "membership.start_s",
    "membership.wait_s",
    "membership.backlog_mb",
)
"""Settings and sections that each host chooses for itself."""

PROJECT_DEPTH = 3
"""How many folders above a run folder are searched for inputs that have moved."""


def flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values of a nested table by dotted key."""
    flat: dict[str, Any] = {}
    for key, value in table.items():
        flat |= flatten(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": value}
    return flat


def as_overrides(settings: Mapping[str, Any]) -> list[str]:
    """Format a mapping from dotted keys to values as `section.key=value` overrides."""
    return [f"{key}={_inline_toml(value)}" for key, value in settings.items()]


def overrides_from(settings: Mapping[str, Any] | Iterable[str] | None) -> list[str]:
    """Convert a Python caller's settings to overrides. A mapping may be nested or have dotted keys."""
    if not isinstance(settings, Mapping):
        return [settings] if isinstance(settings, str) else list(settings or ())
    overrides = []
    for key, given in settings.items():
        try:
            for name, value in flatten({key: given}).items():
                overrides += as_overrides({name: json.loads(json.dumps(value, default=_plain_value))})
                if value is None:
                    raise TypeError("a recipe has no None")
        except (TypeError, ValueError, RecursionError) as error:
            raise ConfigError(
                "A setting has a value that a recipe cannot hold.",
                field=str(key),
                found=reprlib.repr(given),
                expected="a number, a string, a Boolean, a path, or a list or dict of those",
                next_step="Change the value, or omit the setting to keep its default.",
            ) from error
    return overrides


def _plain_value(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else os.fspath(value)


def _inline_toml(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_inline_toml(key)} = {_inline_toml(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_inline_toml, value)) + "]"
    return toml.dump({"value": value}).partition("=")[2].strip()


def covered_by(key: str, names: Iterable[str]) -> bool:
    """Return whether `key` is one of `names`, or lies in a section that they name."""
    return any(key == name or key.startswith(f"{name}.") for name in names)


def input_paths(table: Mapping[str, Any]) -> dict[str, Path]:
    """Return the local inputs of a resolved recipe by key. Their paths are absolute, unlike Hub and module names.

    The items of a list have keys such as `data.extra_paths[0]` and `data.sources[0].path`.
    """
    return {key: Path(name) for key, name in input_names(table).items() if Path(name).is_absolute()}


def input_urls(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the URLs among a resolved recipe's inputs, keyed as in `input_paths`."""
    return {key: name for key, name in input_names(table).items() if is_url(name)}


def input_names(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of every setting that can name an input, keyed as in `input_paths`."""
    settings, paths = flatten(table), {}
    for key in PATH_KEYS:
        value = settings.get(key)
        if not isinstance(value, list):
            paths[key] = value
            continue
        for index, item in enumerate(value):
            if isinstance(item, Mapping):
                paths |= {f"{key}[{index}].{name}": item.get(name) for name in SOURCE_PATHS}
            else:
                paths[f"{key}[{index}]"] = item
    return {key: path for key, path in paths.items() if isinstance(path, str)}


def setting_of(key: str) -> str:
    """Strip the list index from a key of `input_paths`, such as `data.extra_paths[0]`, to get its setting."""
    return key.partition("[")[0]


def with_inputs_at(table: Mapping[str, Any], paths: Mapping[str, Path | str]) -> dict[str, Any]:
    """Return the settings that point a recipe's inputs at new `paths`, which are keyed as in `input_paths`."""
    settings, changed = flatten(table), {}
    for key, path in paths.items():
        name, _, item = key.partition("[")
        if not item:
            changed[name] = str(path)
            continue
        index, _, inner = item.partition("]")
        items = changed.setdefault(name, list(settings[name]))
        items[int(index)] = items[int(index)] | {inner[1:]: str(path)} if inner else str(path)
    return changed


def input_exists(path: Path) -> bool:
    """Return whether an absolute path, glob pattern or `file.py:name` reference leads to a file or folder."""
    file = str(path).rpartition(":")[0]
    if os.access(file if file.endswith(".py") else path, os.F_OK):
        return True
    try:
        return any(Path(path.anchor).glob(str(path.relative_to(path.anchor))))
    except OSError, ValueError:
        return False


def find_moved(path: Path, folders: Iterable[Path]) -> Path | None:
    """Find an input below one of `folders`, preferring the match that keeps most of its old path.

    For `/old/data/a.txt` this tries `old/data/a.txt`, then `data/a.txt`, then `a.txt`.
    """
    folders, parts = list(folders), Path(os.path.normpath(path)).parts
    for start in range(1, len(parts)):
        for folder in folders:
            if input_exists(candidate := folder.joinpath(*parts[start:])):
                return candidate
        if "*" in parts[start]:
            break
    return None


def moved_inputs(table: Mapping[str, Any], run_root: Path) -> dict[str, Path]:
    """Return the new locations of a stored recipe's inputs that were moved together with the run folder."""
    moved = {}
    for key, path in input_paths(table).items():
        # A folder that also contained the old path has not moved, so a file of the same name in it is another file.
        folders = [each for each in run_root.absolute().parents[:PROJECT_DEPTH] if not path.is_relative_to(each)]
        if not input_exists(path) and (new_path := find_moved(path, folders)) is not None:
            moved[key] = new_path
    return moved
