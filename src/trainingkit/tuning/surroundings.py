"""Describe the environment that a timing depends on: device, driver, versions and source code."""

from __future__ import annotations

import hashlib
import importlib.util
import platform
from collections.abc import Iterable
from pathlib import Path

import torch

from trainingkit.cluster.machine import cpu_name, describe_versions, usable_cores
from trainingkit.device import gpu_name

DRIVERS = (Path("/sys/module/nvidia/version"), Path("/sys/module/amdgpu/version"))
"""The files in which Linux reports the GPU driver's version."""
PACKAGES = ("torch", "numpy", "numba", "triton")


def describe_environment(device: torch.device, sources: Iterable[str]) -> dict[str, str]:
    """Return a readable cache key for the device and the packages or modules in `sources`."""
    about = {"device": f"{cpu_name()}, {usable_cores()} cores", "driver": platform.release()}
    if device.type != "cpu":
        about = {"device": gpu_name(device), "driver": gpu_driver_version()}
    return {**about, **describe_versions(PACKAGES), "source": source_digest(sources)}


def gpu_driver_version() -> str:
    """Return the GPU driver's version, or "unknown"."""
    found = [path.read_text(encoding="ascii", errors="replace").strip() for path in DRIVERS if path.is_file()]
    return ", ".join(found) or "unknown"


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
