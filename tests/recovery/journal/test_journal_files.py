"""Journal files round-trip, reveal corruption, and are pruned when no snapshot needs them."""

from __future__ import annotations

import random
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from journal_files import BUCKETS, RANKS, head_of, message, origin, rows_of, scans, write

from ranks import until
from trainingkit.recovery.journal import JournalWriter, Scan, differing, patched, row_name, segments, slots
from trainingkit.recovery.journal.segments import segment_path
from trainingkit.recovery.journal.writer import QUEUE_STEPS, find_unneeded_segments

LEAVES = st.sampled_from([None, False, True, 0, 1, -1, 1 << 70, 0.0, 0.5, 1.0, float("inf"), "", "a", "$"])
NAMES = st.sampled_from(["", "a", "b", "$", "$a", "a$"])
VALUES = st.recursive(LEAVES, lambda v: st.lists(v, max_size=3) | st.dictionaries(NAMES, v, max_size=3), max_leaves=6)
STATES = st.dictionaries(NAMES, VALUES, max_size=4)


@pytest.fixture
def journal(tmp_path: Path) -> Path:
    """Write steps 11 to 15 for rank 0, and return the journal folder."""
    write(tmp_path, 0, range(11, 16))
    return tmp_path


def test_journal_records_round_trip(journal: Path) -> None:
    found = scans(journal)[0]
    assert found.problem is None and found.origin == origin(0)
    assert [entry.step for entry in found.entries] == [11, 12, 13, 14, 15]
    for entry in found.entries:
        assert {name: entry.blob(name) for name in entry.blobs} == rows_of(entry.step, 0)
        assert entry.head == head_of(entry.step, first=entry.step == 11)
    assert found.entries[2].blob(row_name(1, 2)) == message(13, 1, 2)
    assert len(found.entries[0].blobs) == 2 * BUCKETS and RANKS == 3


@pytest.fixture
def short(tmp_path: Path) -> Path:
    """Write two steps, one as a full record and one as a delta."""
    write(tmp_path, 0, range(11, 13))
    return tmp_path


def test_truncated_file_is_read_up_to_its_last_complete_record(short: Path) -> None:
    path = slots(short)[0].path
    whole = path.read_bytes()
    starts = [at for at in range(len(whole)) if whole.startswith(b"TKJR", at)] + [len(whole)]
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        found = scans(short)[0]
        expected = max(0, sum(start <= size for start in starts) - 2)
        assert [entry.step for entry in found.entries] == list(range(11, 11 + expected))
        at_border = size in starts[1:]
        assert (found.problem is None) == at_border
        assert found.cut or at_border


def test_any_bit_flip_is_detected(short: Path) -> None:
    path = slots(short)[0].path
    whole = path.read_bytes()
    starts = [at for at in range(len(whole)) if whole.startswith(b"TKJR", at)] + [len(whole)]
    draw = random.Random(0)
    for _ in range(300):
        at, bit = draw.randrange(len(whole)), draw.randrange(8)
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << bit]) + whole[at + 1 :])
        found = scans(short)[0]
        before = max(0, sum(start <= at for start in starts[:-1]) - 2)
        assert found.problem is not None
        assert [entry.step for entry in found.entries] == list(range(11, 11 + before))


def test_out_of_order_records_and_misplaced_files_are_refused(tmp_path: Path) -> None:
    write(tmp_path, 0, [11, 13])
    found = scans(tmp_path)[0]
    assert len(found.entries) == 1 and found.problem is not None
    assert "found step 13, expected 12" in found.problem and not found.cut
    wrong = tmp_path / "rank-1" / slots(tmp_path)[0].path.name
    wrong.parent.mkdir()
    slots(tmp_path)[0].path.rename(wrong)
    moved = scans(tmp_path)[0]
    assert moved.entries == () and moved.origin is None
    assert (
        moved.problem is not None
        and "rank 0's from step 11 on, attempt 1, which does not match its file name" in moved.problem
    )


