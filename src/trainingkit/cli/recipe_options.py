"""Validate the options of `train`, `join` and `resume`, and translate them into recipe overrides."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.cluster.network import Address, parse_address
from trainingkit.cluster.rank import find_place
from trainingkit.config.local_settings import as_overrides
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.units import parse_seconds

MAX_HOSTS = 64
_HOSTS = re.compile(r"(?:(\d{1,9}):)?([-+]?\d{1,9})")
_RANGE = re.compile(r"(\d+):(\d+)")


@dataclass(frozen=True)
class HostOptions:
    """The values of `--hosts` and `--listen`. For a range, `count` is MAX and `fewest` is MIN; otherwise that is 0."""

    count: int
    listen: Address
    fewest: int = 0


def host_options(given: int | str, listen: str | None) -> HostOptions | None:
    """Validate `--hosts N` or `--hosts MIN:MAX`, and `--listen`. Return None for a run on one host."""
    match = _HOSTS.fullmatch(str(given).strip())
    if match is None or (match[1] is not None and not 1 <= int(match[1]) <= int(match[2])):
        raise ConfigError(
            "`--hosts` must be a whole number or a range such as 2:4.",
            field="--hosts",
            found=repr(given),
            expected="a number of machines, or MIN:MAX with 1 <= MIN <= MAX",
            next_step="For example: --hosts 2",
        )
    fewest, hosts = int(match[1] or 0), int(match[2])
    if not (1 if listen is None else 2) <= hosts <= MAX_HOSTS:
        raise ConfigError(
            "`--listen` needs `--hosts`." if hosts == 1 else "`--hosts` is out of range.",
            field="--hosts",
            found=hosts,
            expected=f"the number of machines including this one, up to {MAX_HOSTS}",
            next_step="For two machines, pass --hosts 2.",
        )
    if hosts == 1:
        if find_place().world_size > 1:
            _quiet_native_warnings()
        return None
    prepare_multi_host("--hosts")
    return HostOptions(hosts, parse_address(listen or "", field="--listen", listening=True), fewest)


def prepare_multi_host(option: str) -> None:
    """Refuse to launch from inside another launcher's job, and quiet PyTorch. Call this before importing it."""
    place = find_place()
    if place.world_size > 1:
        raise ConfigError(
            f"`{option}` starts its own workers, but this process is already a rank of a job.",
            field=option,
            found=f"rank {place.rank} of {place.world_size} in the environment",
            next_step="Run plain `trainingkit train` on every rank, or start outside the launcher, with RANK unset.",
        )
    _quiet_native_warnings()


def _quiet_native_warnings() -> None:
    """Hide the store's warnings: one per connection without reverse DNS, and a C++ stack trace if its host dies."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")


def path_overrides(paths: Mapping[str, str | Sequence[str] | None]) -> list[str]:
    """Return overrides for the paths that are not None. `./name` becomes absolute, so that it is not a Hub name."""
    settings = {}
    for key, given in paths.items():
        names = [given] if isinstance(given, str) else given or []
        if anchored := [str(Path(name).absolute()) if name.startswith("./") else name for name in names]:
            settings[key] = anchored if len(anchored) > 1 else anchored[0]
    return as_overrides(settings)


def workers_overrides(workers: str | None) -> list[str]:
    """Translate `--workers N` or `--workers MIN:MAX`. A range allows MAX - MIN restarts."""
    if workers is None:
        return []
    if workers.isdecimal():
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
    least, most = int(match[1]), int(match[2])
    return [f"workers={most}", f"run.min_workers={least}", f"run.restarts={most - least}"]


def grace_override(grace: str | None) -> list[str]:
    """Translate `--grace`, or raise `ConfigError` if it is not a duration."""
    return [] if grace is None else [f"run.grace_s={parse_seconds(grace, field='--grace')}"]


def plan_overrides(path: str | None, hosts: int = 1) -> list[str]:
    """Translate `--plan`, or raise `ConfigError` if the file is not a plan that `train` can run."""
    if path is None:
        return []
    from trainingkit.planner import launch

    table = toml.read(user_path(path), field="--plan")
    layout = table.get("layout")
    why = (
        launch.obstacle(layout, table["job"]["global_batch"])
        if isinstance(layout, dict)
        else "it has no table [layout]"
    )
    if why is not None:
        raise ConfigError(
            f"`train` cannot run this plan: {why}.",
            field="--plan",
            found=path,
            expected="a file from `trainingkit plan -o`, with `runs_with_train = true`",
            next_step="Run `trainingkit plan` again with that choice.",
        )
    settings = launch.recipe_settings(table)
    if hosts > 1:  # `workers` counts only this host's ranks
        listed = table.get("cluster", {}).get("hosts", [])
        settings["workers"] = listed[0]["devices"] if len(listed) == hosts else max(1, settings["workers"] // hosts)
    return launch.as_overrides(settings)
