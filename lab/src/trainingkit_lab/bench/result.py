"""The JSON files of benchmarks: their results, and their cached measurements.

A result has checks with bounds, table rows, the A/A test and the environment. A cached measurement is one atomically
written file, which its benchmark names by a hash of its settings. `store` keeps track of both.
"""

from __future__ import annotations

import datetime
import hashlib
import json
import math
import os
import re
import time
from pathlib import Path
from typing import Any

from pydantic import Field, model_validator

from trainingkit.cluster.machine import describe_machine, describe_versions
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.section import Section, check
from trainingkit_lab.bench.paired import is_quiet
from trainingkit_lab.bench.stats import Interval

INTERVAL = "90 % interval"
_GOAL = re.compile(r"(>=|<=) (-?[0-9.]+(?:e-?[0-9]+)?)")
TOO_NOISY = (
    "The machine is too noisy: timing a contender against itself did not give 1.00 +- 0.02, so the checks are "
    "unreliable."
)


class Check(Section):
    """A measurement and its goal. It passes only if the worse end of its interval is known and meets the goal."""

    name: str = Field(min_length=1, description="what is claimed")
    value: float = Field(description="the median")
    low: float | None = Field(description="lower bound; null: too few samples")
    high: float | None = Field(description="upper bound")
    unit: str = Field(description="'ratio', 's', 'bytes', ...")
    goal: str = Field(pattern=_GOAL, description="'>= 0.95' or '<= 0.14'")
    holds: bool = Field(description="whether the bounds meet the goal")
    bounds: str = Field(default=INTERVAL, min_length=1, description="how the bounds were computed")

    @model_validator(mode="after")
    def _require_consistent_verdict(self) -> Check:
        if self.holds != judge(self.goal, self.low, self.high):
            raise ValueError(f"holds = {not self.holds} for goal {self.goal} and bounds {self.low}, {self.high}")
        return self


class Origin(Section):
    """The date, machine, code and data of a measurement. Fields that older releases did not record are empty."""

    date: str = Field(description="when it was finished, UTC")
    command: str = ""
    commit: str = ""
    source: str = Field(default="", description="digest of TrainingKit's source")
    data: str = Field(default="", description="digest of the training data")
    machine: dict[str, Any] = Field(default={})
    versions: dict[str, str] = Field(default={})
    measurements: list[str] = Field(default=[], description="in a result, the measurements that have this origin")


class Result(Section):
    """The complete result of a benchmark. `aa` holds the A/A test, which times a contender against itself."""

    bench: str = Field(min_length=1, description="name of the benchmark")
    date: str = Field(description="when it was finished, UTC")
    command: str = Field(description="the command that reproduces this result")
    checks: list[Check] = Field(description="claims with bounds")
    rows: list[dict[str, Any]] = Field(description="one row per contender or setting")
    aa: dict[str, Any] = Field(description="A/A noise test (value, low, high, rounds, holds); empty if there was none")
    machine: dict[str, Any] = Field(description="the host")
    versions: dict[str, str] = Field(description="Python and packages")
    settings: dict[str, Any] = Field(default={}, description="the value of each option; empty in older results")
    facts: dict[str, Any] = Field(default={}, description="what was run: model, batch, link, rho ...")
    notes: list[str] = Field(default=[], description="caveats for the reader, one sentence each")
    commit: str = Field(default="", description="TrainingKit's Git commit; empty if unknown")
    origins: list[Origin] = Field(default=[], description="of a resumable benchmark's measurements, oldest first")

    @property
    def quiet(self) -> bool:
        """Whether the A/A noise test passed or was not run."""
        return bool(self.aa.get("holds", True))

    @property
    def holds(self) -> bool:
        """Whether the A/A noise test and all checks passed."""
        return self.quiet and all(each.holds for each in self.checks)


def judge(goal: str, low: float | None, high: float | None) -> bool:
    """Return whether an interval meets a goal, using the lower bound for '>=' and the upper bound for '<='.

    >>> judge(">= 0.95", 0.96, 1.01), judge(">= 0.95", 0.94, 1.01), judge("<= 2", 1.0, None)
    (True, False, False)
    """
    match = _GOAL.fullmatch(goal)
    if match is None:
        return False
    bound = low if match[1] == ">=" else high
    if bound is None or not math.isfinite(bound):
        return False
    return bound >= float(match[2]) if match[1] == ">=" else bound <= float(match[2])


