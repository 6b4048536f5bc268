"""Cache tuning results in one small JSON file that all ranks of a host share.

A result's key describes the environment that its timing depends on: device, driver, versions and source code.

The file is replaced atomically. A process holds a lock while it measures, so that only one rank measures and the others
read its result. An unreadable file is recreated.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import platform
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from trainingkit.cluster.machine import cpu_name, describe_versions, usable_cores
from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.core.folderlock import hold
from trainingkit.core.logging import LOG
from trainingkit.device import gpu_name
from trainingkit.tuning.choice import Winner

MAX_ENTRIES = 500
"""Maximum number of cached results, a few hundred kilobytes. The oldest are evicted."""
WAIT_S = 60.0
"""How long to wait for another process's measurement before measuring in this one too."""

DRIVERS = (Path("/sys/module/nvidia/version"), Path("/sys/module/amdgpu/version"))
"""The files in which Linux reports the GPU driver's version."""
PACKAGES = ("torch", "numpy", "numba", "triton")


class ChoiceCache:
    """Stores tuning results in a JSON file, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def find(self, about: Mapping[str, str]) -> Winner | None:
        """Return the cached result for the key `about`, or None."""
        row = self._read().get(_key(about))
        try:
            return Winner.from_table(row["winner"]) if row is not None else None
        except (LookupError, TypeError, ValueError, AttributeError):
            return None

    def keep(self, about: Mapping[str, str], winner: Winner) -> None:
        """Store a result. A write error is only logged."""
        rows = self._read()
        rows.pop(_key(about), None)
        rows[_key(about)] = {"about": dict(about), "winner": winner.to_table()}
        newest = dict(list(rows.items())[-MAX_ENTRIES:])
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(self.path, json.dumps(newest, indent=1) + "\n")
        except OSError as error:
            LOG.warning("Tuning results could not be cached and will be measured again: %s", error)

    @contextlib.contextmanager
    def measurement_lock(self) -> Iterator[None]:
        """Hold a lock that keeps other processes from measuring, if the folder supports locks."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(RunFolderError, OSError):
                self.path.parent.mkdir(parents=True, exist_ok=True)
                stack.enter_context(hold(self.path.with_suffix(".lock"), wait_s=WAIT_S))
            yield

    def _read(self) -> dict[str, Any]:
        try:
            rows = json.loads(self.path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            LOG.warning("%s cannot be read and will be recreated: %s", self.path, error)
            return {}
        return rows if isinstance(rows, dict) else {}


def users_cache() -> ChoiceCache | None:
    """Return the current user's cache, or None if the user has no home folder."""
    try:
        return ChoiceCache(cache_folder("tuning") / "choices.json")
    except RuntimeError as error:
        LOG.warning("Tuning results cannot be cached: %s", error)
        return None


def _key(about: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(dict(about), sort_keys=True).encode()).hexdigest()[:24]


def describe_environment(device: torch.device, sources: Iterable[str]) -> dict[str, str]:
    """Return a readable cache key for the device and the packages or modules in `sources`."""
    about = {"device": f"{cpu_name()}, {usable_cores()} cores", "driver": platform.release()}
    if device.type != "cpu":
        about = {"device": gpu_name(device), "driver": gpu_driver_version()}
    return {**about, **describe_versions(PACKAGES), "source": source_digest(sources)}


def gpu_driver_version() -> str:
    """Return the GPU driver's version, or "unknown"."""
    versions = [path.read_text(encoding="ascii", errors="replace").strip() for path in DRIVERS if path.is_file()]
    return ", ".join(versions) or "unknown"


def source_digest(names: Iterable[str]) -> str:
    """Return a digest of all Python files in the given packages and modules."""
    digest = hashlib.sha256()
    for name in names:
        spec = importlib.util.find_spec(name)
        assert spec is not None and spec.origin is not None, f"{name} has no source"
        origin = Path(spec.origin)
        for path in sorted(origin.parent.rglob("*.py")) if spec.submodule_search_locations else [origin]:
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]
