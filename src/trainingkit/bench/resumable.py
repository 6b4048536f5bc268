"""Keep a benchmark's finished measurements, so that an interrupted call resumes."""

from __future__ import annotations

from pathlib import Path
from typing import Generic

from trainingkit.bench.benchmark import Settings
from trainingkit.bench.result import SectionT, hash_settings, read_cached, require_writable, write_cached
from trainingkit.cluster.machine import cpu_name, describe_versions
from trainingkit.core.files import cache_folder


class CachedSettings(Settings):
    """The settings of a benchmark that caches its measurements."""

    cache: Path | None = None
    """Where finished measurements are kept. Default: the user's cache folder."""

    def cache_folder(self, bench: str) -> Path:
        """Create the folder of the measurements and return it. Raise `ConfigError` if it is not writable."""
        require_writable(folder := (self.cache or cache_folder(bench)).expanduser().absolute())
        return folder


class MeasurementCache(Generic[SectionT]):
    """Measurements of one type by JSON-serializable key. Those of another CPU or of other versions are not found.

    Args:
        about: What else all of these measurements depend on.
    """

    def __init__(self, folder: Path, kind: type[SectionT], *about: object) -> None:
        self._folder, self._kind = folder, kind
        self._about = [*about, cpu_name(), describe_versions()]

    def read(self, key: object) -> SectionT | None:
        """Return a measurement, or None if it is missing or damaged."""
        return read_cached(self._path(key), self._kind)

    def write(self, key: object, measurement: SectionT) -> None:
        """Store a measurement. Raise `ConfigError` if that fails."""
        write_cached(self._path(key), measurement)

    def _path(self, key: object) -> Path:
        return self._folder / f"{hash_settings([key, self._about])[:24]}.json"
