"""Frontier sweeps: run selection, caching and the Pareto frontier."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import multiprocessing
from functools import partial
from pathlib import Path

import pytest
import torch
from frontier_runs import cached_run

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.result import read_cached, write_cached
from trainingkit_lab.bench.stats import mean_interval
from trainingkit_lab.bench.suite.frontier import BENCHMARK, FrontierSettings
from trainingkit_lab.bench.suite.frontier.coders import Exact
from trainingkit_lab.bench.suite.frontier.forms import SIGN, FewLevels, largest
from trainingkit_lab.bench.suite.frontier.schemes import CATALOG, Scheme, find_scheme
from trainingkit_lab.bench.suite.frontier.sweep import (
    NOT_SETTINGS,
    VERSION,
    CachedRun,
    Point,
    RunSpec,
    _run_in_pool,
    cache_path,
    chosen_pairs,
    default_cache,
    frontier,
    gap,
    near_frontier,
    settings_to_json,
    sweep,
)
from trainingkit_lab.bench.suite.frontier.tasks import find_task

PLAIN = Scheme("s", "s", "gradient", Exact)


class Rounded:
    """A coder with a setting and a nested part."""

    def __init__(self, bits: int) -> None:
        self.width = bits
        self.inner = Exact()
        self.owed: dict[str, object] = {}


def write_cached_run(cache: Path, task: str, scheme: str, seed: int, value: float | None, bits: float) -> None:
    write_cached(RunSpec(task, scheme, seed, cache).path, cached_run(task, scheme, seed, value, bits))


def test_cache_keys_match_the_released_ones():
    """Keys contain the names of classes, functions and attributes, so a rename would invalidate hours of runs."""
    paths = (cache_path(Path(), "decoder", find_task("decoder"), scheme, 0, 4) for scheme in CATALOG.values())
    assert hashlib.sha256(" ".join(sorted(path.name for path in paths)).encode()).hexdigest()[:16] == "a9b9cabba227b838"


def test_cache_key_depends_on_exactly_the_relevant_settings(tmp_path):
    def make_cache_path(scheme: Scheme = PLAIN, **task) -> Path:
        steps = task.get("steps")
        return cache_path(tmp_path, "decoder", find_task("decoder", steps), scheme, task.get("seed", 0), 4)

    changed = {
        "side": "update",
        "coder": partial(Rounded, 4),
        "optimizer": "muon",
        "every": 2,
        "decay": 0.5,
        "residual": "int8",
        "warmup": ((0.1, Exact),),
        "momentum_correction": 0.9,
        "revision": 1,
    }
    others = [make_cache_path(dataclasses.replace(PLAIN, **{name: value})) for name, value in changed.items()]
    others += [
        make_cache_path(dataclasses.replace(PLAIN, coder=partial(Rounded, 8))),
        make_cache_path(steps=5),
        make_cache_path(seed=1),
    ]
    assert len({make_cache_path(), *others}) == len(others) + 1
    same = dataclasses.replace(PLAIN, label="other", preset=True, in_package=True, spec="x", tasks=())
    assert make_cache_path(same) == make_cache_path()
    told = {field.name for field in dataclasses.fields(Scheme)}
    assert told == {*changed, "name", "label", "preset", "in_package", "spec", "tasks"}


def test_cache_keys_are_stable_and_unique(tmp_path):
    schemes = list(CATALOG.values())
    paths = [
        [cache_path(tmp_path, "decoder", find_task("decoder"), scheme, 0, 4) for scheme in schemes] for _ in range(2)
    ]
    assert paths[0] == paths[1]
    unnamed = [dataclasses.replace(scheme, name="s") for scheme in schemes]
    digests = {cache_path(tmp_path, "decoder", find_task("decoder"), scheme, 0, 4).stem for scheme in unnamed}
    assert len(digests) == len(schemes)


def test_cache_key_omits_an_unset_revision_and_identifies_functions_by_name(tmp_path):
    assert settings_to_json(FewLevels(SIGN))["levels"]["statistic"] == {"type": "function", "name": "mean_magnitude"}
    other = dataclasses.replace(SIGN, statistic=largest)
    assert settings_to_json(FewLevels(other)) != settings_to_json(FewLevels(SIGN))
    task = find_task("decoder", 7)
    counted = {
        name: value for name, value in settings_to_json(PLAIN).items() if name not in {*NOT_SETTINGS, "revision"}
    }
    told = {"version": VERSION, "task": ["decoder", task.model_dump()], "scheme": counted, "seed": 0, "workers": 4}
    digest = hashlib.sha256(json.dumps(told, sort_keys=True).encode()).hexdigest()[:16]
    assert cache_path(tmp_path, "decoder", task, PLAIN, 0, 4).name == f"decoder-s-0-{digest}.json"


def test_cached_run_round_trips_and_a_corrupt_one_is_a_miss(tmp_path):
    path = tmp_path / "runs" / "a.json"
    assert read_cached(path, CachedRun) is None
    write_cached(path, cached_run("decoder", "dense", 0, None, 32.0))
    assert read_cached(path, CachedRun) == cached_run("decoder", "dense", 0, None, 32.0)
    old = json.loads(path.read_text())
    del old["torch"]
    path.write_text(json.dumps(old))
    assert read_cached(path, CachedRun) == cached_run("decoder", "dense", 0, None, 32.0)
    path.write_text(path.read_text()[:-20])
    assert read_cached(path, CachedRun) is None
    for other in ({"task": "decoder"}, None, 5, [1]):
        path.write_text(json.dumps(other))
        assert read_cached(path, CachedRun) is None


def test_a_cache_that_cannot_be_written_is_refused(tmp_path):
    (tmp_path / "runs").touch()
    with pytest.raises(ConfigError, match="cannot be cached") as raised:
        write_cached_run(tmp_path, "decoder", "dense", 0, 2.0, 32.0)
    assert "--cache DIR" in raised.value.text()


def test_default_cache_is_in_the_user_cache_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert default_cache() == tmp_path / "trainingkit" / "frontier"
    monkeypatch.delenv("XDG_CACHE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert default_cache() == tmp_path / ".cache" / "trainingkit" / "frontier"


def test_frontier_contains_only_undominated_schemes():
    points = [Point("a", 1, 9.0), Point("b", 2, 3.0), Point("c", 2, 4.0), Point("d", 3, 3.0), Point("e", 32, 0.0)]
    assert [point.scheme for point in frontier(points)] == ["a", "b", "e"]
    assert near_frontier(points, 0.0) == {"a", "b", "d", "e"}
    assert near_frontier(points, 0.5) == {"a", "b", "c", "d", "e"}
    assert frontier([]) == []


def test_gaps_are_better_when_smaller_for_both_metrics():
    assert gap("loss", 2.1, 2.0) == 5.0
    assert gap("accuracy", 85.0, 86.5) == 1.5
    assert gap("loss", None, 2.0) is gap("accuracy", 80.0, None) is None


def test_mean_interval_uses_the_t_distribution():
    """Three values 1, 2, 3: mean 2, s = 1, t(0.95, 2) = 2.920."""
    found = mean_interval([1.0, 2.0, 3.0])
    assert (found.value, found.low) == (2.0, pytest.approx(2 - 2.920 / 3**0.5))
    assert found.high - 2.0 == pytest.approx(2.0 - found.low)
    alone = mean_interval([1.0])
    assert alone.value == 1.0
    assert not alone.within(-9.0, 9.0)


def test_schemes_run_on_their_default_or_requested_tasks():
    pairs = chosen_pairs(["decoder", "bert"], None)
    assert set(pairs) == {(t, s.name) for s in CATALOG.values() for t in s.tasks if t != "resnet"}
    assert chosen_pairs(["bert"], ["int4"]) == [("bert", "int4")]


@pytest.mark.parametrize(
    ("tasks", "schemes", "text"),
    [
        (["decodr"], None, "Did you mean 'decoder'?"),
        (["decoder"], ["int44"], "Did you mean 'int4'?"),
        (["decoder"], ["no such"], "one of dense, dense-muon"),
    ],
)
def test_unknown_name_is_refused(tasks, schemes, text):
    with pytest.raises(ConfigError) as raised:
        chosen_pairs(tasks, schemes)
    assert text in raised.value.text()


@pytest.mark.parametrize("field", ["seeds", "jobs", "steps"])
def test_empty_sweep_is_refused(field, tmp_path):
    numbers = {"seeds": 1, "jobs": 1, "steps": 1, field: 0}
    with pytest.raises(ConfigError, match="invalid value") as raised:
        FrontierSettings.from_options({"tasks": "decoder", "cache": tmp_path, **numbers})
    assert raised.value.field == f"--{field}"


def test_cached_runs_are_reused_and_only_near_frontier_schemes_get_more_seeds(tmp_path):
    """Every expected run is cached. Any other run would take minutes and exceed the test's deadline."""
    values = {"dense": (2.0, 32.0), "int4": (2.002, 4.5), "sign": (2.5, 1.5), "int8": (2.2, 8.5), "fp8": (None, 8.5)}
    for name, (value, bits) in values.items():
        write_cached_run(tmp_path, "decoder", name, 0, value, bits)
        if name in ("dense", "int4", "sign"):
            for seed in (1, 2):
                write_cached_run(tmp_path, "decoder", name, seed, value, bits)
    told = []
    pairs = [("decoder", name) for name in values if name != "dense"]
    found = sweep(pairs, seeds=3, jobs=1, cache=tmp_path, only_near=True, show=told.append)
    assert sorted((k.scheme, k.seed) for k in found) == sorted(
        [(name, 0) for name in values] + [(name, seed) for name in ("dense", "int4", "sign") for seed in (1, 2)]
    )
    assert told == []


