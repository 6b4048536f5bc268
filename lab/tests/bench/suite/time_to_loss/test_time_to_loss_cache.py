"""The time-to-loss cache: its keys, and its handling of missing, corrupt and unwritable files."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from formula_curves import cache_of, fill, make_curve, measured, result_of, workload
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.exitcodes import FAILED
from trainingkit_lab.bench.rank import default_compute
from trainingkit_lab.bench.result import write_cached
from trainingkit_lab.bench.suite.time_to_loss import measurements
from trainingkit_lab.bench.suite.time_to_loss.catalog import (
    BASELINE,
    BF16,
)
from trainingkit_lab.bench.suite.time_to_loss.measurements import Cache
from trainingkit_lab.bench.suite.time_to_loss.search import CurveSpec
from trainingkit_lab.bench.workers import TimeLimit


def test_original_compute_dtype_keeps_existing_cache_keys(monkeypatch):
    """These file names were cached before the compute dtype became a setting."""
    monkeypatch.setattr(torch, "__version__", "2.13.0+cpu")
    first = CurveSpec(name="plain", rate=1.5e-3, steps=120)
    assert Cache(Path("cache"), workload()).curve_path(first).name == "7bb5de6c5e241960a3a4.json"
    values = {"name": "every(8)|all|int2+muon", "rate": 0.08, "steps": 72, "eval_every": 5}
    assert Cache(Path("cache"), workload()).curve_path(CurveSpec(**values)).name == "eb6f1da022714e825569.json"
    assert (
        Cache(Path("cache"), workload()).curve_path(CurveSpec(**values, compute="bf16")).name
        == "eb6f1da022714e825569.json"
    )
    assert (
        Cache(Path("cache"), workload()).curve_path(CurveSpec(**values, compute="fp32")).name
        != "eb6f1da022714e825569.json"
    )


def test_cached_timings_are_keyed_by_cpu_and_compute_dtype(tmp_path):
    spec = replace(workload(compute="bf16"), processor="a")
    others = [replace(spec, **change) for change in ({"compute": "fp32"}, {"processor": "b"}, {"winner": BF16})]
    caches = [Cache(tmp_path, each) for each in (spec, *others)]
    assert len({cache.times_path("25mbit", "judged") for cache in caches}) == 4
    curve = spec.curve_spec(BASELINE, 1e-3, 160)
    assert caches[0].shaped_path(curve, whole=True) != caches[2].shaped_path(curve, whole=True)
    assert spec.curve_spec(BASELINE, 1e-3, 160).compute == "bf16"
    assert others[0].curve_spec(BASELINE, 1e-3, 160).compute == "fp32"


def test_timing_requires_the_compute_dtype_of_this_machine(tmp_path):
    other = "fp32" if default_compute() == "bf16" else "bf16"
    with pytest.raises(ConfigError, match="Steps can only be timed") as caught:
        result_of(tmp_path, compute=other, part=("curves", "times"), no_run=False)
    assert (caught.value.field, caught.value.found) == ("--compute", other)


def test_a_cache_that_cannot_be_written_is_noticed_before_anything_runs(tmp_path):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(ConfigError, match=r"(?s)cannot be cached.*--cache"):
        result_of(tmp_path / "file" / "cache", no_run=False)


def test_corrupt_timings_are_measured_again(tmp_path, monkeypatch):
    cache = cache_of(tmp_path)
    path = cache.times_path("25mbit", "judged")
    path.parent.mkdir()
    taken = []

    def measure(asked, show):
        taken.append(asked.contenders)
        return measured({"none": 1.5, "plain": 3.0})

    monkeypatch.setattr(measurements, "time_contenders", measure)
    for damage in ("{}", "not JSON", '{"seconds": []}', "[1]"):
        path.write_text(damage)
        cache.time_group("25mbit", "judged", TimeLimit(None), lambda status: None, again=False)
        assert "judged" in cache.times("25mbit").groups, damage
    assert len(taken) == 4
    cache.time_group("25mbit", "judged", TimeLimit(None), lambda status: None, again=False)
    assert len(taken) == 4, "what can be read is not taken again"
    result_of(tmp_path, links=("25mbit",), part=("times",), groups=("judged",), again=True, no_run=False)
    assert len(taken) == 5, "unless --again asks for it"


@pytest.mark.long
def test_missing_and_corrupt_measurements_are_listed(tmp_path):
    options = {"steps": 160, "links": ("25mbit",), "seeds": 1}
    cache = fill(tmp_path, **options)
    damaged = cache.curve_path(cache.workload.curve_spec(BASELINE, 3e-3, 160))
    damaged.write_text(damaged.read_text()[:100])
    cache.times_path("25mbit", "ours").unlink()
    cache.times_path("25mbit", "today").write_text("{}")
    cache.times_path("25mbit", "judged").write_text('{"seconds": [1, 2')
    result = result_of(tmp_path, **options)
    assert "Missing curve: plain, rate 0.003, 160 steps, seed 0." in result.notes
    assert "Missing times at 25mbit: judged, today, ours." in result.notes


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        ({"part": ("compose",)}, "no part that measures was asked for"),
        (
            {"part": ("curves", "compose"), "budget": 0.0},
            "the parts curves ended before completing any curve",
        ),
    ],
)
def test_a_bench_that_measured_nothing_fails_and_says_why(asked, words, tmp_path):
    options = {"steps": 40, "links": ("25mbit",), "seeds": 1}
    cache = cache_of(tmp_path, **options)
    with pytest.raises(TrainingKitError, match="Nothing was measured") as caught:
        result_of(tmp_path, **options, **asked, no_run=False)
    assert caught.value.exit_code == FAILED and words in str(caught.value) and "--no-run lists" in str(caught.value)
    assert result_of(tmp_path, **options).notes, "what is missing can be listed"
    first = make_curve(cache.workload.curve_spec(BASELINE, 3e-3, cache.workload.sweep_steps))
    write_cached(cache.curve_path(first.spec), first)
    assert result_of(tmp_path, **options, **asked, no_run=False).rows == [], "a first curve of the sweep is a beginning"


@settings(deadline=None, max_examples=20)
@given(st.sampled_from(["name", "rate", "steps", "schedule", "seed", "hosts", "scale", "eval_every", "proof_steps"]))
def test_every_setting_of_a_curve_is_in_its_digest(field):
    one = CurveSpec(name="plain", rate=1e-3, steps=30)
    other = {"name": "bf16", "rate": 2e-3, "schedule": "wsd", "scale": "tiny"}.get(field, 7)
    assert one.model_copy(update={field: other}).digest() != one.digest()


def test_unwritable_cache_names_the_option(tmp_path):
    (tmp_path / "curves").write_text("a file")
    spec = CurveSpec(name="plain", rate=1.0, steps=1)
    with pytest.raises(ConfigError, match="cannot be cached") as caught:
        write_cached(cache_of(tmp_path).curve_path(spec), make_curve(spec))
    assert caught.value.field == "--cache"
