"""Timed choices are cached until their dependencies change, and an incorrect candidate is never chosen."""

from __future__ import annotations

import contextlib
import json
import logging
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from support.clocks import ManualTime
from trainingkit import tuning
from trainingkit.cluster import machine
from trainingkit.codec import Codec
from trainingkit.kernels import KERNELS
from trainingkit.tuning import Choice, ChoiceCache, Tuner, Winner, max_relative_error, select_fastest, speedup

INT4 = "all|int4(block=64)"


CLOCK = ManualTime()


@contextlib.contextmanager
def simulated_cost() -> Iterator[None]:
    """Add the simulated run time of `CountedSum`, which dwarfs any timing noise, to the tuner's clock."""
    clock = SimpleNamespace(perf_counter=lambda: time.perf_counter() + CLOCK.monotonic())
    with mock.patch("trainingkit.tuning.time", clock):
        yield


@pytest.fixture(autouse=True)
def _simulated_cost() -> Iterator[None]:
    with simulated_cost():
        yield


class CountedSum:
    """Offers the tuner two implementations of a sum, one a hundred times slower, and counts their calls."""

    def __init__(self, sources: tuple[str, ...] = ()) -> None:
        self.calls = 0
        ways = {"slow": self._way(100), "fast": self._way(1)}
        self.choice = Choice("sum", ways, usual="slow", case="1000 values", sources=sources)

    def _way(self, times: int) -> Callable[[], int]:
        """Return a candidate implementation that takes `10 * times` simulated seconds."""

        def add() -> int:
            self.calls += 1
            CLOCK.sleep(10.0 * times)
            return sum(range(1000))

        return add


@pytest.fixture
def cache(tmp_path: Path) -> ChoiceCache:
    return ChoiceCache(tmp_path / "cache" / "choices.json")


def test_cached_choice_is_not_measured_again(cache: ChoiceCache) -> None:
    first, second, asked = CountedSum(), CountedSum(), []
    tuner = Tuner(cache, before_measuring=asked.append)
    assert tuner.choose(first.choice) == "fast"
    winner = tuner.winners["sum"]
    assert (winner.instead_of, winner.speedup > 3, asked) == ("slow", True, ["sum"])
    again = Tuner(cache, before_measuring=asked.append)
    assert again.choose(second.choice) == "fast"
    assert (second.calls, asked, again.measured_s) == (0, ["sum"], 0.0)
    assert again.winners["sum"].speedup == winner.speedup
    assert Tuner(cache, anew=True).choose(second.choice) == "fast"
    assert second.calls > 0


def test_autotuning_is_announced_while_waiting_for_another_process(cache: ChoiceCache) -> None:
    own, asked = CountedSum(), []

    @contextlib.contextmanager
    def lose_the_race() -> Iterator[None]:
        """Stand in for the measurement lock, and let another tuner cache its result first."""
        Tuner(ChoiceCache(cache.path)).choose(CountedSum().choice)
        yield

    with mock.patch.object(cache, "measurement_lock", lose_the_race):
        assert Tuner(cache, before_measuring=asked.append).choose(own.choice) == "fast"
    assert (asked, own.calls) == (["sum"], 0)


def change_os_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuning.platform, "release", lambda: "another")


def change_package_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = tmp_path / "modules" / "tunedthing-1.0.dist-info"
    found.rename(found.with_name("tunedthing-1.1.dist-info"))
    (tmp_path / "modules" / "tunedthing-1.1.dist-info" / "METADATA").write_text("Name: tunedthing\nVersion: 1.1\n")
    machine._version.cache_clear()


def change_package_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "modules" / "tunedthing.py").write_text("STRIDE = 2\n")


def change_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine._version.cache_clear()


@pytest.fixture
def tunedthing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Put a fake package on `sys.path`, and make the tuner's cache key depend on its version."""
    about = tmp_path / "modules" / "tunedthing-1.0.dist-info"
    about.mkdir(parents=True)
    (about / "METADATA").write_text("Name: tunedthing\nVersion: 1.0\n")
    (tmp_path / "modules" / "tunedthing.py").write_text("STRIDE = 1\n")
    monkeypatch.syspath_prepend(str(tmp_path / "modules"))
    monkeypatch.setattr(tuning, "PACKAGES", ("torch", "tunedthing"))
    machine._version.cache_clear()
    yield
    machine._version.cache_clear()


@pytest.mark.parametrize("change", [change_os_release, change_package_version, change_package_source, change_nothing])
def test_changed_driver_version_or_source_invalidates_the_cache(
    change: Callable[..., None], cache: ChoiceCache, tunedthing: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Tuner(cache).choose(CountedSum(("tunedthing",)).choice)
    change(tmp_path, monkeypatch)
    later = CountedSum(("tunedthing",))
    assert Tuner(cache).choose(later.choice) == "fast"
    assert (later.calls == 0) == (change is change_nothing)


def test_the_driver_of_a_gpu_is_read_from_the_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuning, "DRIVERS", (tmp_path / "version",))
    assert tuning.gpu_driver_version() == "unknown"
    (tmp_path / "version").write_text("580.65.06\n")
    assert tuning.gpu_driver_version() == "580.65.06"


@simulated_cost()
def tune_concurrently(context: Any) -> tuple[str | None, bool]:
    """Tune one choice that all ranks share, and one that is specific to each rank."""
    tuner = Tuner(ChoiceCache(context.tmp / "choices.json"))
    context.at_step(0)
    shared = CountedSum()
    taken = tuner.choose(shared.choice)
    has_measured = shared.calls > 0
    tuner.choose(Choice(f"own {context.rank}", shared.choice.candidates, usual="slow"))
    return taken, has_measured


