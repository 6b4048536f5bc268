"""`trainingkit recover`: inspection, rollback, skipped batches and invalid requests."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from cli_inside import Command

from trainingkit.cli.recover import format_step_ranges, recover
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import Snapshots
from trainingkit.recovery.in_memory import memory_folder
from trainingkit.recovery.journal import MARK, JournalWriter, Origin, row_name
from trainingkit.trainer.state.skipped_batches import read_skips, write_skips


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    """Return a single-process run folder with snapshots of steps 10 and 20, and a journal up to step 23."""
    run = RunFolder(tmp_path / "run")
    run.create()
    run.recipe.write_text("")
    with Snapshots(run.snapshots, keep=9) as snapshots:
        for step in (10, 20):
            snapshots.save(step, {"model/a": torch.zeros(2)}, {MARK: {"run": "r", "attempt": 1}}, wait=True)
    writer = JournalWriter(run.journal, fsync_s=60.0, queue_bytes=1 << 20)
    writer.begin(Origin("r", 1, 0, 1, 10, 1), oldest_step=0)
    for step in range(11, 24):
        shared = {"set": {"covered": True, "buckets": [["a"]]}} if step == 11 else {}
        head = {"numbers": {"committed": True}, "shared": shared, "own": {}}
        writer.append(step, head, {row_name(0, 0): bytes(100)})
    writer.close()
    return run


def test_inspect_shows_snapshots_segments_and_recoverable_steps(command: Command, run: RunFolder) -> None:
    segment = run.journal / "rank-0" / "seg-00000011.a1.tkj"
    segment.write_bytes(segment.read_bytes()[:-7])
    (run.snapshots / "step-00000010" / "shared.json").unlink()
    ended = command("recover", run.root, "--inspect")
    assert ended.code == 0, ended.stderr
    assert "step 20: intact, written by 1 rank; the journal extends to step 22" in ended.stdout
    assert "step 10: damaged: shared.json is missing" in ended.stdout
    assert "rank 0  seg-00000011.a1.tkj" in ended.stdout
    assert "steps 11 to 22, then cut short at byte" in ended.stdout
    assert "You can roll back to steps 20 to 22.\nThe run resumes from step 22.\n" in ended.stdout
    assert command("recover", run.root).stdout == ended.stdout


def test_rollback_moves_newer_state_aside_and_records_the_request(command: Command, run: RunFolder) -> None:
    ended = command("recover", run.root, "--to-step", 15, "--skip-batches", "16..17", "--skip-batches", "20..20")
    assert ended.code == 0, ended.stderr
    assert "Moved aside: rank-0/seg-00000011.a1.tkj, snapshots/step-00000020\n" in ended.stdout
    assert "The run resumes from step 15: the snapshot of step 10 and 5 steps of the journal.\n" in ended.stdout
    assert read_skips(run) == [(16, 17), (18, 18)]
    (row,) = decisions.read(run.decisions)
    assert (row["step"], row["value"]) == (15, 15)
    assert row["reason"].endswith("batches of steps 16 to 17 are skipped; batches of steps 20 to 20 are skipped")
    assert "You can roll back to steps 10 to 15.\n" in command("recover", run.root, "--inspect").stdout
    ended = command("recover", run.root, "--to-step", 12)
    assert ended.code == 0 and read_skips(run) == []


def test_interrupted_rollback_keeps_the_skip_list(
    command: Command, run: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The skip list is written before any file moves, and includes the earlier ranges."""
    write_skips(run, [(30, 31)])

    def raise_interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("trainingkit.recovery.journal.rollback._discard_segment", raise_interrupt)
        with pytest.raises(KeyboardInterrupt):
            recover(run.root, to_step=15, skip_batches=["16..17"])
    assert read_skips(run) == [(16, 17), (30, 31)]
    assert command("recover", run.root, "--to-step", 15, "--skip-batches", "16..17").code == 0
    assert read_skips(run) == [(16, 17)]