def test_segments_unreachable_from_snapshots_are_removed(tmp_path: Path) -> None:
    writer = JournalWriter(tmp_path, fsync_s=0.0, queue_bytes=1)
    for base in (10, 20, 30):
        writer.begin(origin(0, base_step=base), oldest_step=base - 10)
        writer.append(base + 1, head_of(base + 1, first=True), rows_of(base + 1, 0))
    writer.close()
    assert [slot.first_step for slot in slots(tmp_path)] == [21, 31]
    later = origin(0, base_step=31, base_attempt=1, attempt=2)
    segment_path(tmp_path, later).write_bytes(b"")
    assert find_unneeded_segments(tmp_path, later, oldest_step=20) == []
    assert [slot.first_step for slot in find_unneeded_segments(tmp_path, later, oldest_step=31)] == [21]
    assert [slot.first_step for slot in find_unneeded_segments(tmp_path, later, oldest_step=32)] == [21, 31]


def test_segments_of_departed_ranks_are_removed(tmp_path: Path) -> None:
    """Five ranks wrote segments, and three continue."""
    for rank in range(5):
        write(tmp_path, rank, range(11, 13), world_size=5)
    for rank in range(RANKS):
        write(tmp_path, rank, range(21, 23), base_step=20, base_attempt=1, attempt=2)
    first, second, third = (origin(r, base_step=30, attempt=2, base_attempt=2) for r in range(RANKS))
    ranks = [
        [slot.rank for slot in find_unneeded_segments(tmp_path, each, oldest_step=21)]
        for each in (first, second, third)
    ]
    assert ranks == [[0, 1, 2, 3, 4], [1], [2]]
    assert find_unneeded_segments(tmp_path, first, oldest_step=20) == [], "as long as a snapshot leads into them"


def test_segments_of_a_concurrently_pruned_snapshot_are_removed(tmp_path: Path) -> None:
    """Rank 1 lists the snapshots before rank 0 has removed that of step 32."""
    for rank in range(2):
        write(tmp_path, rank, [], base_step=20)
        write(tmp_path, rank, [], base_step=32, attempt=2)
        write(tmp_path, rank, [], base_step=40, base_attempt=2, attempt=2)
    last = {"base_step": 41, "base_attempt": 2, "attempt": 2}
    for rank, oldest_step in ((1, 32), (0, 40)):
        writer = JournalWriter(tmp_path, fsync_s=0.0, queue_bytes=1)
        writer.begin(origin(rank, **last), oldest_step=oldest_step)
        writer.close()
    assert [(slot.rank, slot.first_step) for slot in slots(tmp_path)] == [(0, 41), (0, 42), (1, 41), (1, 42)]


def test_stale_segments_are_removed_on_the_next_resume(tmp_path: Path) -> None:
    """Every snapshot is newer than the start of attempt 2, but not all are newer than that of attempt 3."""
    write(tmp_path, 1, [], base_step=20)
    write(tmp_path, 1, [], base_step=40, base_attempt=2, attempt=2)
    write(tmp_path, 1, [], base_step=41, base_attempt=2, attempt=3)
    gone = find_unneeded_segments(tmp_path, origin(1, base_step=41, base_attempt=2, attempt=3), oldest_step=41)
    assert [slot.attempt for slot in gone] == [1]


def test_existing_segment_is_not_overwritten(tmp_path: Path) -> None:
    write(tmp_path, 0, [11, 12])
    before = slots(tmp_path)[0].path.read_bytes()
    writer = JournalWriter(tmp_path, fsync_s=0.0, queue_bytes=1 << 20)
    writer.begin(origin(0), oldest_step=0)
    writer.close()
    (text,) = writer.problems()
    assert text.startswith("The journal could not be begun after step 10: File exists.")
    assert slots(tmp_path)[0].path.read_bytes() == before


