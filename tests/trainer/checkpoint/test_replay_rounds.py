"""After all ranks are killed during local steps, replay restores the shared weights of the last round."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from ranks import Pool, RankFailed
from support.journal_runs import INT4, STEPS, State, train
from support.small_runs import events
from trainingkit.cli.recover import snapshot_for_step
from trainingkit.core.errors import CheckpointError
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.journal import roll_back, slots, survey

TOPK = "topk(density=0.05, chunk=4096)|int4"
NO_SNAPSHOT: State = {"snapshot": {"every": 0}}


def run(pool: Pool, folder: Path, text: str, *, ranks: int = 2, kill: Any = None, **options: Any) -> Any:
    """Run `journal_runs.train` on each rank with the codec string `text`."""
    return pool.run(train, ranks, str(folder), {"codec": text}, kill, options)


def run_and_kill(pool: Pool, folder: Path, text: str, kill: tuple[int, float], **options: Any) -> None:
    with pytest.raises(RankFailed):
        run(pool, folder, text, kill=kill, **options)


def find_sync_round_steps(straight: Any) -> list[int]:
    """Return the steps in which a sync round changed the shared weights."""
    agreed = {step: state["agreed"] for step, state in straight[0][0].items()}
    return [step for step in sorted(agreed) if step > 1 and agreed[step] != agreed[step - 1]]


def check_same(resumed: Any, straight: Any, step: int) -> None:
    """Check that every rank resumed at `step` with the state that the uninterrupted run had there."""
    for (_, begun), (states, _) in zip(resumed, straight, strict=True):
        assert begun["step"] == step
        expected = states[step]
        assert {name: begun[name] for name in expected} == expected


def read_event_texts(folder: Path, kind: str) -> list[str]:
    return [text for _, event, text in events(folder) if event == kind]


@pytest.mark.parametrize(
    ("text", "ranks"),
    [
        (f"every(4)|{INT4}", 3),
        (f"every(4, tau=2)|{TOPK}", 2),
        (f"every(6, fragments=3, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|{INT4}", 3),
        ("every(3, delay=1)|none", 2),
        ("stream(3)", 2),
        ("stream(4, tau=3, keep=0.5)|topk(0.125, chunk=32)|int2", 2),
        ("stream(4, tau=3, keep=0.5, reply=1, scale_mean=true)|topk(0.125, chunk=32)|int2", 3),
    ],
)
@pytest.mark.long_variants
def test_replay_restores_the_global_model_of_the_last_round(pool: Pool, tmp_path: Path, text: str, ranks: int) -> None:
    straight = run(pool, tmp_path / "straight", text, ranks=ranks, **NO_SNAPSHOT)
    folder = tmp_path / "run"
    run_and_kill(pool, folder, text, (9, 0.0), ranks=ranks, **NO_SNAPSHOT)
    resumed = run(pool, folder, text, ranks=ranks, **NO_SNAPSHOT)
    step = resumed[0][1]["step"]
    assert step in find_sync_round_steps(straight)
    assert 9 - 6 <= step <= 10
    check_same(resumed, straight, step)
    (replayed,) = read_event_texts(folder, "replay")
    assert (
        "All ranks continue from the shared weights of the last sync, with the optimizer state of step 0." in replayed
    )
    assert len({states[STEPS]["agreed"] for states, _ in resumed}) == 1
    assert max(resumed[0][0]) == STEPS


@pytest.mark.long
def test_replay_chains_across_two_kills(pool: Pool, tmp_path: Path) -> None:
    """The second attempt's journal continues the first one's, from the same snapshot."""
    text, folder = f"every(4)|{INT4}", tmp_path / "run"
    run_and_kill(pool, folder, text, (5, 0.0), **NO_SNAPSHOT)
    run_and_kill(pool, folder, text, (9, 0.0), held=True, **NO_SNAPSHOT)
    before = run(pool, folder, text, only=True, **NO_SNAPSHOT)
    assert before[0][1]["step"] in (8, 9)
    assert len({begun["agreed"] for _, begun in before}) == 1
    assert read_event_texts(folder, "replay")[-1].startswith("Snapshot of step 0, then 8 steps replayed")


def run_unsaved(pool: Pool, folder: Path, text: str) -> Any:
    """Train to the end, and leave only the journal of these steps, as a crash would."""
    result = run(pool, folder, text, snapshot={"every": 0, "keep": 9})
    shutil.rmtree(RunFolder(folder).snapshots / f"step-{STEPS:08d}")
    return result


def stop_at_snapshot(pool: Pool, folder: Path, text: str) -> Any:
    """Leave a run at its snapshot of step 4, and return the states of the uninterrupted run."""
    straight = run(pool, folder, text, waits=True, snapshot={"every": 4, "keep": 9})
    roll_back(RunFolder(folder), 4)
    return straight


@pytest.mark.long
def test_sync_round_pending_at_snapshot_time_is_replayed_after_a_kill(pool: Pool, tmp_path: Path) -> None:
    text = f"every(4, tau=2, outer_momentum=0.5)|{INT4}"
    straight = stop_at_snapshot(pool, tmp_path, text)
    run_and_kill(pool, tmp_path, text, (10, 0.0), **NO_SNAPSHOT)
    check_same(run(pool, tmp_path, text, only=True, **NO_SNAPSHOT), straight, 10)


@pytest.mark.long
def test_pending_sync_round_dropped_by_replay_is_not_applied_by_a_later_replay(pool: Pool, tmp_path: Path) -> None:
    """The snapshot has two rounds in flight, and the first replay ends between the steps that apply them."""
    text = f"every(4, tau=3, fragments=2)|{INT4}"
    straight = stop_at_snapshot(pool, tmp_path, text)
    run_unsaved(pool, tmp_path, text)
    roll_back(RunFolder(tmp_path), 5)
    resumed = run_unsaved(pool, tmp_path, text)
    check_same(resumed, straight, 5)
    check_same(run(pool, tmp_path, text, only=True, **NO_SNAPSHOT), resumed, 11)


@pytest.mark.long
def test_replay_from_an_older_snapshot_stops_before_a_sync_round_that_spans_a_resume(
    pool: Pool, tmp_path: Path
) -> None:
    text = f"every(2, tau=1)|{INT4}"
    straight = stop_at_snapshot(pool, tmp_path, text)
    run_unsaved(pool, tmp_path, text)
    assert survey(RunFolder(tmp_path)).reach()[-1] == (11, 11)
    shutil.rmtree(RunFolder(tmp_path).snapshots / "step-00000004")
    check_same(run(pool, tmp_path, text, only=True, **NO_SNAPSHOT), straight, 3)


@pytest.mark.long
def test_round_replay_tolerates_losing_the_journal_of_one_rank(pool: Pool, tmp_path: Path) -> None:
    text, folder = f"every(4)|{INT4}", tmp_path / "run"
    straight = run(pool, folder, text, ranks=3, **NO_SNAPSHOT)
    for path in RunFolder(folder).snapshots.glob(f"step-{STEPS:08d}"):
        shutil.rmtree(path)
    for slot in slots(RunFolder(folder).journal):
        if slot.rank == 1:
            slot.path.unlink()
    resumed = run(pool, folder, text, ranks=3, only=True, **NO_SNAPSHOT)
    assert {begun["step"] for _, begun in resumed} == {STEPS}
    assert {begun["agreed"] for _, begun in resumed} == {straight[0][0][STEPS]["agreed"]}


def test_replay_is_skipped_if_the_snapshot_is_newer_than_the_last_sync_round(pool: Pool, tmp_path: Path) -> None:
    """The snapshot is newer than the last round, because it includes each rank's local steps."""
    text, folder = f"every(3)|{INT4}", tmp_path / "run"
    run_and_kill(pool, folder, text, (5, 0.0), waits=True, noted=True)
    resumed = run(pool, folder, text, only=True)
    assert resumed[0][1]["step"] == 4
    assert read_event_texts(folder, "replay") == []


