"""Store finished measurements with their date, machine and commit, so that an interrupted benchmark can resume.

A measurement is stored either in a cache file named by a hash of its settings, or in the `--json` result under its
workload ("case"). The latter can be summarized again on any machine. Each measurement keeps its original date, machine
and commit (`Origin`), and the result reports those of its newest measurement.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import logging
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import trainingkit
from trainingkit.cluster.machine import NUMERIC_PACKAGES, cpu_name, describe_machine, describe_versions, has_fast_bf16
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_json_path
from trainingkit.core.section import Section, check
from trainingkit_lab.bench import result as results
from trainingkit_lab.bench.result import Origin, Result

PACKAGE = Path(trainingkit.__file__).parent
LABELS = {"date", "commit", "machine", "versions"}
"""The fields that a result takes from its newest measurement."""
Cases = Mapping[str, tuple[dict[str, Any], dict[str, Any]]]
"""For each case, the work that its measurements share, and the measurements by name."""
logger = logging.getLogger(__name__)


class MeasurementStore:
    """The measurements that one command has taken or reused.

    Attributes:
        work: For each case, the settings that its measurements must share to be compared.
        cases: For each case, its measurements by name.
    """

    def __init__(self, command: str = "") -> None:
        self.work: dict[str, dict[str, Any]] = {}
        self.cases: dict[str, dict[str, Any]] = {}
        self._command = command
        self._origins: dict[str, Origin] = {}
        self._data: dict[str, str] = {}
        self._packages: tuple[str, ...] = ()
        self._output: tuple[Path, Callable[[], Result]] | None = None
        self._stored: Result | None = None

    def read[SectionT: Section](self, path: Path, kind: type[SectionT]) -> SectionT | None:
        """Return a cached measurement, or None if its file is missing or damaged."""
        if (measurement := results.read_cached(path, kind)) is not None:
            try:
                self._origins[path.stem] = check(Origin, json.loads(path.read_bytes())["origin"])
            except KeyError, TypeError, ValueError, ConfigError:  # Earlier releases cached no origin.
                self._origins[path.stem] = Origin(date=results.format_date(path.stat().st_mtime))
        return measurement

    def write(self, path: Path, measurement: Section, data: str) -> None:
        """Cache a measurement with `data`, the hash of its dataset. Raise `ConfigError` if that fails."""
        results.write_cached(path, measurement, self.stamp(path.stem, data))

    def get[SectionT: Section](
        self, path: Path, kind: type[SectionT], measure: Callable[[], SectionT], data: str
    ) -> SectionT:
        """Return a cached measurement. If there is none, take it with `measure` and cache it."""
        if (measurement := self.read(path, kind)) is None:
            self.write(path, measurement := measure(), data)
        return measurement

    def resume(
        self, path: Path | None, bench: str, unpack: Callable[[Result], Cases], summarize: Callable[[], Result]
    ) -> Result | None:
        """Load the earlier result in `path`, if any, and return it. Each later `add` rewrites that file.

        Raises:
            ConfigError: If the file holds anything else, which would be lost.
        """
        check_json_path(path)
        self._output = (path, summarize) if path else None
        if path is None or not path.exists() or not path.stat().st_size:
            return None
        with contextlib.suppress(ConfigError, KeyError, TypeError, AttributeError):
            if (stored := results.read(path)).bench == bench:
                shared = Origin(**stored.model_dump(include={"command", *LABELS}))  # all that older results record
                own = {name: origin for origin in stored.origins for name in origin.measurements}
                for case, (work, measurements) in unpack(stored).items():
                    self.work[case], self.cases[case] = work, measurements
                    self._origins |= {key: own.get(key, shared) for key in self._origin_keys(case)}
                self._stored = stored
                return stored
        raise ConfigError(
            "The file exists, and holds no result of this benchmark and kind of cases.",
            field="--json",
            found=str(path),
            next_step="Choose another file, or delete this one.",
        )

    def begin(
        self,
        case: str,
        work: dict[str, Any],
        data: str,
        *,
        packages: tuple[str, ...] = (),
        same_code: bool = False,
        same_cpu: bool = True,
    ) -> None:
        """Start to measure a case. Drop its earlier measurements if they cannot be compared with new ones.

        The earlier result is then copied to a file beside it.

        Args:
            data: The digest of the case's data.
            packages: The rivals' packages, whose versions are recorded too.
            same_code: Whether a change of the code also makes measurements incomparable.
            same_cpu: Whether another model of CPU does.
        """
        self._data[case], self._packages, earlier = data, packages, self.cases.setdefault(case, {})
        changed = {name: self.work.get(case, work).get(name) != value for name, value in work.items()}
        changed["cpu"] = same_cpu and not all(
            _is_this_cpu(self._origins[key].machine) for key in self._origin_keys(case)
        )
        changed["code"] = same_code and not all(self.is_current(case, name) for name in earlier)
        if earlier and (reasons := ", ".join(name for name, differs in changed.items() if differs)):
            logger.warning("Measuring %s afresh, because the stored measurements differ in: %s.", case, reasons)
            if self._output and self._stored:
                digest, path = results.hash_settings(self._stored.model_dump())[:8], self._output[0]
                results.write(self._stored, copy := path.with_name(f"{path.name}.{digest}.old"))
                logger.warning("The earlier result is kept in %s.", copy)
            self.discard(case, *earlier)
        self.work[case] = work
        source_digest()  # It is cached now, in case the checkout changes during the run.

    def is_current(self, case: str, name: str) -> bool:
        """Return whether a case has a measurement that was taken with the installed source and packages."""
        origin = self._origins.get(f"{case}/{name}")
        return origin is not None and (origin.source, origin.versions) == (source_digest(), self._versions())

    def add(self, case: str, name: str, measurement: object) -> None:
        """Add a new measurement to a case, in place of any with the same name, and rewrite the result file."""
        self.cases[case][name] = measurement
        self.stamp(f"{case}/{name}", self._data[case])
        if self._output is not None:
            path, summarize = self._output
            results.write(self.label(summarize()), path)

    def discard(self, case: str, *names: str) -> None:
        """Remove measurements from a case."""
        for name in names:
            del self.cases[case][name], self._origins[f"{case}/{name}"]

    def stamp(self, name: str, data: str) -> Origin:
        """Record and return the current date, machine and commit as the `Origin` of the measurement `name`."""
        code = {"command": self._command, "commit": source_commit(), "source": source_digest(), "data": data}
        place = {"date": results.utc_now(), "machine": describe_machine(), "versions": self._versions()}
        self._origins[name] = check(Origin, code | place)
        return self._origins[name]

    def commands(self, *more: str) -> str:
        """Return the commands that took the measurements, followed by `more`, without repeats."""
        commands = [command for origin in self._origins.values() for command in origin.command.split("; ")]
        return "; ".join(dict.fromkeys(filter(None, [*commands, *more])))

    def label(self, result: Result) -> Result:
        """Return `result` with each measurement's `Origin`, and with the date, machine and commit of the newest one."""
        names: dict[str, list[str]] = {}
        for name, origin in sorted(self._origins.items(), key=lambda item: item[1].date):
            names.setdefault(origin.model_dump_json(exclude={"measurements"}), []).append(name)
        origins = [self._origins[own[0]].model_copy(update={"measurements": own}) for own in names.values()]
        labels = origins[-1].model_dump(include=LABELS) if origins else {"commit": source_commit()}
        return result.model_copy(update=labels | {"origins": origins})

    def _origin_keys(self, case: str) -> list[str]:
        return [f"{case}/{name}" for name in self.cases[case]]

    def _versions(self) -> dict[str, str]:
        return describe_versions((*NUMERIC_PACKAGES, *self._packages))


