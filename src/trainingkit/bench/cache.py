"""Cache measurements as atomically written JSON files, each named by a hash of its settings."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path
from typing import TypeVar

from trainingkit.bench.result import write_output
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check

SectionT = TypeVar("SectionT", bound=Section)


def hash_settings(settings: object) -> str:
    """Return the SHA-256 of JSON values, for naming the measurement that they determine."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def require_writable(folder: Path) -> None:
    """Create a cache folder and raise ConfigError if it is not writable, before hours of work depend on it."""
    probe = folder / f".writable.{os.getpid()}"
    write_cached(probe, Section())
    probe.unlink()


def read_cached(path: Path, kind: type[SectionT]) -> SectionT | None:
    """Return a cached measurement, or None if its file is missing or corrupt."""
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
        return check(kind, values) if isinstance(values, dict) else None
    except (OSError, ValueError, ConfigError):
        return None


def write_cached(path: Path, measurement: Section) -> None:
    """Cache a measurement atomically. Raise ConfigError if that fails."""
    write_output(path, measurement.model_dump_json(), problem="The measurements cannot be cached", option="--cache DIR")
