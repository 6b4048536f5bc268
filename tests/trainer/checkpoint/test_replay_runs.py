"""After all ranks are killed, journal replay restores the last completed step exactly."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from ranks import Pool, RankFailed
from support.journal_runs import INT4, SNAPSHOT_EVERY, STEPS, State, last_digests, resume_error, saved_twice, train
from support.small_runs import digest, events
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import find
from trainingkit.recovery.journal import slots
from trainingkit.sync.auto.levels import Level, LevelChange, write_change

RANKS = 3
Kill = tuple[int, float]
NORMALISED = {"codec": "all|int3(block=64)", "normalise": True, "warmup_steps": 5}
NO_SNAPSHOT: State = {"snapshot": {"every": 0}}
OLDER = STEPS - SNAPSHOT_EVERY
"""The snapshot before the last."""


def run(pool: Pool, folder: Path, sync: State, *, ranks: int = RANKS, kill: Kill | None = None, **options: Any) -> Any:
    """Run `journal_runs.train` on each rank with these sync settings."""
    return pool.run(train, ranks, str(folder), sync, kill, options)


def run_and_kill(pool: Pool, folder: Path, sync: State, kill: Kill, **options: Any) -> None:
    with pytest.raises(RankFailed):
        run(pool, folder, sync, kill=kill, **options)


def random_kill(draw: random.Random) -> Kill:
    """Draw a step away from both ends of the run, and the seconds after it at which the ranks die."""
    return draw.randint(2, STEPS - 2), draw.uniform(0.0, 0.05)


def check_same(resumed: Any, straight: Any, folder: Path) -> int:
    """Check that every rank resumed with the uninterrupted run's state at the same step, and return the step."""
    step = resumed[0][1]["step"]
    for rank, (_, begun) in enumerate(resumed):
        expected = straight[rank][0][step]
        assert begun["step"] == step
        assert {name: begun[name] for name in expected} == expected, f"rank {rank} at step {step}"
    assert [at for at, event, _ in events(folder) if event == "resume"][-1] == step
    return step


Undisturbed = tuple[Any, Path]