def test_each_optimizer_is_compared_with_its_own_dense_runs(tmp_path):
    muon = [name for name, scheme in CATALOG.items() if scheme.optimizer == "muon" and name != "dense-muon"]
    if not muon:
        pytest.skip("no scheme uses Muon")
    write_cached_run(tmp_path, "decoder", "dense-muon", 0, 1.7, 32.0)
    write_cached_run(tmp_path, "decoder", muon[0], 0, 1.8, 2.0)
    found = sweep([("decoder", muon[0])], seeds=1, jobs=1, cache=tmp_path)
    assert [k.scheme for k in found] == ["dense-muon", muon[0]]
    assert find_scheme(muon[0]).optimizer == "muon"


@pytest.mark.long
def test_sweep_in_worker_processes_caches_runs_and_builds_a_result(tmp_path):
    told = []
    settings = FrontierSettings(tasks=("decoder",), schemes=("int4",), seeds=1, steps=2, jobs=1, cache=tmp_path)
    found = BENCHMARK.run(settings, Context(told.append))
    assert [row["scheme"] for row in found.rows] == ["dense", "int4"]
    assert [row["values"][0] > 4 for row in found.rows] == [True, True]
    assert found.facts["decoder"]["steps"] == 2
    assert [glance.done for glance in told] == [0.0, 0.5, 1.0]
    assert "decoder" in told[-1].text
    files = list((tmp_path / "runs").iterdir())
    assert len(files) == 2
    assert {read_cached(path, CachedRun).torch for path in files} == {torch.__version__}
    assert all(len(read_cached(path, CachedRun).facts["sha256"]) == 64 for path in files)
    again = BENCHMARK.run(settings, Context(told.append))
    assert again.rows == found.rows
    assert len(told) == 3


@pytest.mark.long
def test_failed_sweep_terminates_only_its_own_processes(tmp_path):
    context = multiprocessing.get_context("fork")
    done = context.Event()
    other = context.Process(target=done.wait)
    other.start()
    try:
        with pytest.raises(ConfigError, match="no scheme called 'none'"):
            list(_run_in_pool([RunSpec("decoder", "none", 0, tmp_path)], 1))
        assert other.is_alive()
        assert multiprocessing.active_children() == [other]
    finally:
        done.set()
        other.join()
    assert other.exitcode == 0
