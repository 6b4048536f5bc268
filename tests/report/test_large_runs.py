"""A large run is sampled: reading it is bounded and incremental, and its figures agree with those of all records."""

from __future__ import annotations

import json
import os
import random
import resource
from pathlib import Path

import pytest
import report_runs as runs

from support.work import count_bytes_read, count_calls
from trainingkit.core.records import LogRecord, Record, RecordWriter
from trainingkit.core.runfolder import RunFolder
from trainingkit.report import read_run, render, steptable, summary
from trainingkit.report.cards import cost_card
from trainingkit.report.history import UNLIMITED, Limits
from trainingkit.report.live import LiveReport
from trainingkit.report.rundata import RunReader
from trainingkit.report.status import read_status

SMALL = Limits(whole_bytes=20_000, sampled_ranks=2, sampled_steps=100, recent_records=60)
RANKS = 6
SLOW_RANK = 5


def history(rank: int) -> list[Record]:
    """Return two attempts, the second of which repeats 50 steps. Odd ranks count no tokens, as in a mesh."""
    records: list[Record] = []
    for attempt, steps in ((1, range(1, 451)), (2, range(401, 801))):
        now_s = runs.T0 + 1e4 * attempt
        records.append(runs.start(rank, RANKS, attempt=attempt, start_step=steps[0] - 1, time_s=now_s))
        for number in steps:
            step_s = 30.0 if number == steps[0] else 0.6  # The first step compiles.
            now_s += step_s
            stall_s = 0.0 if rank == SLOW_RANK else 0.1
            values = {"attempt": attempt, "time_s": now_s, "step_s": step_s, "tokens": 0 if rank % 2 else 1000}
            values |= {"phases": {"forward": step_s - stall_s, "stall": stall_s}}
            records.append(runs.step(number, 9 - number / 100, wire_bytes=4000 * (number % 4 == 0), **values))
            if number % 100 == 0:
                records.append(LogRecord(attempt, number, now_s, {"accuracy": 0.5}))
                records += [runs.evaluation(number, 2.0, attempt=attempt)] if rank == 0 else []
    return records


