"""Cache benchmark results as atomically written JSON files, each named by a hash of its settings."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path
from typing import TypeVar

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.section import Section, check

SectionT = TypeVar("SectionT", bound=Section)


def hash_settings(settings: object) -> str:
    """Return the SHA-256 of JSON values, for naming the measurement that they determine."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def require_writable(folder: Path) -> None:
    """Create a cache folder and raise ConfigError if it is not writable, before hours of work depend on it."""
    probe = folder / f".writable.{os.getpid()}"
    keep(probe, "")
    probe.unlink()


def read_kept(path: Path, kind: type[SectionT]) -> SectionT | None:
    """Return the cached result, or None if the file is missing or corrupt."""
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
        return check(kind, values) if isinstance(values, dict) else None
    except (OSError, ValueError, ConfigError):
        return None


def read_cached(path: Path, kind: type[SectionT]) -> SectionT | None:
    """Return a cached measurement, or None if its file is missing or corrupt."""
    return read_kept(path, kind)


def write_cached(path: Path, measurement: Section) -> None:
    """Cache a measurement atomically. Raise ConfigError if that fails."""
    keep(path, measurement.model_dump_json())


def keep(path: Path, text: str) -> None:
    """Write a cache file atomically. Raise ConfigError if that fails."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, text)
    except OSError as error:
        raise ConfigError(
            f"The measurements cannot be cached: {error.strerror}.",
            field="--cache",
            found=str(path.parent),
            expected="a folder that can be written",
            next_step="Choose another with --cache DIR.",
        ) from error
