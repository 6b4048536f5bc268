"""Keep a received recipe from choosing which of a joining host's files are read.

Otherwise a run's owner could name a lender's private files, and learn their contents from gradients or error messages.
A host reads only what its user has named, what lies in the folder in which `join` runs, and files whose contents the
offering host has too. The offer proves that with their digest. Likewise, it must know the commit of a repository on the
Hub, which may be private to this host's login.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Container, Mapping
from pathlib import Path, PurePath
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.config.local_settings import flatten, input_exists, input_names, input_paths, setting_of
from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.files import cache_folder, user_path
from trainingkit.core.urls import is_url
from trainingkit.data.files import digest_files
from trainingkit.launch.sharing.shared_data import input_files


def input_digests(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the digests of a resolved recipe's local inputs, keyed as in `input_paths`."""
    per_host = bool(flatten(table).get("data.per_host"))
    # Other hosts must learn nothing about per-host data.
    inputs = {key: path for key, path in input_paths(table).items() if not (per_host and key.startswith("data."))}
    return {key: digest for key, path in inputs.items() if (digest := _digest(key, path))}


def may_read(key: str, path: Path, digest: str | None) -> bool:
    """Return whether a received recipe may use this host's `path`, given the offer's digest of that input."""
    if key.endswith(".ref"):  # The user has allowed code, which can read anything.
        return True
    return _is_in_working_folder(path) or (bool(digest) and _digest(key, path) == digest)


def refuse_other_paths(table: Mapping[str, Any], explicit: Container[str], allowed: Container[str]) -> None:
    """Raise ConfigError if a validated recipe leads to other files, such as by a relative path or by a subset.

    Args:
        explicit: The settings that this host's user has given.
        allowed: The paths that this host has located or downloaded itself.
    """
    has_own_data = "data.path" in explicit
    for key, name in input_names(table).items():
        setting = setting_of(key)
        is_named = setting in explicit or (has_own_data and setting in ("data.extra_paths", "data.sources"))
        if is_named or name in allowed or is_url(name):
            continue
        path = user_path(name).absolute()
        is_local = input_exists(path) or glob.has_magic(name)
        if is_local and not may_read(key, path, None):
            raise _foreign_path_error(setting, name)
        # A name without an owner is a keyword, such as "chatml", or a public repository.
        if not is_local and "/" in name and hub.is_hub_name(name) and not hub.is_commit(_revision_of(table, key)):
            raise _foreign_path_error(setting, name)

    data = table.get("data", {})
    subsets = {"data.subset": [data.get("subset")]}
    subsets["data.sources"] = [source.get("subset") for source in data.get("sources") or ()]
    for setting, names in subsets.items():
        for name in filter(None, names):
            if setting not in explicit and not _is_visible_below(PurePath(str(name))):
                raise _foreign_path_error(setting, str(name))


def _revision_of(table: Mapping[str, Any], key: str) -> str | None:
    """Return the revision beside a name, such as `data.validation_revision` for `data.validation_path`."""
    owner, _, name = key.rpartition(".")
    revision = name.replace("path", "revision") if name.endswith("path") else f"{name}_revision"
    if owner.startswith("data.sources["):
        return table["data"]["sources"][int(owner.removeprefix("data.sources[")[:-1])].get(revision)
    return table.get(owner, {}).get(revision)


def _digest(key: str, path: Path) -> str | None:
    with contextlib.suppress(TrainingKitError, OSError):
        if files := input_files(key, path):
            return digest_files(files)
    return None


def _is_in_working_folder(path: Path) -> bool:
    """Return whether the user has put a path at the run's disposal, by running `join` in a folder that contains it."""
    folder = Path.cwd()
    # A terminal starts in the home folder, so running there expresses no choice.
    if user_path("~").resolve().is_relative_to(folder) or ".." in path.parts or not path.is_relative_to(folder):
        return False
    matches = [path] if os.path.lexists(path) else map(Path, glob.iglob(str(path), recursive=True))  # noqa: PTH207
    other_runs = (folder / "runs", cache_folder("data").parent)
    for match in matches:
        is_of_other_runs = any(match.is_relative_to(each) or each.is_relative_to(match) for each in other_runs)
        if is_of_other_runs or not _is_visible_below(match.relative_to(folder)):
            return False
    return True


def _is_visible_below(path: PurePath) -> bool:
    return not path.is_absolute() and not any(part.startswith(".") for part in path.parts)


def _foreign_path_error(setting: str, name: str) -> ConfigError:
    return ConfigError(
        "The received recipe would read files that this host's user has not offered.",
        field=printable(setting),
        found=printable(repr(name)),
        next_step=printable(f"If the run's members may learn their contents, join again with --set {setting}=PATH."),
    )
