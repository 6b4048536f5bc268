"""A rank's work must not grow with the job, and a rehearsal must count what a real job does."""

from __future__ import annotations

import functools
import itertools
import json
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from ranks.cli import run_cli
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.scale.rehearsal.job import (
    DEFAULT_JOBS,
    PHASES,
    RESUME,
    SAVE,
    START,
    STEP,
    STOP,
    ClusterJob,
    Counts,
    Decoder,
)
from trainingkit_lab.bench.suite.scale.rehearsal.stage import open_stage
from trainingkit_lab.bench.suite.scale.rehearsal.summary import host_memory_bytes
from trainingkit_lab.bench.suite.scale.summary import summarize_runs

TINY = Decoder(layers=2, hidden=128, feed_forward=256, heads=4, kv_heads=4, vocabulary=512)
SMALL = Decoder(layers=2, hidden=1024, feed_forward=1024, heads=8, kv_heads=8, vocabulary=1024)
SHARDED = ClusterJob(SMALL, shards=64, history=100, settings=("model.init=deferred",))
REPLICATED = ClusterJob(TINY, shards=1, replicas=64, history=100)
MORE_RANKS = 192
MATCHED = {
    "calls": 300,
    "memory_bytes": 0,
    "read_bytes": 4096,
    "opened_files": 2,
    "file_lookups": 2,
    "sockets": 0,
    "store_calls": 0,
    "store_keys": 0,
}
"""The counters that real jobs have too. Polls and the loader's prefetching can change them by the given amounts."""
LIMIT_S = 280

Rehearse = Callable[[ClusterJob], list[Counts]]


@pytest.fixture(scope="module")
def rehearse(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rehearse]:
    """Return a function that gives the counts of a job's first and last rank. Each job runs once."""
    with open_stage() as run:

        @functools.cache
        def rehearse(job: ClusterJob) -> list[Counts]:
            folder = tmp_path_factory.mktemp("rehearsal") / "job"
            counts = list(run(job, folder, LIMIT_S).values())
            shutil.rmtree(folder)
            return counts

        yield rehearse


def growth(small: Counts, large: Counts, counter: str, per: float = 1) -> dict[str, float]:
    """Return by how much a counter grows in each phase, divided by `per`."""
    return {phase: (large[phase].get(counter, 0) - small[phase].get(counter, 0)) / per for phase in PHASES}


def exceeding(values: dict[str, float], limit: float, **limits: float) -> dict[str, float]:
    """Return the phases whose value is above their own limit, or else above `limit`."""
    return {phase: value for phase, value in values.items() if value > limits.get(phase, limit)}


@pytest.mark.long
@pytest.mark.parametrize("axis", ["shards", "replicas"])
def test_a_further_rank_adds_little_to_each_ranks_work(axis: str, rehearse: Rehearse) -> None:
    job = SHARDED if axis == "shards" else REPLICATED
    larger = replace(job, **{axis: job.ranks + MORE_RANKS})
    first, last = (
        functools.partial(growth, small, large, per=MORE_RANKS)
        for small, large in zip(rehearse(job), rehearse(larger), strict=True)
    )
    # The first rank lists the folders, and after a stop writes the report. The codec "auto" reads a row per replica.
    per_step = 3 if axis == "shards" else 40
    assert not exceeding(first("calls"), 2000, step=per_step, first_steps=2 * per_step, stop=12_000)
    assert not exceeding(last("calls"), 2000, step=per_step, first_steps=2 * per_step, save=700, stop=700)
    assert not exceeding(first("opened_files"), 0.1, stop=4)
    assert not exceeding(first("file_lookups"), 8, step=0.1, stop=30)
    assert not exceeding(first("read_bytes"), 6000, step=20, stop=100_000)
    assert not exceeding(first("sockets"), 1.5)  # It serves the store.
    assert not exceeding(first("store_keys"), 15, step=0.1, save=0)
    for counter in ("opened_files", "file_lookups", "store_keys"):
        assert not exceeding(last(counter), 0.1), counter
    assert not exceeding(last("read_bytes"), 1500)
    assert not exceeding(last("sockets"), 0.2)
    for rank in (first, last):
        assert not exceeding(rank("store_calls"), 0.02)
        assert not exceeding(rank("memory_bytes"), 100_000, stop=300_000)