@pytest.fixture(scope="module")
def undisturbed(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> Undisturbed:
    """The states of an uninterrupted run, and its folder without the newest snapshot. Tests modify copies."""
    folder = tmp_path_factory.mktemp("undisturbed") / "run"
    states = run(pool, folder, {})
    keep_oldest_snapshot(folder)
    return states, folder


@pytest.fixture(scope="module")
def undisturbed_pair(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of an uninterrupted two-rank run, with only its oldest snapshot."""
    folder = tmp_path_factory.mktemp("pair") / "run"
    run(pool, folder, {}, ranks=2)
    keep_oldest_snapshot(folder)
    return folder


@pytest.fixture
def straight(undisturbed: Undisturbed) -> Any:
    """Return each rank's states from the uninterrupted run."""
    return undisturbed[0]


@pytest.mark.parametrize("seed", range(2))
def test_replay_after_a_random_kill_is_exact(pool: Pool, tmp_path: Path, straight: Any, seed: int) -> None:
    folder = tmp_path / "run"
    run_and_kill(pool, folder, {}, random_kill(random.Random(seed)))
    resumed = run(pool, folder, {}, only=True)
    assert check_same(resumed, straight, folder) >= 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_replay_is_exact_for_twenty_random_kills(pool: Pool, tmp_path: Path, straight: Any) -> None:
    draw, steps = random.Random(7), []
    for number in range(20):
        folder = tmp_path / str(number)
        run_and_kill(pool, folder, {}, random_kill(draw))
        steps.append(check_same(run(pool, folder, {}, only=True), straight, folder))
    assert len(set(steps)) > 5


@pytest.mark.long
@pytest.mark.parametrize(
    ("sync", "ranks", "options"),
    [
        (NORMALISED, 3, NO_SNAPSHOT),
        ({"codec": "topk(density=0.05, chunk=4096)|int4", "warmup_steps": 4}, 2, NO_SNAPSHOT),
        ({}, 2, {"step": {"accumulate": 2, "clip_norm": 0.05}}),
        ({}, 2, {"step": {"clip_norm": 0.0}, "spoil": 9, **NO_SNAPSHOT}),
        ({}, 2, {"own_rate": True, "own_groups": True, **NO_SNAPSHOT}),
    ],
    ids=["normalised", "topk", "two ranks, accumulating", "aborted step", "the loop's own rate and settings"],
)
def test_journal_restores_the_final_step_after_the_newest_snapshots_are_lost(
    pool: Pool, tmp_path: Path, sync: State, ranks: int, options: State
) -> None:
    folder = tmp_path / "run"
    before = run(pool, folder, sync, ranks=ranks, **options)
    steps = max(before[0][0])
    keep_oldest_snapshot(folder)
    again: State = {**options, "run": {"steps": steps}}
    resumed = run(pool, folder, sync, ranks=ranks, only=True, **again)
    assert check_same(resumed, before, folder) == steps == STEPS


def test_replay_stops_before_an_unserializable_setting(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    before = run(pool, folder, {}, ranks=2, strange=5, **NO_SNAPSHOT)
    keep_oldest_snapshot(folder)
    resumed = run(pool, folder, {}, ranks=2, only=True, **NO_SNAPSHOT)
    assert check_same(resumed, before, folder) == 4
    told = [text for _, event, text in events(folder) if event == "journal"]
    assert told == [
        "Step 5 was taken with a setting of the optimizer that cannot be recorded (other): after a failure the run "
        "resumes before this step, or from a later snapshot.",
        "The journal ends at step 4: step 5 was taken with a setting of the optimizer that the journal could not keep: "
        "other.",
    ]


def test_replay_stops_before_an_unrecorded_step(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    before = run(pool, folder, {}, ranks=2, unwritten=5, **NO_SNAPSHOT)
    keep_oldest_snapshot(folder)
    resumed = run(pool, folder, {}, ranks=2, only=True, **NO_SNAPSHOT)
    assert check_same(resumed, before, folder) == 4


@pytest.mark.parametrize("part", ["parameters", "the optimizer's state"])
def test_replay_stops_where_the_script_modified_the_state(pool: Pool, tmp_path: Path, part: str) -> None:
    folder = tmp_path / "run"
    before = run(pool, folder, {}, ranks=2, meddles=(5, part), **NO_SNAPSHOT)
    keep_oldest_snapshot(folder)
    resumed = run(pool, folder, {}, ranks=2, only=True, **NO_SNAPSHOT)
    assert check_same(resumed, before, folder) == 5
    (told,) = [text for _, event, text in events(folder) if event == "journal"]
    assert told.startswith(
        f"The replay ends at step 5: before step 6 the loop itself changed {part}, which the journal"
    )


@pytest.mark.long
def test_replay_continues_if_the_snapshot_holds_the_script_modification(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    before = run(pool, folder, {}, ranks=2, meddles=(OLDER, "parameters"))
    keep_oldest_snapshot(folder)
    assert check_same(run(pool, folder, {}, ranks=2, only=True), before, folder) == STEPS


@pytest.mark.parametrize("other", [False, True], ids=["gone", "another run's"])
def test_missing_journal_is_reported(
    pool: Pool, tmp_path: Path, undisturbed: Undisturbed, undisturbed_pair: Path, other: bool
) -> None:
    folder = tmp_path / "run"
    shutil.copytree(undisturbed_pair, folder)
    shutil.rmtree(RunFolder(folder).journal)
    if other:
        shutil.copytree(RunFolder(undisturbed[1]).journal, RunFolder(folder).journal)
    assert run(pool, folder, {}, ranks=2, only=True)[0][1]["step"] == OLDER
    text = f"The journal has no steps after this snapshot: training continues after step {OLDER}."
    assert (OLDER, "journal", text) in events(folder)


def test_saving_a_step_twice_keeps_its_segment(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(saved_twice, 2, str(tmp_path / "run")) == [([], [1, SNAPSHOT_EVERY + 1])] * 2


def test_older_journal_is_not_mistaken_for_an_optimizer_change(pool: Pool, tmp_path: Path) -> None:
    """Older records lack the settings of the parameter groups."""
    folder = tmp_path / "run"
    run(pool, folder, {}, ranks=2, older=True)
    keep_oldest_snapshot(folder)
    assert run(pool, folder, {}, ranks=2, only=True)[0][1]["step"] == OLDER
    text = "it lacks the optimizer's hyperparameters"
    assert (OLDER, "journal", f"{SNAPSHOT_EVERY} steps of the journal were not replayed: {text}.") in events(folder)


@pytest.mark.long
def test_replay_stops_where_auto_switched_to_plain_ddp(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    longer: State = {"run": {"steps": 24}}
    for change in (LevelChange(0, Level(INT4), "start"), LevelChange(11, Level("none"), "the link is fast")):
        write_change(tmp_path / "levels.jsonl", change)
    sync = {"codec": "auto", "replay": str(tmp_path / "levels.jsonl")}
    before = run(pool, folder, sync, ranks=2, **longer, **NO_SNAPSHOT)
    keep_oldest_snapshot(folder)
    resumed = run(pool, folder, sync, ranks=2, only=True, **longer)
    step = check_same(resumed, before, folder)
    assert step == 11
    told = [text for _, event, text in events(folder) if event == "journal"]
    assert "Step 12 sent no compressed gradients" in told[0]
    assert "step 12 used an exchange that the journal does not record" in told[-1]


def keep_oldest_snapshot(folder: Path) -> None:
    """Delete all snapshots but the oldest."""
    for found in find(RunFolder(folder).snapshots)[:-1]:
        shutil.rmtree(found.path)


def test_replay_tolerates_losing_the_files_of_one_rank(pool: Pool, tmp_path: Path, undisturbed: Undisturbed) -> None:
    straight, folder = undisturbed[0], shutil.copytree(undisturbed[1], tmp_path / "run")
    shutil.rmtree(RunFolder(folder).journal / "rank-1")
    resumed = run(pool, folder, {}, only=True)
    for rank, (_, begun) in enumerate(resumed):
        expected = straight[rank][0][STEPS]
        for name in ("model", "optimizer", "rate", "progress"):
            assert begun[name] == expected[name]
        assert (begun["random"] == expected["random"]) == (rank != 1)
    (text,) = (text for _, event, text in events(folder) if event == "replay")
    assert f"The records of rank 1 are lost: it resumes with its RNG state from step {OLDER}" in text


@pytest.mark.long
def test_resumed_run_is_journaled_again(pool: Pool, tmp_path: Path) -> None:
    """The first attempt's segments are removed once every snapshot is newer than the start of the second."""
    folder = tmp_path / "run"
    longer: State = {"run": {"steps": 20}}
    run_and_kill(pool, folder, {}, (5, 0.0), ranks=2)
    before = run(pool, folder, {}, ranks=2, **longer)
    assert max(before[0][0]) == 20
    keep_oldest_snapshot(folder)
    resumed = run(pool, folder, {}, ranks=2, only=True, **longer)
    assert check_same(resumed, before, folder) == 20
    assert {slot.attempt for slot in slots(RunFolder(folder).journal)} == {2, 3}


def check_logged_state(resumed: Any, folder: Path) -> int:
    """Check that every rank resumes with the state that it last logged for that step, and return the step."""
    step = resumed[0][1]["step"]
    for rank, (_, begun) in enumerate(resumed):
        state = {name: value for name, value in begun.items() if name not in ("step", "written")}
        assert (begun["step"], digest(state)) == (step, last_digests(folder, rank)[step]), f"rank {rank} at step {step}"
    return step


@pytest.mark.long
def test_repeated_kills_between_snapshots_lose_no_steps(pool: Pool, tmp_path: Path) -> None:
    """The run is killed twice soon after a resume, each time before a new snapshot is complete."""
    folder = tmp_path / "run"
    run_and_kill(pool, folder, {}, (5, 0.0), ranks=2, noted=True, waits=True)
    run_and_kill(pool, folder, {}, (6, 0.0), ranks=2, noted=True, held=True)
    run_and_kill(pool, folder, {}, (7, 0.0), ranks=2, noted=True, held=True)
    assert {found.step for found in find(RunFolder(folder).snapshots) if found.problem is None} == {0, 4}
    assert check_logged_state(run(pool, folder, {}, ranks=2, only=True), folder) == 7
    texts = [text for _, event, text in events(folder) if event == "replay"]
    assert len(texts) == 3 and all(text.startswith("Snapshot of step 4, then ") for text in texts)


@pytest.mark.long
def test_journal_enabled_on_resume_records_steps_immediately(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run_and_kill(pool, folder, {}, (5, 0.0), ranks=2, journal={"steps": "off"}, waits=True)
    run_and_kill(pool, folder, {}, (7, 0.0), ranks=2, noted=True)
    assert check_logged_state(run(pool, folder, {}, ranks=2, only=True), folder) == 7


@pytest.mark.long
def test_replay_can_start_from_an_in_memory_snapshot(pool: Pool, tmp_path: Path, straight: Any) -> None:
    folder = tmp_path / "run"
    memory: State = {"snapshot": {"every": 0, "memory_every": 3}}
    run_and_kill(pool, folder, {}, (8, 0.0), waits=True, **memory)
    resumed = run(pool, folder, {}, only=True, **memory)
    assert check_same(resumed, straight, folder) == 8
    (text,) = (text for _, event, text in events(folder) if event == "replay")
    assert text.startswith("Snapshot of step 6, then ")


def test_snapshot_failure_on_one_rank_is_reported_to_all(pool: Pool, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run_and_kill(pool, folder, {"codec": INT4}, (3, 0.0), ranks=2)
    told = pool.run(resume_error, 2, str(folder), INT4)
    assert told == ["A snapshot failed: ValueError: this rank's own trouble"] * 2


def test_incompatible_journal_is_reported_and_skipped(pool: Pool, tmp_path: Path, undisturbed: Undisturbed) -> None:
    folder = shutil.copytree(undisturbed[1], tmp_path / "run")
    other = run(pool, folder, {"codec": "all|int8(block=64)"}, only=True)
    assert other[0][1]["step"] == OLDER
    text = "4 steps of the journal were not replayed: gradients are now compressed or exchanged differently than when "
    assert (OLDER, "journal", text + "it was written.") in events(folder)
    fewer = run(pool, folder, {}, ranks=2, only=True)
    assert fewer[0][1]["step"] == OLDER
    text = "The journal was written by 3 ranks, and 2 continue: 4 steps after 8 were not replayed. To keep them, "
    text += "resume with 3 workers first."
    assert (OLDER, "journal", text) in events(folder)
    plain = tmp_path / "plain"
    run(pool, plain, {"codec": "none"}, ranks=2, run={"steps": 1})
    text = "The journal does not cover a run that sends no compressed gradients: after a failure this run resumes "
    assert (0, "journal", text + "from its newest snapshot.") in events(plain)
    assert not RunFolder(plain).journal.exists()


def test_journal_does_not_change_training_results(pool: Pool, tmp_path: Path, straight: Any) -> None:
    """The journal only broadcasts rank 0's buffers earlier than the next step would."""
    without = run(pool, tmp_path / "run", {}, journal={"steps": "off"})
    assert without[0][0] == straight[0][0]
    for (states, _), (others, _) in zip(without, straight, strict=True):
        for step, state in states.items():
            assert {**state, "model": ""} == {**others[step], "model": ""}
    assert not RunFolder(tmp_path / "run").journal.exists()
