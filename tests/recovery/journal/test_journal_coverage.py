"""Which steps a journal can replay after files are lost, truncated or corrupted."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from typing import Any

import pytest
from journal_files import BASE, BUCKETS, RANKS, message, scans, write

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.journal import Base, Coverage, cover, row_name, segments, slots
from trainingkit.recovery.journal.coverage import LAG_STEPS, check_reaches


@pytest.fixture
def journal(tmp_path: Path) -> Path:
    """Write steps 11 to 30 for every rank, and return the journal folder."""
    for rank in range(RANKS):
        write(tmp_path, rank, range(11, 31))
    return tmp_path


def covered(journal: Path, base: Base = BASE) -> Coverage:
    """Scan the journal, and return the `Coverage` of the steps that can be replayed after `base`."""
    return cover(base, scans(journal))


def find_segment_path(journal: Path, rank: int) -> Path:
    return next(slot.path for slot in slots(journal) if slot.rank == rank)


def offset_of(journal: Path, rank: int, step: int) -> int:
    """Return the offset of a step's record in a rank's file."""
    found = next(each for each in scans(journal) if each.slot.rank == rank)
    entry = next(each for each in found.entries if each.step == step)
    whole = found.slot.path.read_bytes()
    return whole.rindex(b"TKJR", 0, min(start for start, _ in entry.blobs.values()))


def has_all_messages(found: Coverage) -> bool:
    return all(
        step.blob(row_name(bucket, row)) == message(step.step, bucket, row)
        for step in found.steps
        for bucket in range(BUCKETS)
        for row in range(RANKS)
    )


def test_intact_journal_covers_every_step(journal: Path) -> None:
    found = covered(journal)
    assert (found.end, found.why, found.lost, found.attempt) == (30, None, (), 1)
    assert has_all_messages(found)
    assert found.steps[-1].own == {rank: {"at": 30} for rank in range(RANKS)}


@pytest.mark.parametrize("rank", range(RANKS))
def test_journal_tolerates_losing_the_files_of_one_rank(journal: Path, rank: int) -> None:
    shutil.rmtree(journal / f"rank-{rank}")
    found = covered(journal)
    assert (found.end, found.lost) == (30, (rank,))
    assert has_all_messages(found)


def test_losing_the_files_of_two_ranks_prevents_replay(journal: Path) -> None:
    for rank in (0, 1):
        shutil.rmtree(journal / f"rank-{rank}")
    found = covered(journal)
    assert found.steps == () and found.why == "the message of rank 0 for step 11 is in no file"


@pytest.mark.parametrize("behind", [1, 3])
def test_coverage_ends_with_the_rank_that_was_killed_first(journal: Path, behind: int) -> None:
    path, cut = find_segment_path(journal, 1), offset_of(journal, 1, 31 - behind)
    path.write_bytes(path.read_bytes()[: cut + 20])
    found = covered(journal)
    more = f"other ranks' files hold {behind} step{'s' if behind > 1 else ''} more"
    assert (found.end, found.lost, found.why) == (30 - behind, (), f"rank 1's records end there; {more}")


@pytest.mark.parametrize(("behind", "end", "lost"), [(LAG_STEPS, 95, ()), (LAG_STEPS + 1, 95, (1,))])
def test_journal_file_lagging_beyond_the_writer_queue_counts_as_lost(
    tmp_path: Path, behind: int, end: int, lost: Any
) -> None:
    """A kill explains a lag of up to the writer's queue length. A larger lag means that records were lost."""
    for rank in range(RANKS):
        write(tmp_path, rank, range(11, 96 + (0 if lost else behind)))
    path, cut = find_segment_path(tmp_path, 1), offset_of(tmp_path, 1, 96 - behind if lost else 96)
    path.write_bytes(path.read_bytes()[: cut + 20])
    found = covered(tmp_path)
    assert (found.end, found.lost) == (end, lost) and has_all_messages(found)


@pytest.fixture
def rotated(tmp_path: Path) -> Path:
    """Write a journal with two segments per rank, for steps 11 to 20 and 21 to 30."""
    for rank in range(RANKS):
        write(tmp_path, rank, range(11, 21))
        write(tmp_path, rank, range(21, 31), base_step=20)
    return tmp_path