@pytest.mark.long
def test_further_parameters_cost_a_rank_only_its_own_shards(rehearse: Rehearse) -> None:
    larger = replace(SHARDED, model=replace(SMALL, layers=4, hidden=4096, feed_forward=4096))
    more_tensors = 2 * 9
    more_bytes = 12 * (larger.model.parameters - SMALL.parameters) / SHARDED.shards  # weights and AdamW's moments
    for small, large in zip(rehearse(SHARDED), rehearse(larger), strict=True):
        assert large[START]["saved_bytes"] - small[START]["saved_bytes"] == pytest.approx(more_bytes, rel=0.001)
        per_byte = functools.partial(growth, small, large, per=more_bytes)
        assert not exceeding(per_byte("read_bytes"), 0.02, resume=2.2)
        assert per_byte("read_bytes")[RESUME] > 1.9  # It verifies its files, and then loads them.
        assert not exceeding(per_byte("computed_bytes"), 2.0)
        assert host_memory_bytes(large) - host_memory_bytes(small) < 1.3 * more_bytes  # the staged snapshot
        calls = growth(small, large, "calls", more_tensors)
        assert not exceeding(calls, 10_000, step=60, first_save=4000, save=4000)
        assert not exceeding(growth(small, large, "opened_files"), 8, resume=6 * more_tensors)
        for counter in ("sockets", "store_calls", "store_keys"):
            assert not exceeding(growth(small, large, counter), 0), counter


@pytest.mark.long
@pytest.mark.parametrize("job", [SHARDED, REPLICATED], ids=["sharded", "replicated"])
def test_requests_to_a_bucket_grow_at_most_linearly_with_the_ranks(rehearse: Rehearse, job: ClusterJob) -> None:
    ranks = job.ranks + MORE_RANKS
    larger = replace(job, shards=ranks) if job.shards > 1 else replace(job, replicas=ranks)
    small, large = rehearse(job)[0], rehearse(larger)[0]
    for phase in (SAVE, RESUME):
        assert 0 < large[phase]["bucket_requests"] / ranks <= 1.1 * small[phase]["bucket_requests"] / job.ranks


@pytest.mark.long
def test_a_long_history_adds_only_a_sample_of_it_to_the_report(rehearse: Rehearse) -> None:
    longer = replace(SHARDED, history=100_000)
    records = SHARDED.ranks * longer.history
    for short, long in zip(rehearse(SHARDED), rehearse(longer), strict=True):
        per_step = functools.partial(growth, short, long, per=longer.history)
        # Parsing one rank's records would take over 10 calls and 500 bytes for each step.
        assert not exceeding(per_step("calls"), 0.5, stop=0.5 * SHARDED.ranks)
        assert not exceeding(per_step("read_bytes"), 5, stop=40 * SHARDED.ranks)
        assert not exceeding(growth(short, long, "memory_bytes"), 10e6, stop=20 * records)


@pytest.mark.parametrize(
    ("shards", "replicas"),
    [
        pytest.param(4, 1, marks=pytest.mark.long),
        pytest.param(8, 1, marks=pytest.mark.slow),
        pytest.param(16, 1, marks=pytest.mark.slow),
        pytest.param(1, 4, marks=pytest.mark.slow),
    ],
)
def test_rehearsal_counts_what_a_real_job_does(shards: int, replicas: int, rehearse: Rehearse) -> None:
    # Which level "auto" chooses depends on timing, and so does the phase in which each batch is prefetched.
    settings = ("sync.timeout_s=280", "batch.depth=1", *(["sync.codec=none"] if replicas > 1 else []))
    # On several hosts, a small job would also send heartbeats, which large ones and the rehearsal do not.
    job = ClusterJob(TINY, shards, replicas, history=100, ranks_per_host=16, settings=settings)
    differences = {}
    for rank, (real, rehearsed) in enumerate(zip(rehearse(replace(job, is_real=True)), rehearse(job), strict=True)):
        assert rehearsed[START]["saved_bytes"] == real[START]["saved_bytes"]
        assert rehearsed[SAVE]["tensor_bytes"] > 0
        for phase, (counter, noise) in itertools.product(PHASES, MATCHED.items()):
            expected = real[phase].get(counter, 0)
            found = rehearsed[phase].get(counter, 0)
            if found != pytest.approx(expected, rel=0.1, abs=noise):
                differences[rank, phase, counter] = found, expected
    assert differences == {}


def list_snapshot_files(folder: Path) -> dict[str, list[int]]:
    """Return the ranks that hold each tensor file of a job's newest snapshot."""
    index = json.loads(max(folder.glob("run/snapshots/step-*/holders.json")).read_text())
    return {name: index["groups"][number] for name, number in index["holders"].items()}