def test_rollback_targets_only_round_boundaries(pool: Pool, tmp_path: Path) -> None:
    text, folder = f"every(4)|{INT4}", tmp_path / "run"
    straight = run(pool, folder, text, **NO_SNAPSHOT)
    root = RunFolder(folder)
    assert survey(root).reach() == [(0, 0), (4, 4), (8, 8), (12, 12)]
    assert snapshot_for_step(survey(root), 7) is None and snapshot_for_step(survey(root), 8) is not None
    with pytest.raises(CheckpointError, match=r"(?s)step 0, or one that ends a round, up to 12"):
        roll_back(root, 7)
    roll_back(root, 8)
    check_same(run(pool, folder, text, only=True, **NO_SNAPSHOT), straight, 8)


@pytest.mark.parametrize(("before", "after"), [("every(4)", "every(3)"), ("every(4)", ""), ("", "every(4)")])
@pytest.mark.long_variants
def test_journal_with_other_sync_settings_is_not_replayed(pool: Pool, tmp_path: Path, before: str, after: str) -> None:
    folder = tmp_path / "run"
    first, second = (f"{each}|{INT4}".removeprefix("|") for each in (before, after))
    run_and_kill(pool, folder, first, (6, 0.0), **NO_SNAPSHOT)
    resumed = run(pool, folder, second, only=True, **NO_SNAPSHOT)
    assert resumed[0][1]["step"] == 0
    what = "model changes" if after else "gradients"
    assert any(
        f"not replayed: {what} are now compressed or exchanged differently" in text
        for text in read_event_texts(folder, "journal")
    )
