"""Autotuning: time alternative implementations, verify them against a reference, and cache the fastest.

    tuner = Tuner(users_cache())
    name = tuner.choose(Choice("sum", {"torch": ..., "numba": ...}, usual="torch", sources=("my.module",)))

The caller supplies the candidates, so this module does not depend on what they compute. They are timed in interleaved
trials, so that background load affects them equally.

A tensor's error is relative to its norm, or to 1% of the total norm if that is larger. Without this floor, a gradient
that consists only of rounding noise would fail the comparison.

Results are cached in one small JSON file that all ranks of a host share. A result's key describes the environment that
its timing depends on: device, driver, versions and source code. The file is replaced atomically, and recreated if it is
unreadable. A process holds a lock while it measures, so that only one rank measures and the others read its result.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import math
import platform
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch

from trainingkit.cluster.machine import cpu_name, describe_versions, matmul_instructions, usable_cores
from trainingkit.compat.tensors import tree_flatten
from trainingkit.core.errors import RunFolderError, is_out_of_memory
from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.core.folderlock import hold
from trainingkit.core.logging import LOG
from trainingkit.device import gpu_name, synchronize

__all__ = ["Choice", "ChoiceCache", "Tuner", "TuningBudget", "Winner", "users_cache"]


MIN_ROUNDS, MAX_ROUNDS = 5, 20
BUDGET_S = 0.5
"""No further timing trial starts after this time, once `MIN_ROUNDS` are done."""
MIN_TRIAL_S = 1e-3
"""Minimum duration of a trial. Shorter calls are repeated."""
DROP_RATIO = 2.0
"""A candidate is dropped if its best of `SCREENING_TRIALS` trials is this many times slower than the fastest."""
SCREENING_TRIALS = 3
MIN_GAIN = 0.03
"""Minimum relative speedup for replacing the default candidate."""
RUN_SHARE, MIN_TUNING_S = 0.05, 10.0
"""The share of a run's time that all its tuning may take, and the time that even the shortest run gets."""

Candidate = Callable[[], Any]
"""Runs once on a representative input and returns its result as a pytree of tensors and plain values."""

NORM_FLOOR_FRACTION = 0.01

MAX_ENTRIES = 500
"""Maximum number of cached results, a few hundred kilobytes. The oldest are evicted."""
WAIT_S = 60.0
"""How long to wait for another process's measurement before measuring in this one too."""

DRIVERS = (Path("/sys/module/nvidia/version"), Path("/sys/module/amdgpu/version"))
"""The files in which Linux reports the GPU driver's version."""
PACKAGES = ("torch", "numpy", "numba", "triton")


@dataclass(frozen=True)
class Choice:
    """The implementations to time, and how to verify their results.

    Args:
        name: The name shown to the user, for example "codec all|int4(block=64)".
        usual: The candidate that is used without tuning.
        case: What the result depends on besides the device and versions, such as shape and dtype.
        reference: Computes the expected result. By default, the `usual` candidate does.
        tolerance: The allowed error relative to the reference's norm. 0 requires bitwise equality.
        sources: Packages or modules whose source code is part of the cache key.
        budget_s: The time after which no further timing trial starts, once `MIN_ROUNDS` are done.
        min_gain: The relative speedup that another candidate needs to replace `usual`.
        needs_all: Raise if a candidate runs out of memory, instead of choosing among the others and caching that.
    """

    name: str
    candidates: Mapping[str, Candidate]
    usual: str
    device: str = "cpu"
    case: str = ""
    reference: Candidate | None = None
    tolerance: float = 0.0
    sources: tuple[str, ...] = ()
    budget_s: float = BUDGET_S
    min_gain: float = MIN_GAIN
    needs_all: bool = False