def test_in_memory_snapshot_is_listed_and_moved_aside(command: Command, run: RunFolder) -> None:
    with Snapshots(run.snapshots, keep=9) as snapshots:
        snapshots.save(26, {"model/a": torch.zeros(2)}, {}, memory=memory_folder(run.snapshots), wait=True)
    shown = command("recover", run.root, "--inspect").stdout
    assert "Memory of this host\n  step 26\n" in shown
    assert shown.endswith("If the in-memory snapshot of step 26 is complete, the run resumes from it.\n")
    ended = command("recover", run.root, "--to-step", 22)
    assert ended.code == 0 and "memory/step-00000026\n" in ended.stdout
    assert "Memory" not in command("recover", run.root, "--inspect").stdout


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        (("--to-step", 24), 2, "found:     24\n  expected:  steps 10 to 23\n"),
        (("--to-step", 5), 2, "found:     5\n  expected:  steps 10 to 23\n"),
        (("--to-step", -3), 2, "found:     -3\n  expected:  steps 10 to 23\n"),
        (("--to-step", 24, "--inspect"), 2, "found:     24\n  expected:  steps 10 to 23\n"),
        (("--to-step", 15, "--skip-batches", "15..16"), 2, "A..B with --to-step < A <= B"),
        (("--to-step", 15, "--skip-batches", "16-17"), 2, "found:     16-17\n"),
        (("--skip-batches", "16..17"), 2, "found:     16..17 without --to-step"),
        (("--to-step", 15, "--skip-batches", "16..10016"), 2, "found:     16..10016, 10001 steps\n"),
        (("--to-step", "15.5"), 2, "a whole number is expected"),
    ],
)
def test_invalid_rollback_is_refused_without_changes(
    command: Command, run: RunFolder, options: tuple[object, ...], code: int, text: str
) -> None:
    ended = command("recover", run.root, *options)
    assert ended.code == code and text in ended.stderr
    assert not (run.root / "aside").exists() and not run.skips.exists()


def test_long_step_lists_are_abbreviated() -> None:
    few, many = [(at, at) for at in range(0, 52, 4)], [(at, at + 1) for at in range(0, 160, 4)]
    assert format_step_ranges(few) == "steps 0, 4, 8, 12, 16, 20, 24, 28, 32, 36, 40, 44, 48"
    assert format_step_ranges(many).startswith(
        "steps 0 to 1, 4 to 5, 8 to 9, 12 to 13, 16 to 17, 20 to 21, 28 others, 136 to "
    )
    assert format_step_ranges(many).endswith(", 156 to 157")


def test_active_run_can_be_inspected_but_not_rolled_back(command: Command, run: RunFolder) -> None:
    with run.locked():
        ended = command("recover", run.root, "--to-step", 15)
        assert ended.code == 2 and "Another job is using" in ended.stderr
        assert command("recover", run.root, "--inspect").code == 0


def test_a_folder_without_a_run_is_refused(command: Command, tmp_path: Path) -> None:
    ended = command("recover", tmp_path, "--inspect")
    assert ended.code == 2 and "holds no recipe.toml" in ended.stderr


def test_uncovered_step_error_lists_the_recoverable_ranges(command: Command, run: RunFolder) -> None:
    segment = run.journal / "rank-0" / "seg-00000011.a1.tkj"
    data = bytearray(segment.read_bytes())
    data[len(data) // 2] ^= 1
    segment.write_bytes(data)
    ended = command("recover", run.root, "--to-step", 19)
    assert ended.code == 2 and "expected:  steps 10 to 1" in ended.stderr, ended.stderr
    assert ", 20\n" in ended.stderr


def read_all_files(run: RunFolder) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in run.root.rglob("*") if path.is_file()}


def test_inspect_with_a_step_is_a_dry_run(command: Command, run: RunFolder) -> None:
    write_skips(run, [(9, 9), (21, 9999)])
    before = read_all_files(run)
    ended = command("recover", run.root, "--to-step", 15, "--skip-batches", "16..17", "--inspect")
    assert ended.code == 0, ended.stderr
    assert "You can roll back to steps 10 to 23.\nThe run resumes from step 23.\n" in ended.stdout
    told = ended.stdout.partition("With --to-step 15 and without --inspect (nothing has changed now):\n")[2]
    aside = f"  It would move to {run.root}/aside: the snapshot of step 20, the journal's records after step 15.\n"
    assert told.startswith(aside)
    assert "  The run would resume from step 15: the snapshot of step 10 and 5 steps of the journal.\n" in told
    assert "  It would skip the batches of steps 16 to 17.\n" in told
    assert "21..9999 would be dropped, because it begins after this step" in told
    assert read_all_files(run) == before and not (run.root / "aside").exists()


