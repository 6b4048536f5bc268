"""Measurements keep their origins, and stored results can be summarized again or measured afresh."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from trainingkit.core.section import Section
from trainingkit_lab.bench import result as results
from trainingkit_lab.bench import store as stores
from trainingkit_lab.bench.benchmark import Context, load_benchmark
from trainingkit_lab.bench.render import render_markdown
from trainingkit_lab.bench.result import make_result, read, write_cached
from trainingkit_lab.bench.store import MeasurementStore

BENCHMARKS = Path(__file__).parents[3] / "benchmarks"
STORED_RESULTS = Path(__file__).with_name("stored_results")
EARLIER = "2020-01-01 00:00 UTC"
EMPTY = make_result("toy", checks=[], rows=[])


class Seconds(Section):
    """A minimal measurement to write to the cache."""

    value: float


def resume_store(path):
    def summarize():
        return EMPTY.model_copy(
            update={"facts": {case: [work, store.cases[case]] for case, work in store.work.items()}}
        )

    store = MeasurementStore("command")
    store.resume(path, "toy", lambda stored: json.loads(json.dumps(stored.facts)), summarize)
    return store


@pytest.fixture
def path(tmp_path, monkeypatch):
    """Write a result file and a cached measurement as of an earlier date and commit. Return the result's path."""
    with monkeypatch.context() as patch:
        patch.setattr(results, "utc_now", lambda: EARLIER)
        patch.setattr(stores, "source_commit", lambda: "abc123")
        store = resume_store(tmp_path / "result.json")
        store.begin("case", {"steps": 1}, "digest")
        store.add("case", "first", 1.0)
        MeasurementStore().write(tmp_path / "cached.json", Seconds(value=1), "digest")
    return tmp_path / "result.json"


def test_resuming_keeps_the_origin_of_each_measurement(path):
    store = resume_store(path)
    store.begin("case", {"steps": 1}, "digest", same_code=True)
    assert store.is_current("case", "first") and not store.is_current("case", "second")
    store.add("case", "second", 2.0)
    old, new = read(path).origins
    assert (old.date, old.commit, old.data, old.measurements) == (EARLIER, "abc123", "digest", ["case/first"])
    assert read(path).date == new.date > EARLIER and old.machine["cpu"]
    assert "1 from 2020-01-01" in render_markdown("", [read(path)])


@pytest.mark.parametrize("changed", ["steps", "cpu_name", "has_fast_bf16", "source_digest"])
def test_incomparable_measurements_are_replaced_and_backed_up(path, monkeypatch, changed):
    before, store = read(path), resume_store(path)
    if changed != "steps":
        monkeypatch.setattr(stores, changed, lambda: "other")
    store.begin("case", {"steps": 1 + (changed == "steps")}, "digest", same_code=True)
    store.add("case", "second", 2.0)
    assert read(path).facts["case"][1] == {"second": 2.0}
    assert [read(copy) for copy in path.parent.glob("*.old")] == [before]


def test_cached_measurements_label_the_result(path):
    store = MeasurementStore()
    assert store.get(path.with_name("cached.json"), Seconds, pytest.fail, "digest").value == 1
    assert (store.label(EMPTY).date, store.label(EMPTY).commit) == (EARLIER, "abc123")


def test_a_cache_file_without_an_origin_gets_its_file_date_and_no_version(tmp_path):
    write_cached(path := tmp_path / "cached.json", Seconds(value=1))
    os.utime(path, (1577836800, 1577836800))
    store = MeasurementStore()
    assert store.read(path, Seconds)
    assert (store.label(EMPTY).date, store.label(EMPTY).versions) == (EARLIER, {})


@pytest.mark.parametrize(
    ("name", "options"),
    [("efficiency", {}), ("headline-chats", {"cases": "chat-lora"}), ("headline", {"cache": "empty"})],
)
def test_no_run_option_reproduces_the_checks_and_labels_of_a_stored_result(tmp_path, monkeypatch, name, options):
    monkeypatch.chdir(tmp_path)
    path = Path(shutil.copy(STORED_RESULTS / f"{name}.json", tmp_path))
    stored = read(path)
    benchmark = load_benchmark(stored.bench)
    for _ in range(2):
        settings = benchmark.settings.from_options(options | {"no_run": True, "json_": path})
        results.write(again := benchmark.run(settings, Context(command="again")), path)
        assert again.model_dump(include=stores.LABELS) == stored.model_dump(include=stores.LABELS)
        for new, old in zip(again.checks, stored.checks, strict=True):
            assert (new.name, new.goal, new.holds) == (old.name, old.goal, old.holds)
            assert (new.value, new.low or 0, new.high or 0) == pytest.approx((old.value, old.low or 0, old.high or 0))


def test_the_alpaca_script_appends_the_input_to_the_instruction(tmp_path):
    rows = [{"instruction": "Add.", "input": given, "output": "3"} for given in ("1, 2", "")]
    (tmp_path / "rows.json").write_text(json.dumps(rows))
    command = [sys.executable, BENCHMARKS / "alpaca_chats.py", "chats.jsonl", "rows.json"]
    assert "differ from" in subprocess.check_output(command, cwd=tmp_path, text=True)
    chats = [json.loads(line)["messages"] for line in (tmp_path / "chats.jsonl").read_text().splitlines()]
    assert [[turn["content"] for turn in chat] for chat in chats] == [["Add.\n1, 2", "3"], ["Add.", "3"]]