def damage_file(path: Path, how: str) -> None:
    """Delete or empty the file, truncate its header, or flip a byte in the header."""
    whole = path.read_bytes()
    left = {"empty": b"", "cut": whole[:30], "flipped": whole[:30] + b"?" + whole[31:]}
    path.unlink()
    if how in left:
        path.write_bytes(left[how])


@pytest.mark.parametrize("how", ["gone", "empty", "cut", "flipped"])
@pytest.mark.parametrize("base", [10, 20])
@pytest.mark.parametrize("rank", range(RANKS))
def test_journal_tolerates_losing_the_newest_segment_of_one_rank(rotated: Path, rank: int, base: int, how: str) -> None:
    """Another rank's records show that the segment existed, so the rank does not count as killed earlier."""
    damage_file([slot.path for slot in slots(rotated) if slot.rank == rank][-1], how)
    found = covered(rotated, Base("r", 1, base, RANKS))
    assert (found.end, found.lost, found.why) == (30, (rank,), None) and has_all_messages(found)
    assert len(found.steps) == 30 - base


@pytest.mark.parametrize("how", ["gone", "cut", "flipped"])
def test_losing_an_older_segment_keeps_coverage(rotated: Path, how: str) -> None:
    damage_file(find_segment_path(rotated, 1), how)
    found = covered(rotated)
    assert (found.end, found.lost, found.why) == (30, (), None) and has_all_messages(found)


@pytest.mark.parametrize("at", [20, 21, 28])
def test_kill_after_segment_rotation_shortens_replay_without_marking_files_lost(rotated: Path, at: int) -> None:
    """The rank's newest segment exists, so no records were lost even though it is empty."""
    path = [slot.path for slot in slots(rotated) if slot.rank == 1][-1]
    starts = next(each.entries for each in scans(rotated) if each.slot.path == path)
    end = next((entry.end for entry in starts if entry.step == at), None)
    path.write_bytes(path.read_bytes()[: end if end is not None else starts[0].end - 1])
    found = covered(rotated)
    assert (found.end, found.lost) == (at, ()) and found.why is not None
    assert found.why.startswith("rank 1's records end there; other ranks' files hold ")


def test_short_segment_before_a_newer_one_counts_as_lost(rotated: Path) -> None:
    """No rank reached step 21, but rank 1's older segment lacks records that the other ranks have."""
    for slot in slots(rotated):
        if slot.first_step == 21:
            whole = slot.path.read_bytes()
            slot.path.write_bytes(whole[: whole.index(b"TKJR", 12)])
    path, cut = find_segment_path(rotated, 1), offset_of(rotated, 1, 18)
    path.write_bytes(path.read_bytes()[:cut])
    found = covered(rotated)
    assert (found.end, found.lost) == (20, (1,)) and has_all_messages(found)


def test_losing_two_newest_segments_ends_coverage_at_the_missing_message(rotated: Path) -> None:
    for slot in slots(rotated):
        if slot.first_step == 21 and slot.rank < 2:
            damage_file(slot.path, "flipped")
    found = covered(rotated)
    assert found.end == 20 and found.why is not None
    assert found.why.startswith("the message of rank 0 for step 21 is in no file; rank 0's seg-00000021.a1.tkj is")