@dataclass(frozen=True)
class Winner:
    """The result of autotuning one operation: the selected implementation and its timings.

    Args:
        choice: The name of the choice.
        taken: The name of the selected candidate.
        instead_of: The baseline: the default candidate, or the runner-up if the default won. Empty if there is none.
        speedup: The speedup over the baseline.
        seconds: The duration of one call of the selected candidate.
        first_s: The duration of its first call, which may include compilation.
        measured_s: The duration of the whole measurement.
        refused: The reason for each rejected candidate.
    """

    choice: str
    taken: str
    instead_of: str = ""
    speedup: float = 1.0
    seconds: float = 0.0
    first_s: float = 0.0
    measured_s: float = 0.0
    refused: dict[str, str] = field(default_factory=dict)

    def to_table(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return asdict(self)

    @staticmethod
    def from_table(table: Mapping[str, Any]) -> Winner:
        """Parse the result of `to_table`. Raise LookupError, TypeError or ValueError if it is malformed."""
        refused = {str(name): str(reason) for name, reason in table["refused"].items()}
        return Winner(
            choice=str(table["choice"]),
            taken=str(table["taken"]),
            instead_of=str(table["instead_of"]),
            speedup=float(table["speedup"]),
            seconds=float(table["seconds"]),
            first_s=float(table["first_s"]),
            measured_s=float(table["measured_s"]),
            refused=refused,
        )


@dataclass
class TuningBudget:
    """A run's total time budget for autotuning. No measurement should start once `left_s` is zero.

    Args:
        run_s: The expected duration of training.
        min_s: The budget of a short run.
    """

    run_s: float = math.inf
    min_s: float = MIN_TUNING_S
    spent_s: float = 0.0

    @property
    def left_s(self) -> float:
        """The seconds that remain."""
        return max(0.0, max(self.min_s, RUN_SHARE * self.run_s) - self.spent_s)

    @contextlib.contextmanager
    def spending(self) -> Iterator[float]:
        """Charge the duration of a block to the budget, and yield the seconds that it may take."""
        began_s = time.perf_counter()
        try:
            yield self.left_s
        finally:
            self.spent_s += time.perf_counter() - began_s


class Tuner:
    """Selects the fastest correct implementation of each operation, and caches the results.

    Args:
        cache: Where results are stored, or None for no caching.
        anew: Measure again even if a result is cached.
        on_winner: Called with the result of each choice.
        before_measuring: Called with a choice's name before it is measured, by this process or one that it waits for.

    Attributes:
        winners: The results so far, by the name of the choice.
        measured_s: The time that this process has spent measuring.
    """

    def __init__(
        self,
        cache: ChoiceCache | None,
        *,
        anew: bool = False,
        on_winner: Callable[[Winner], object] = lambda winner: None,
        before_measuring: Callable[[str], object] = lambda name: None,
    ) -> None:
        self.winners: dict[str, Winner] = {}
        self.measured_s = 0.0
        self._cache = cache
        self._anew = anew
        self._on_winner = on_winner
        self._before_measuring = before_measuring
        self._environments: dict[tuple[str, tuple[str, ...]], dict[str, str]] = {}

    def choose(self, choice: Choice, budget: TuningBudget | None = None) -> str | None:
        """Return the name of the candidate to use, or None if none produces the correct result.

        Args:
            budget: Limits the measurement. If it is spent and no result is cached, the usual candidate is only
                verified, and a later run measures.
        """
        result, budget = self.find(choice), budget or TuningBudget()
        if result is None and not budget.left_s:
            LOG.info("%s is not timed, because tuning has taken its share of the run", choice.name)
            result = measure(replace(choice, candidates={choice.usual: choice.candidates[choice.usual]}))
        elif result is None:
            self.announce(choice.name)
            with budget.spending() as limit_s, self.measurement_lock():
                # Another rank may have measured while this one waited for the lock.
                result = self.find(choice) or self._measure_and_cache(choice, limit_s)
        if result is None:
            return None
        self.record_winner(result)
        return result.taken

    def measurement_lock(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which no other process with this cache measures."""
        return self._cache.measurement_lock() if self._cache is not None else contextlib.nullcontext()

    def announce(self, name: str) -> None:
        """Report that autotuning of `name` is about to start, in this process or in one that it waits for."""
        self._before_measuring(name)

    def find(self, choice: Choice) -> Winner | None:
        """Return the cached tuning result, or None if there is none or its implementation is no longer offered."""
        if self._cache is None or (self._anew and choice.name not in self.winners):
            return None
        result = self._cache.find(self._cache_key(choice))
        return result if result is not None and result.taken in choice.candidates else None

    def keep(self, choice: Choice, winner: Winner) -> None:
        """Cache a tuning result that was measured outside this tuner."""
        if self._cache is not None:
            self._cache.keep(self._cache_key(choice), winner)

    def record_winner(self, winner: Winner) -> None:
        """Record a tuning result, and call `on_winner` if it is the first result for its operation."""
        if winner.choice not in self.winners:
            self._on_winner(winner)
        self.winners[winner.choice] = winner

    def _measure_and_cache(self, choice: Choice, limit_s: float) -> Winner | None:
        winner = measure(choice, limit_s)
        if winner is not None:
            self.measured_s += winner.measured_s
            self.keep(choice, winner)
        return winner

    def _cache_key(self, choice: Choice) -> dict[str, str]:
        key = choice.device, choice.sources
        if key not in self._environments:
            self._environments[key] = describe_environment(torch.device(choice.device), choice.sources)
        return {"choice": choice.name, "case": choice.case, **self._environments[key]}


def measure(choice: Choice, limit_s: float = math.inf) -> Winner | None:
    """Verify the candidates, and time them within about `limit_s`. Return the result, or None if none is correct."""
    begin, wait = time.perf_counter(), partial(synchronize, torch.device(choice.device))
    refused, first_s = _check_candidates(choice, wait)
    valid = {name: choice.candidates[name] for name in first_s}
    for name, reason in refused.items():
        LOG.warning("%s: %s is not used because %s", choice.name, name, reason)
    if not valid:
        return None
    seconds = {name: [first_s[name]] for name in valid}
    if len(valid) > 1:
        seconds = time_interleaved(valid, wait=wait, budget_s=choice.budget_s, deadline_s=begin + limit_s)
    taken = select_fastest(seconds, choice.usual, choice.min_gain)
    others = sorted(seconds.keys() - {taken}, key=lambda name: median(seconds[name]))
    baseline = choice.usual if choice.usual in others else next(iter(others), "")
    return Winner(
        choice.name,
        taken,
        instead_of=baseline,
        speedup=speedup(seconds, taken, baseline) if baseline else 1.0,
        seconds=median(seconds[taken]),
        first_s=first_s[taken],
        measured_s=time.perf_counter() - begin,
        refused=refused,
    )


def _check_candidates(choice: Choice, wait: Callable[[], object]) -> tuple[dict[str, str], dict[str, float]]:
    """Run each candidate once. Return the reasons for the rejected ones, and the durations of the others."""
    expected = (choice.reference or choice.candidates[choice.usual])()
    refused: dict[str, str] = {}
    first_s: dict[str, float] = {}
    for name, candidate in choice.candidates.items():
        begin = time.perf_counter()
        try:
            output = candidate()
            wait()
        except Exception as error:  # compilers and drivers can raise any exception type
            if choice.needs_all and is_out_of_memory(error):
                raise
            refused[name] = f"it raised {type(error).__name__}: {error}".splitlines()[0]
            continue
        seconds, relative_error = time.perf_counter() - begin, max_relative_error(output, expected)
        del output  # free these gradients before the next candidate runs
        if relative_error > choice.tolerance:
            refused[name] = f"its result differs from the reference by a relative error of {relative_error:.2g}"
        else:
            first_s[name] = seconds
    return refused, first_s


def time_interleaved(
    candidates: Mapping[str, Callable[[], Any]],
    *,
    wait: Callable[[], object],
    budget_s: float = BUDGET_S,
    deadline_s: float = math.inf,
) -> dict[str, list[float]]:
    """Return each candidate's seconds per call in every trial. The candidates must be warmed up.

    Args:
        wait: Synchronizes with the device.
        deadline_s: The `time.perf_counter` value by which timing should end. The screening trials always run.
    """

    def run_trial(name: str, calls: int) -> float:
        begin = time.perf_counter()
        for _ in range(calls):
            candidates[name]()
        wait()
        return (time.perf_counter() - begin) / calls

    wait()
    screening: dict[str, list[float]] = {name: [] for name in candidates}
    for _ in range(SCREENING_TRIALS):
        for name in candidates:
            screening[name].append(run_trial(name, 1))
    quickest = min(min(seconds) for seconds in screening.values())
    contenders = [name for name in candidates if min(screening[name]) <= DROP_RATIO * quickest]
    rounds_s = MIN_ROUNDS * sum(min(screening[name]) for name in contenders)
    if len(contenders) < 2 or time.perf_counter() + rounds_s > deadline_s:
        return screening
    calls = max(1, round(MIN_TRIAL_S / max(quickest, 1e-9)))
    seconds: dict[str, list[float]] = {name: [] if name in contenders else screening[name] for name in candidates}
    end_s = min(time.perf_counter() + budget_s, deadline_s)
    for number in range(MAX_ROUNDS):
        if number >= MIN_ROUNDS and time.perf_counter() > end_s:
            break
        shift = number % len(contenders)  # rotate the starting candidate
        for name in (*contenders[shift:], *contenders[:shift]):
            seconds[name].append(run_trial(name, calls))
    return seconds


def select_fastest(seconds: Mapping[str, Sequence[float]], default: str, min_gain: float = MIN_GAIN) -> str:
    """Return the fastest candidate that beats `default` by `min_gain` in 75% of timing trials, otherwise `default`."""
    ranking = sorted(seconds, key=lambda name: median(seconds[name]))
    if default not in seconds:
        return ranking[0]
    return next(
        (name for name in ranking if name == default or _is_reliably_faster(seconds[name], seconds[default], min_gain)),
        default,
    )


def _is_reliably_faster(candidate_s: Sequence[float], default_s: Sequence[float], min_gain: float) -> bool:
    ratios = sorted(before / now for now, before in zip(candidate_s, default_s, strict=False))
    return ratios[len(ratios) // 4] > 1.0 + min_gain


def speedup(seconds: Mapping[str, Sequence[float]], taken: str, other: str) -> float:
    """Return the median speedup of `taken` over `other` across the timing trials that both ran."""
    return median(before / now for now, before in zip(seconds[taken], seconds[other], strict=False))


def max_relative_error(result: Any, reference: Any) -> float:
    """Return the largest relative error of a tensor in `result` against `reference`, or 0 if they are bitwise equal.

    The error is infinite if the structures differ, or if only one of two values is finite.
    """
    (values, structure), (expected, expected_structure) = tree_flatten(result), tree_flatten(reference)
    if structure != expected_structure:
        return math.inf
    floats = [each.double().norm().item() for each in expected if _is_float(each)]
    min_norm = NORM_FLOOR_FRACTION * math.hypot(*floats)
    return max((_relative_error(*pair, min_norm) for pair in zip(values, expected, strict=True)), default=0.0)


def _is_float(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.is_floating_point()


def _relative_error(value: Any, expected_value: Any, min_norm: float) -> float:
    if not (isinstance(value, torch.Tensor) and isinstance(expected_value, torch.Tensor)):
        return 0.0 if type(value) is type(expected_value) and value == expected_value else math.inf
    value, expected_value = value.detach().cpu(), expected_value.detach().cpu()
    if value.shape != expected_value.shape or value.dtype != expected_value.dtype:
        return math.inf
    if torch.equal(_view_as_bytes(value), _view_as_bytes(expected_value)):
        return 0.0
    if not expected_value.is_floating_point():
        return math.inf
    distance = (value.double() - expected_value.double()).norm().item()
    norm = max(expected_value.double().norm().item(), min_norm)
    if not math.isfinite(distance):
        return math.inf
    return max(distance / norm, math.ulp(0.0)) if norm else math.inf


def _view_as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().reshape(-1).view(torch.uint8)


class ChoiceCache:
    """Stores tuning results in a JSON file, which need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def find(self, about: Mapping[str, str]) -> Winner | None:
        """Return the cached result for the key `about`, or None."""
        row = self._read().get(_hash_key(about))
        try:
            return Winner.from_table(row["winner"]) if row is not None else None
        except LookupError, TypeError, ValueError, AttributeError:
            return None

    def keep(self, about: Mapping[str, str], winner: Winner) -> None:
        """Store a result. A write error is only logged."""
        rows = self._read()
        rows.pop(_hash_key(about), None)
        rows[_hash_key(about)] = {"about": dict(about), "winner": winner.to_table()}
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


def _hash_key(key_fields: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(dict(key_fields), sort_keys=True).encode()).hexdigest()[:24]


def describe_environment(device: torch.device, sources: Iterable[str]) -> dict[str, str]:
    """Return a readable cache key for the device and the packages or modules in `sources`."""
    about = {"device": f"{cpu_name()}, {usable_cores()} cores", "driver": platform.release()}
    about["instructions"] = " ".join(matmul_instructions())  # A virtual CPU may have one name for many generations.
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