def make_check(name: str, value: Interval | float, goal: str, *, unit: str = "ratio", bounds: str = INTERVAL) -> Check:
    """Build a check from an interval, or from a number without sampling error. `bounds` describes the interval.

    Raises:
        ConfigError: If the value is not finite or the goal is malformed.
    """
    interval = value if isinstance(value, Interval) else Interval.exact(float(value))
    low, high = finite_or_none(interval.low), finite_or_none(interval.high)
    values = {"name": name, "value": interval.value, "low": low, "high": high, "unit": unit, "goal": goal}
    return check(Check, {**values, "bounds": bounds, "holds": judge(goal, low, high)}, field=f"checks.{name}")


def make_result(
    bench: str, *, checks: list[Check], rows: list[dict[str, Any]], command: str = "", **more: Any
) -> Result:
    """Build a result with this host's details and the current time. `more` sets other fields of `Result`.

    Raises:
        ConfigError: If a field is invalid.
    """
    values: dict[str, Any] = {"bench": bench, "date": utc_now(), "command": command, "checks": checks, "rows": rows}
    values |= {"aa": {}, "machine": describe_machine(), "versions": describe_versions(), **more}
    return check(Result, values, field="result")


def utc_now() -> str:
    """Return the current UTC time, formatted for `Result.date`."""
    return format_date(time.time())


def format_date(time_s: float) -> str:
    """Format a Unix time for `Result.date`."""
    return datetime.datetime.fromtimestamp(time_s, datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")


def describe_aa(interval: Interval, rounds: int, of: str) -> dict[str, Any]:
    """Summarize the A/A noise test, which timed the contender `of` against itself, for `Result.aa`."""
    bounds = interval_columns(interval, "value", "low", "high")
    return {"of": of, **bounds, "rounds": rounds, "goal": "0.98 to 1.02", "holds": is_quiet(interval)}


def interval_columns(interval: Interval, value: str, low: str, high: str) -> dict[str, float | None]:
    """Return an interval as a dictionary whose keys are `value`, `low` and `high`. NaN and Inf become None."""
    return {
        value: finite_or_none(interval.value),
        low: finite_or_none(interval.low),
        high: finite_or_none(interval.high),
    }


def finite_or_none(value: float) -> float | None:
    """Return the value, or None for NaN and Inf, which JSON cannot represent."""
    return value if math.isfinite(value) else None


def write(result: Result, path: Path) -> None:
    """Write the result atomically, after checking that it can be parsed back.

    Raises:
        ConfigError: If a row cannot be serialized as JSON, or the path is not writable.
    """
    try:
        text = json.dumps(result.model_dump(), indent=1, allow_nan=False) + "\n"
        _parse_result(text, path)
    except ValueError as error:
        raise ConfigError(
            f"The result cannot be written: {error}",
            field="--json",
            found=str(path),
            expected="finite numbers",
            next_step="A NaN or Inf value means that a measurement failed. Run the benchmark again.",
        ) from error
    write_output(path, text, problem="The result cannot be written", option="--json FILE")


def write_output(path: Path, text: str, *, problem: str, option: str) -> None:
    """Write a file atomically, creating its folder. On failure, raise a `ConfigError` that suggests `option`."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, text)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{problem}: {getattr(error, 'strerror', None) or error}.",
            field=option.partition(" ")[0],
            found=str(path),
            expected="a path in a writable folder",
            next_step=f"Choose another with {option}.",
        ) from error


def read(path: Path) -> Result:
    """Load a result. Raise ConfigError if the file is missing or invalid."""
    try:
        return _parse_result(path.read_text(encoding="utf-8"), path)
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(
            f"This is not a benchmark result: {error}",
            field="RESULT",
            found=str(path),
            expected="JSON that a benchmark wrote with --json",
            next_step="Make it again: trainingkit bench network --json FILE",
        ) from error


def _parse_result(text: str, path: Path) -> Result:
    return check(Result, json.loads(text), field=path.name)


def hash_settings(settings: object) -> str:
    """Return the SHA-256 of JSON-serializable settings, for use as a cache key."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def require_writable(folder: Path) -> None:
    """Create a cache folder and raise ConfigError if it is not writable, before hours of work depend on it."""
    probe = folder / f".writable.{os.getpid()}"
    write_cached(probe, Section())
    probe.unlink()


def read_cached[SectionT: Section](path: Path, kind: type[SectionT]) -> SectionT | None:
    """Return a cached measurement, or None if its file is missing or corrupt."""
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
        return check(kind, {name: value for name, value in values.items() if name != "origin"})
    except OSError, AttributeError, ValueError, ConfigError:
        return None


def write_cached(path: Path, measurement: Section, origin: Origin | None = None) -> None:
    """Cache a measurement atomically. Raise ConfigError if that fails."""
    values = json.loads(measurement.model_dump_json()) | ({"origin": origin.model_dump()} if origin else {})
    write_output(path, json.dumps(values), problem="The measurements cannot be cached", option="--cache DIR")