@pytest.fixture(scope="module")
def resumed(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    return runs.make_run(tmp_path_factory.mktemp("run"), {rank: history(rank) for rank in range(RANKS)})


def test_sample_agrees_with_all_records(resumed: RunFolder) -> None:
    whole, sampled = read_run(resumed, UNLIMITED), read_run(resumed, SMALL)
    exact, table = steptable.build_for_run(whole), steptable.build_for_run(sampled)
    assert whole.sample is None and len(table) < len(exact) / 4
    assert table.step_count == 800 and sampled.repeated_steps == whole.repeated_steps == 50
    assert (sampled.evals, sampled.attempts, sampled.last_start) == (whole.evals, 2, whole.last_start)
    assert sampled.starts[-RANKS:] == whole.starts[-RANKS:]
    assert table.loss.tolist() == pytest.approx(exact.loss[table.step - 1].tolist())
    assert table.total(table.tokens) == pytest.approx(800 * 3000)
    assert table.total(table.step_s) == pytest.approx(exact.step_s.sum())
    assert table.elapsed_s[-1] == pytest.approx(exact.elapsed_s[-1])
    assert table.total(table.wire_bytes) == pytest.approx(800 * 1000, rel=0.15), "no period is shared with the rounds"
    assert cost_card(sampled, table, 36.0, "tokens").figure == cost_card(whole, exact, 36.0, "tokens").figure
    slowest = summary.compare(sampled).slowest
    assert slowest is not None and slowest.rank == SLOW_RANK


def test_page_says_that_it_is_sampled(resumed: RunFolder) -> None:
    page = render(read_run(resumed, SMALL), live=True)
    assert "one in 8 steps of 2 of its 6 ranks" in page and "in 800 steps" in page


def test_following_growing_files_equals_reading_them_afresh(resumed: RunFolder, tmp_path: Path) -> None:
    """The files grow by pieces that end within lines, pass the limits, and are then replaced."""
    run = runs.make_run(tmp_path, {})
    reader = RunReader(run, SMALL)
    dice = random.Random(0)
    for share in (0.001, 0.005, 0.02, 0.021, 0.3, 0.535, 0.54, 0.99, 0.1):
        for rank in range(RANKS):
            content = resumed.metrics(rank).read_bytes()
            run.metrics(rank).write_bytes(content[: int(share * len(content)) + dice.randrange(100)])
        assert reader.read() == read_run(run, SMALL)
    run.metrics(0).write_bytes(resumed.metrics(0).read_bytes().replace(b'"tokens": 1000', b'"tokens": 2000'))
    assert reader.read() == read_run(run, SMALL)


@pytest.mark.parametrize("limits", [SMALL, UNLIMITED])
def test_a_second_reading_covers_only_what_is_new(tmp_path: Path, limits: Limits) -> None:
    run = runs.realistic(tmp_path, steps=300)
    runs.add_timelines(run, 2)
    reader = RunReader(run, limits)
    reader.read()
    assert count_bytes_read(reader.read)[1] < 500
    writer = RecordWriter(run.metrics(1))
    writer.write(runs.step(301))
    writer.close()
    data, bytes_read = count_bytes_read(reader.read)
    assert data.ranks[1].steps[-1].step == 301
    assert bytes_read < run.metrics(1).stat().st_size / 10


def write_cluster_run(folder: Path, ranks: int, steps: int) -> RunFolder:
    """Write a run whose ranks are hard links to one file."""
    run = runs.make_run(folder, {0: [runs.start(0, ranks, total_steps=2 * steps)]})
    step = {"kind": "step", **vars(runs.step(1))}
    with open(run.metrics(0), "a", encoding="utf-8") as file:
        for number in range(1, steps + 1):
            file.write(json.dumps(step | {"step": number, "time_s": runs.T0 + 0.6 * number}) + "\n")
    for rank in range(1, ranks):
        os.link(run.metrics(0), run.metrics(rank))
    return run


@pytest.mark.long
def test_commands_read_a_bounded_part_of_a_cluster_run(tmp_path: Path) -> None:
    run = write_cluster_run(tmp_path, 1024, 100_000)
    size = run.metrics(0).stat().st_size
    live = LiveReport(run)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    try:
        (status, calls), status_bytes = count_bytes_read(lambda: count_calls(lambda: read_status(run)))
        page, page_bytes = count_bytes_read(live.html)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert (status.step, status.workers, status.loss) == (100_000, 1024, pytest.approx(2.0))
    assert calls < 5_000_000 and status_bytes < 4 * size and page_bytes < 10 * size
    assert "This run is large, so it is sampled." in page and "1 024 workers, 100 000 steps" in page
    assert len(page) < 1_000_000


def test_utilization_covers_all_ranks_and_skips_the_first_step(tmp_path: Path) -> None:
    machine = {"gpu": "H100", "gpu_bytes": 80e9, "peak_tflops": 1000.0}
    records: dict[int, list[Record]] = {}
    for rank in range(RANKS):
        work = {"flops": 0.6 * 100e12 * (1 + rank), "peak_gpu_bytes": (50 + rank) * 10**9}
        steps = [runs.step(number, step_s=60.0 if number == 1 else 0.6, **work) for number in range(1, 30)]
        records[rank] = [runs.start(rank, RANKS, machine=machine), *steps]
    run = runs.make_run(tmp_path, records)
    for limits in (SMALL, UNLIMITED):
        page = render(read_run(run, limits), live=True)
        assert "35.0 % <small>MFU" in page and "1 667 tokens per second and 350 TFLOP/s" in page
        assert "Peak GPU memory: 55 GB of 80 GB, on rank 5." in page