def test_dropped_skip_range_is_reported(command: Command, run: RunFolder) -> None:
    write_skips(run, [(9, 9), (17, 18), (21, 9999)])  # what steps 23 to 10001 would take if 17 and 18 were not left out
    ended = command("recover", run.root, "--to-step", 15, "--skip-batches", "17..18")
    assert "The earlier --skip-batches 23..10001 is dropped, because" in ended.stdout
    assert read_skips(run) == [(9, 9), (17, 18)]
    (row,) = decisions.read(run.decisions)
    assert row["reason"].endswith("; no longer skipped: batches of 23..10001")
    again = command("recover", run.root, "--to-step", 15, "--skip-batches", "17..18")
    assert "The earlier" not in again.stdout and read_skips(run) == [(9, 9), (17, 18)]


def test_dropped_skip_range_is_printed_as_a_reusable_option(command: Command, run: RunFolder) -> None:
    spans = ("--skip-batches", "16..17", "--skip-batches", "20..21")
    assert command("recover", run.root, "--to-step", 15, *spans).code == 0
    listed = read_skips(run)
    one = command("recover", run.root, "--to-step", 14, *spans[:2])
    assert "The earlier --skip-batches 20..21 is dropped" in one.stdout
    assert command("recover", run.root, "--to-step", 14, *spans).code == 0 and read_skips(run) == listed
    other = command("recover", run.root, "--to-step", 13, *spans[2:])
    assert "The earlier --skip-batches 16..17 is dropped" in other.stdout


@pytest.mark.parametrize(
    ("span", "text"),
    [
        ("16..20", None),
        ("16..21", "taken the batches of 21 anyway; step 16 uses the batches of step 22."),
        ("16..9999", "The run ends at step 20 (run.steps), so it would not have taken the batches of 21 to 9999"),
        ("21..30", "All of 21 to 30 lies beyond run.steps = 20: it applies only if the run is extended."),
    ],
)
def test_skip_range_past_the_last_step_is_reported(
    command: Command, run: RunFolder, span: str, text: str | None
) -> None:
    run.recipe.write_text("[run]\nsteps = 20\n")
    ended = command("recover", run.root, "--to-step", 15, "--skip-batches", span)
    assert ended.code == 0, ended.stderr
    assert (text in ended.stdout) if text else ("run.steps" not in ended.stdout)


def test_second_skip_range_past_the_last_step_is_reported(command: Command, run: RunFolder) -> None:
    run.recipe.write_text("[run]\nsteps = 20\n")
    ended = command("recover", run.root, "--to-step", 15, "--skip-batches", "16..17", "--skip-batches", "20..24")
    assert "taken the batches of 23 to 24 anyway; step 18 uses the batches of step 25." in ended.stdout


def test_run_without_a_snapshot_gets_advice(command: Command, tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    run.create()
    run.recipe.write_text("[model]\n")
    ended = command("recover", run.root)
    train = f"Train again: trainingkit train {run.recipe}."
    assert ended.code == 0 and f"the run cannot be rolled back.\n  next step: {train}\n" in ended.stdout
    ended = command("recover", run.root, "--to-step", 3)
    assert ended.code == 2 and "expected:  a run with an intact snapshot" in ended.stderr and train in ended.stderr


def test_single_recoverable_step_is_reported(command: Command, tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    run.create()
    run.recipe.write_text("")
    with Snapshots(run.snapshots, keep=9) as snapshots:
        snapshots.save(0, {"model/a": torch.zeros(2)}, {}, wait=True)
    assert "You can roll back to step 0 only.\n" in command("recover", run.root).stdout