def _is_this_cpu(machine: Mapping[str, Any]) -> bool:
    """Compare a stored CPU with this one. Virtual machines give several generations one name, so bf16 counts too."""
    has_bf16 = has_fast_bf16()
    return machine.get("cpu") == cpu_name() and machine.get("bf16", has_bf16) == has_bf16


def machine_path(folder: Path, key: object, *about: object) -> Path:
    """Return a measurement's cache path, named by a hash of `key`, `about`, the CPU and the package versions."""
    return folder / f"{results.hash_settings([key, [*about, cpu_name(), describe_versions()]])[:24]}.json"


@functools.cache
def source_digest() -> str:
    """Hash the measured code: TrainingKit's source and recipes."""
    digest = hashlib.sha256()
    for path in sorted([*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.toml")]):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


@functools.cache
def source_commit() -> str:
    """Return the package's Git commit, with "+changes" if its source differs from it, or "" outside a checkout."""

    def git(*words: str) -> str:
        command = ["git", "--no-optional-locks", *words]
        return subprocess.run(command, cwd=PACKAGE, capture_output=True, text=True, check=True).stdout.strip()

    try:
        git("ls-files", "--error-unmatch", "__init__.py")  # An installed copy may lie inside the user's repository.
        commit = git("rev-parse", "--short=12", "HEAD")
        return f"{commit}+changes" if git("status", "--porcelain", ".", ":/lab/src") else commit
    except OSError, subprocess.CalledProcessError:
        return ""


@functools.cache
def stdlib_digest() -> str:
    """Return the digest of Python's standard library source, on which most benchmarks train."""
    from trainingkit.data.sources.stdlib import StdlibData

    return StdlibData().documents()[2].sha256