def hold(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Block all disk writes until the event is set."""
    taken, resting = threading.Event(), segments.write_record
    monkeypatch.setattr(segments, "write_record", lambda handle, parts: taken.wait() and resting(handle, parts))
    return taken


@pytest.mark.parametrize("base", [10, 12], ids=["first", "next"])
def test_begin_blocks_until_the_segment_is_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: int) -> None:
    """Earlier records must be written too. Otherwise a kill could look like lost records."""
    writer = JournalWriter(tmp_path, fsync_s=60.0, queue_bytes=1 << 20)
    if base > 10:
        writer.begin(origin(0), oldest_step=0)
    taken = hold(monkeypatch)
    for step in range(11, base + 1):
        writer.append(step, head_of(step, first=step == 11), {})
    seen: list[Scan] = []

    def begin() -> None:
        """Begin a new segment, then record the segments that are on disk."""
        writer.begin(origin(0, base_step=base), oldest_step=0)
        seen.extend(scans(tmp_path))

    beginning = threading.Thread(target=begin)
    beginning.start()
    until(lambda: sys._current_frames()[beginning.ident].f_code.co_name == "wait", deadline_s=60, what="begin to wait")
    beginning.join(0.2)
    assert beginning.is_alive(), "the disk has not taken it"
    taken.set()
    beginning.join(10.0)
    writer.close()
    assert seen[-1].origin == origin(0, base_step=base)
    assert [entry.step for found in seen for entry in found.entries] == list(range(11, base + 1))
    assert writer.waited_s > 0.1


def test_writer_lag_is_bounded_by_its_queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a stalled disk, `append` blocks once the queue is full."""
    writer = JournalWriter(tmp_path, fsync_s=60.0, queue_bytes=1 << 20)
    writer.begin(origin(0), oldest_step=0)
    taken = hold(monkeypatch)
    for step in range(11, 11 + QUEUE_STEPS):
        writer.append(step, head_of(step, first=step == 11), {})
    step = 11 + QUEUE_STEPS
    more = threading.Thread(target=writer.append, args=(step, head_of(step, first=False), {}))
    more.start()
    more.join(0.2)
    assert more.is_alive()
    taken.set()
    more.join(10.0)
    writer.close()
    assert len(scans(tmp_path)[0].entries) == QUEUE_STEPS + 1


def test_write_failure_is_reported_and_the_next_segment_is_written(tmp_path: Path) -> None:
    blocked = tmp_path / "rank-0"
    blocked.write_bytes(b"no folder")
    writer = JournalWriter(tmp_path, fsync_s=0.0, queue_bytes=1 << 20)
    writer.begin(origin(0), oldest_step=0)
    writer.append(11, head_of(11, first=True), rows_of(11, 0))
    writer.close()
    (text,) = writer.problems()
    assert text.startswith("The journal could not be begun after step 10: ") and "until the next snapshot" in text
    assert writer.problems() == []
    blocked.unlink()
    write(tmp_path, 0, [21], base_step=20)
    assert [len(found.entries) for found in scans(tmp_path)] == [1]


def test_journal_leaves_a_reserve_of_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The run's other files take priority, because training can continue without the journal."""
    writer = JournalWriter(tmp_path, fsync_s=0.0, queue_bytes=1 << 20)
    writer.begin(origin(0), oldest_step=0)
    opened = writer.written_bytes
    writer.append(11, head_of(11, first=True), rows_of(11, 0))
    until(lambda: writer.written_bytes > opened, deadline_s=30, what="the first record")
    monkeypatch.setattr("trainingkit.recovery.journal.writer.RESERVE_BYTES", 1 << 60)
    monkeypatch.setattr("trainingkit.recovery.journal.writer.RESERVE_SHARE", 1.0)
    writer.append(12, head_of(12, first=False), rows_of(12, 0))
    writer.close()
    (text,) = writer.problems()
    assert text.startswith("The journal could not be written at step 12: No space left on device.")
    (found,) = scans(tmp_path)
    assert [entry.step for entry in found.entries] == [11]


def test_journal_writer_blocks_on_a_full_queue_without_dropping_records(tmp_path: Path) -> None:
    writer = JournalWriter(tmp_path, fsync_s=60.0, queue_bytes=1)
    writer.begin(origin(0), oldest_step=0)
    big = {"row/0/0": bytes(1 << 20)}
    sizes = [writer.append(step, head_of(step, first=step == 11), big) for step in range(11, 31)]
    writer.close()
    (found,) = scans(tmp_path)
    assert found.problem is None and len(found.entries) == 20
    assert 0 <= found.size - sum(sizes) < 1000
    assert writer.written_bytes == found.size and writer.waited_s > 0


@given(before=STATES, now=STATES)
@settings(deadline=None, max_examples=200)
def test_state_diff_and_patch_round_trip(before: dict[str, Any], now: dict[str, Any]) -> None:
    now = {**before, **now}
    assert patched(before, differing(before, now)) == now
    assert differing(now, now) == {}