def test_records_after_a_full_disk_count_as_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rank kept training, so its file must not look like that of a killed rank."""
    for rank in (0, 2):
        write(tmp_path, rank, range(11, 31))
    resting = segments.write_record

    def write_until_disk_full(handle: Any, parts: Any) -> int:
        if len(scans(tmp_path)[1].entries) < 14:
            return resting(handle, parts)
        handle.write(parts[0][:40])
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(segments, "write_record", write_until_disk_full)
    with pytest.raises(AssertionError):  # `write` expects no problem
        write(tmp_path, 1, range(11, 31))
    found = covered(tmp_path)
    assert (found.end, found.lost, found.why) == (30, (1,), None) and has_all_messages(found)
    assert found.steps[13].entries.keys() == {0, 1, 2}, "what was whole counts"


@pytest.mark.parametrize("step", [27, 30])
def test_corrupt_tail_on_one_rank_does_not_limit_coverage(journal: Path, step: int) -> None:
    path, at = find_segment_path(journal, 1), offset_of(journal, 1, step)
    whole = path.read_bytes()
    path.write_bytes(whole[: at + 30] + b"?" + whole[at + 31 :])
    found = covered(journal)
    assert (found.end, found.lost) == (30, (1,)) and has_all_messages(found)


def test_coverage_chains_across_attempts(journal: Path) -> None:
    """Attempt 1 ends at step 30, attempt 2 covers 25 to 40, and attempt 3 starts at 33. The newest records win."""
    for rank in range(RANKS):
        write(journal, rank, range(26, 41), attempt=2, base_step=25)
        write(journal, rank, range(34, 37), attempt=3, base_step=33, base_attempt=2)
        write(journal, rank, (), attempt=4, base_step=36, base_attempt=3)
    found = covered(journal)
    assert (found.end, found.attempt, found.why) == (36, 3, None) and has_all_messages(found)
    assert [step.step for step in found.steps] == list(range(11, 37))
    assert [step.attempt for step in found.steps] == [1] * 15 + [2] * 8 + [3] * 3
    later = covered(journal, Base("r", 2, 30, RANKS))
    assert (later.end, len(later.steps)) == (36, 6)
    assert check_reaches(found, BASE, 25).attempt == 1 and check_reaches(found, BASE, 26).attempt == 2
    assert covered(journal, Base("r", 1, 27, RANKS)).end == 30, "the second left the first before"


def test_gap_between_attempts_ends_coverage(journal: Path) -> None:
    for rank in range(RANKS):
        write(journal, rank, range(26, 41), attempt=2, base_step=25)
    for rank in (0, 1):
        path, cut = find_segment_path(journal, rank), offset_of(journal, rank, 20)
        path.write_bytes(path.read_bytes()[:cut])
    found = covered(journal)
    assert (found.end, found.attempt) == (19, 1) and has_all_messages(found)


def test_two_corrupt_files_end_coverage_at_the_missing_message(journal: Path) -> None:
    for rank, step in ((1, 20), (2, 17)):
        path, cut = find_segment_path(journal, rank), offset_of(journal, rank, step)
        whole = path.read_bytes()
        path.write_bytes(whole[: cut + 30] + b"?" + whole[cut + 31 :])
    found = covered(journal)
    assert found.end == 19 and has_all_messages(found)
    assert found.why is not None and found.why.startswith(
        "the message of rank 1 for step 20 is in no file; rank 1's seg"
    )


def test_journal_of_another_run_world_size_or_attempt_is_ignored(journal: Path) -> None:
    for other in (Base("x", 1, 10, RANKS), Base("r", 1, 10, 2), Base("r", 2, 10, RANKS)):
        assert covered(journal, other).steps == ()
    assert covered(journal, Base("r", 1, 30, RANKS)).steps == ()
    assert len(covered(journal, Base("r", 1, 25, RANKS)).steps) == 5


def test_newest_attempt_from_the_snapshot_is_used(journal: Path) -> None:
    for rank in range(RANKS):
        write(journal, rank, range(11, 14), attempt=2)
        write(journal, rank, range(16, 40), attempt=3, base_step=15, base_attempt=3)
    assert (covered(journal).end, covered(journal).attempt) == (13, 2)
    assert covered(journal, Base("r", 3, 15, RANKS)).end == 39
    for slot in slots(journal):
        if slot.attempt == 2:
            slot.path.write_bytes(slot.path.read_bytes()[:200])
    assert (covered(journal).end, covered(journal).attempt) == (30, 1)


def test_conflicting_records_end_coverage(journal: Path) -> None:
    """One rank records a different gradient norm for step 20."""
    shutil.rmtree(journal / "rank-2")
    write(journal, 2, range(11, 31), numbers={20: {"norm": (2.0).hex()}})
    found = covered(journal)
    assert (found.end, found.why) == (19, "rank 2's record of step 20 differs from that of rank 0")


def test_coverage_can_be_limited_to_a_step(journal: Path) -> None:
    found = check_reaches(covered(journal), BASE, 20)
    assert (found.end, found.attempt, found.why) == (20, 1, None)


@pytest.mark.parametrize("step", [9, 31])
def test_uncovered_step_error_lists_the_covered_range(journal: Path, step: int) -> None:
    with pytest.raises(CheckpointError) as told:
        check_reaches(covered(journal), BASE, step)
    assert str(told.value) == (
        "This step cannot be recovered from the snapshots and the journal.\n"
        "  field:     --to-step\n"
        f"  found:     {step}\n"
        "  expected:  steps 10 to 30, after the snapshot of step 10\n"
        "  next step: List the recoverable steps with: trainingkit recover RUN --inspect"
    )
