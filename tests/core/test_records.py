"""Reading only the ends of a metrics file, or searching it by bisection, agrees with parsing all of it."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.work import count_bytes_read, count_calls
from trainingkit.core import decisions, records
from trainingkit.core.records import EventRecord, LogRecord, RecordWriter, StartRecord, StepRecord
from trainingkit.trainer.checkpoint.snapshot_interval import failure_history

STORED = sorted((Path(__file__).parents[1] / "released").glob("saved*/**/metrics/rank-*.jsonl"))
DAMAGE = (b"", b'{"kind": "step", "attempt": 9', b"\0" * 3 * records.END_BYTES, b"\n\n17\n")


def append_attempt(path: Path, attempt: int, steps: int, *, is_stopped: bool = False, damage: bytes = b"") -> None:
    began_s = 1e6 * attempt
    writer = RecordWriter(path)
    writer.write(StartRecord(attempt, began_s, 0, attempt, "host", 1, 1, 0, None))
    for step in range(1, steps + 1):
        writer.write(StepRecord(attempt, step, began_s + step, 1.0, 8, 0.1, {}, 0, 1e-3))
    if is_stopped:
        writer.write(EventRecord(attempt, steps, began_s + steps, "preempted", ""))
        writer.write(LogRecord(attempt, steps, began_s + steps + 1, {"attempt": 99}))
    writer.close()
    with open(path, "ab") as file:
        file.write(damage)


def assert_agrees_with_whole_file(path: Path) -> None:
    whole, _ = records.read_records(path)
    starts = [each for each in whole if isinstance(each, StartRecord)]
    outline = records.read_outline(path)
    assert list(records.records_backward(path)) == whole[::-1]
    assert records.last_attempt(path) == max((each.attempt for each in starts), default=0)
    assert [each for each in outline if isinstance(each, StartRecord)] == starts
    assert failure_history(outline, attempt=99) == failure_history(whole, attempt=99)


@settings(deadline=None, max_examples=25)
@given(st.lists(st.tuples(st.sampled_from([0, 1, 7, 120]), st.booleans(), st.integers(0, 3)), max_size=4))
def test_attempts_are_found_in_damaged_files(tmp_path_factory: pytest.TempPathFactory, attempts) -> None:
    path = tmp_path_factory.mktemp("records") / "rank-0.jsonl"
    for number, (steps, is_stopped, damage) in enumerate(attempts, start=1):
        append_attempt(path, 2 * number, steps, is_stopped=is_stopped, damage=DAMAGE[damage])
    assert_agrees_with_whole_file(path)


def test_attempts_are_found_in_the_files_of_all_releases() -> None:
    assert STORED
    for path in STORED:
        assert_agrees_with_whole_file(path)


def test_attempts_out_of_order_give_the_highest_recent_number(tmp_path: Path) -> None:
    path = tmp_path / "rank-0.jsonl"
    for attempt in (1, 5, 3):
        append_attempt(path, attempt, 4)
    assert records.last_attempt(path) == 5
    assert records.read_outline(path)[-1].attempt == 3


def test_outline_skips_the_steps_of_long_attempts(tmp_path: Path) -> None:
    path = tmp_path / "rank-0.jsonl"
    for attempt in (1, 2):
        append_attempt(path, attempt, 5000)
    outline, bytes_read = count_bytes_read(lambda: records.read_outline(path))
    assert failure_history(outline, attempt=3) == (10_000.0, 2)
    assert bytes_read < path.stat().st_size / 5


def test_decisions_of_other_choices_are_not_parsed(tmp_path: Path) -> None:
    path = tmp_path / "decisions.jsonl"
    decisions.record(path, step=1, choice="spike", value="left out", reason="")
    path.write_text(path.read_text(encoding="utf-8") * 1000, encoding="utf-8")
    decisions.record(path, step=2, choice="threads", value=4, reason="")
    decisions.record(path, step=3, choice="other", value="threads", reason="")
    rows, calls = count_calls(lambda: decisions.read(path, "threads"))
    assert [row["step"] for row in rows] == [2]
    assert calls < 200