def test_concurrent_ranks_measure_a_choice_once(pool: Any, tmp_path: Path) -> None:
    found = pool.run(tune_concurrently, 3)
    assert [taken for taken, _ in found] == ["fast"] * 3
    assert [measured for _, measured in found].count(True) == 1


def write_many_entries(context: Any) -> list[bool]:
    """Write cache entries continuously while reading those of the other ranks."""
    cache = ChoiceCache(context.tmp / "choices.json")
    for number in range(20):
        with cache.measurement_lock():
            cache.keep({"choice": f"{context.rank}/{number}"}, Winner("sum", "fast"))
    context.group.barrier().wait()
    return [cache.find({"choice": f"{rank}/{number}"}) is not None for rank in range(2) for number in range(20)]


def test_concurrent_cache_writes_lose_no_entries(pool: Any) -> None:
    assert pool.run(write_many_entries, 2) == [[True] * 40] * 2


class IncorrectKernel(KERNELS.get("torch")):  # type: ignore[misc]
    """A kernel that claims to be the fastest, but writes a wrong message."""

    speed = 1000

    @staticmethod
    def encode(plan: Any, x: Any, residual: Any, message: Any, new_residual: Any) -> bool:
        message.zero_()
        message[0] = 1
        return True


def test_incorrect_kernel_is_never_chosen(
    cache: ChoiceCache, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(KERNELS._entries, "planted", IncorrectKernel)
    codec, values = Codec(INT4), torch.randn(4096)
    assert codec._kernel_for_tensor(values) is IncorrectKernel  # by the fixed order
    tuner = Tuner(cache)
    with caplog.at_level(logging.WARNING):
        codec.warm(tuner)
    assert codec._kernel_for_tensor(values) is not IncorrectKernel
    assert tuner.winners[f"codec {INT4}"].refused.keys() == {"planted"}
    assert "planted is not used" in caplog.text
    again = Codec(INT4)
    again.warm(Tuner(cache))
    assert again._kernel_for_tensor(values) is codec._kernel_for_tensor(values)


def test_autotuner_rejects_failing_and_inaccurate_candidates(cache: ChoiceCache) -> None:
    def broken() -> torch.Tensor:
        """Fail as a kernel does on a CPU that lacks one of its instructions."""
        raise RuntimeError("no such instruction")

    right = torch.arange(4.0)
    ways = {"usual": lambda: right, "off": lambda: right * 1.1, "near": lambda: right * 1.0001, "broken": broken}
    tuner = Tuner(cache)
    tuner.choose(Choice("vector", ways, usual="usual", tolerance=0.01))
    assert tuner.winners["vector"].refused == {
        "broken": "it raised RuntimeError: no such instruction",
        "off": "its result differs from the reference by a relative error of 0.1",
    }
    assert Tuner(cache).choose(Choice("all wrong", {"off": ways["off"]}, usual="off", reference=lambda: right)) is None


def test_corrupt_cache_is_recreated(cache: ChoiceCache, caplog: pytest.LogCaptureFixture) -> None:
    cache.path.parent.mkdir()
    for damage in ('{"half', "[1, 2]", '{"x": 3}'):
        cache.path.write_text(damage)
        assert Tuner(cache).choose(CountedSum().choice) == "fast"
        unmeasured = CountedSum()
        assert Tuner(cache).choose(unmeasured.choice) == "fast"
        assert unmeasured.calls == 0
    assert "cannot be read and will be recreated" in caplog.text


def test_tuning_cache_evicts_the_oldest_entries(cache: ChoiceCache, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tuning, "MAX_ENTRIES", 3)
    for number in range(5):
        cache.keep({"choice": str(number)}, Winner(str(number), "fast"))
    assert [cache.find({"choice": str(number)}) is not None for number in range(5)] == [False] * 2 + [True] * 3
    assert len(json.loads(cache.path.read_text())) == 3


def test_unwritable_cache_does_not_prevent_tuning(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert Tuner(ChoiceCache(tmp_path / "file" / "choices.json")).choose(CountedSum().choice) == "fast"
    assert Tuner(None).choose(CountedSum().choice) == "fast"


def test_candidate_must_beat_the_default_by_more_than_the_noise() -> None:
    noisy = {"usual": [1.0, 1.2, 0.9, 1.1], "other": [0.99, 1.3, 0.7, 1.0]}
    assert select_fastest(noisy, "usual") == "usual"
    faster = {"usual": [1.0, 1.2, 0.9, 1.1], "other": [0.8, 0.9, 0.7, 0.9], "third": [0.95, 1.1, 0.8, 1.0]}
    assert select_fastest(faster, "usual") == "other"
    assert select_fastest({"a": [2.0], "b": [1.0]}, "refused") == "b"
    assert speedup(faster, "other", "usual") == pytest.approx(1.27, abs=0.05)


def test_max_relative_error_compares_nested_results() -> None:
    one = torch.tensor([3.0, 4.0])
    assert max_relative_error((one, 1), (one.clone(), 1)) == 0.0
    assert max_relative_error(one, one + torch.tensor([0.0, 0.5])) == pytest.approx(
        0.5 / torch.tensor([3.0, 4.5]).norm()
    )
    assert max_relative_error(torch.tensor([0.0]), torch.tensor([-0.0])) > 0  # another bit
    assert max_relative_error([one, torch.tensor([1e-9])], [one, torch.tensor([-1e-9])]) < 1e-6
    for other in (one.double(), one[:1], torch.tensor([3.0, float("nan")]), [one], 5):
        assert max_relative_error(other, one) == float("inf")