@pytest.mark.slow
def test_rehearsal_of_a_split_model_saves_the_files_of_a_real_job(tmp_path: Path) -> None:
    model = replace(TINY, layers=4)
    settings = ("sync.timeout_s=280",)
    job = ClusterJob(model, 1, history=10, ranks_per_host=16, settings=settings, stages=2, context=2, tensor=2)
    with open_stage() as run:
        rehearsed = run(job, tmp_path / "rehearsed", LIMIT_S)
        real = run(replace(job, is_real=True), tmp_path / "real", LIMIT_S)
    assert list_snapshot_files(tmp_path / "rehearsed") == list_snapshot_files(tmp_path / "real")
    for rank, counts in real.items():
        assert rehearsed[rank][START]["saved_bytes"] == counts[START]["saved_bytes"]
        for phase, counter in itertools.product(PHASES, ("opened_files", "store_calls")):
            found = rehearsed[rank][phase].get(counter, 0)
            assert found == pytest.approx(counts[phase].get(counter, 0), rel=0.1, abs=MATCHED[counter])


@pytest.mark.slow
def test_bench_stores_both_ranks_of_a_job_and_reports_one_that_fails(tmp_path: Path) -> None:
    command = ["bench", "scale", "--parts", "rehearsal", "--history", "10", "--json", "result.json"]
    done = run_cli([*command, "--jobs", "50M-40x2"], cwd=tmp_path, deadline_s=LIMIT_S)
    assert done.code == 0, done.stderr
    run_cli([*command, "--jobs", "50M-8", "--limit", "0.1"], cwd=tmp_path, deadline_s=LIMIT_S)
    result = read(tmp_path / "result.json")
    assert [(row["run"], row["rank"]) for row in result.rows] == [("50M-40x2", 0), ("50M-40x2", 79)]
    assert [check.name for check in result.checks if not check.holds] == ["failed_runs"]
    assert "took more than 0.1 s" in result.notes[0]


@pytest.mark.slow
def test_a_stopped_job_of_many_ranks_exits_without_reading_their_records(rehearse: Rehearse) -> None:
    first, _ = rehearse(replace(REPLICATED, replicas=1032))
    assert first[STOP]["read_bytes"] < 1032 * 2000


def test_sizes_have_their_parameters() -> None:
    assert ClusterJob.parse("70B-256").model.parameters == 70_553_706_496  # Llama 3 70B
    for name, parameters in {"175B-1024": 175e9, "13B-8x64": 13e9, "1B-1x8000": 1e9, "350M-2": 350e6}.items():
        assert ClusterJob.parse(name).model.parameters == pytest.approx(parameters, rel=0.12)
    assert [ClusterJob.parse(name).ranks for name in DEFAULT_JOBS] == [256, 1024, 1024, 1024, 8000]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--parts rehearsal --jobs 70B", "SIZE-SHARDS"),
        ("--parts rehearsal --jobs 1B-1", "2 to 60,000 ranks"),
        ("--parts rehearsal --jobs 70B-8-p4", "at most 2 pipeline ranks"),
        ("--parts rehearsal --hosts 4", "does not apply to the part rehearsal"),
        ("--jobs 70B-8", "needs --parts rehearsal"),
    ],
)
def test_invalid_options_are_refused(options: str, message: str, tmp_path: Path) -> None:
    done = run_cli(["bench", "scale", *options.split()], cwd=tmp_path)
    assert done.code == 2
    assert message in " ".join(done.stderr.split())


def test_only_the_budgets_that_are_exceeded_fail() -> None:
    phase = {"cpu_s": 0.01, "memory_bytes": 1e9, "tensor_bytes": 3e9, "read_bytes": 2e9, "sockets": 9, "store_calls": 9}
    counts = {name: dict(phase) for name in PHASES}
    counts[START] |= {"saved_bytes": 1e9, "shard_bytes": 2e9}
    counts[STEP] |= {"cpu_s": 0.03, "tensor_bytes": 50e9}  # A step's tensors are on the GPU.
    result = summarize_runs({"rehearsal": ({"part": "rehearsal"}, {"70B-1024": {"0": counts}, "1B-2": {"0": counts}})})
    assert [check.name for check in result.checks if not check.holds] == ["step_s@70B-1024/0"]
    assert [(row["memory_gb"], row["resume_read"]) for row in result.rows] == [(2, 2), (2, 2)]
