"""Compression level changes on real ranks conserve gradients, keep ranks equal and replay bitwise."""

from __future__ import annotations

from collections.abc import Collection
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import SMALL_MB, batch, compressed, digest, gradients, loss_of, net, wrapped
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.levels import (
    LEVELS,
    MOMENT_WARMUP_STEPS,
    PLAIN,
    START_CODEC,
    Level,
    LevelChange,
    LevelSchedule,
    read_changes,
    write_change,
    write_resume,
)
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.gradients.residuals import sum_pending_error

STEPS = 30
INT3 = Level("all|int3(block=64)", normalise=True)
TOPK = Level("topk(density=0.05, chunk=4096)|int4(block=64)")
COURSE = [
    LevelChange(0, Level(START_CODEC), "begin"),
    LevelChange(4, Level(PLAIN), "test"),
    LevelChange(7, Level("all|int8(block=64)"), "test"),
    LevelChange(10, INT3, "test"),
    LevelChange(17, Level("lowrank(rank=16)|int4(block=64)"), "test"),
    LevelChange(19, TOPK, "test"),
    LevelChange(21, Level("lowrank(rank=16)|int4(block=64)"), "test"),
    LevelChange(23, Level(PLAIN), "test"),
    LevelChange(26, Level("all|bf16"), "test"),
]


def replay_levels(context: Context, changes: list[LevelChange], folder: str) -> dict[str, Any]:
    """Replay compression level changes. Return the summed local and averaged gradients, residuals and digests."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    for change in changes:
        write_change(path, change)
    model = net()
    ddp = wrapped(model)
    given = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    got = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    digests, owed = [], []
    state: dict[str, Any] = {}
    with compressed(ddp, "auto", auto=AutoSettings(replay=path)) as sync:
        for step in range(STEPS):
            alone = net()
            alone.load_state_dict(model.state_dict())
            loss_of(alone, batch(step, context.rank)).backward()
            ddp.zero_grad()
            loss_of(ddp, batch(step, context.rank)).backward()
            for name, parameter in model.named_parameters():
                other = dict(alone.named_parameters())[name]
                assert parameter.grad is not None and other.grad is not None
                given[name] += other.grad.double().flatten()
                got[name] += parameter.grad.double().flatten()
            digests.append(digest(gradients(model)))
            sync.commit()
            state = sync.state_dict()
            owed.append(sum(float(values.abs().sum()) for values in state["own"].values()))
        ended = {key: value for key, value in state.items() if key in ("own", "answer", "moment")}
    return {"given": given, "got": got, "state": ended, "digests": digests, "owed": owed}


@pytest.fixture(scope="module")
def course_of_two(pool: Pool, tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """Run the whole schedule of level changes on two ranks."""
    return pool.run(replay_levels, 2, COURSE, str(tmp_path_factory.mktemp("course")))


@pytest.mark.parametrize("ranks", [2, 3])
def test_level_changes_conserve_gradients_and_keep_ranks_equal(
    pool: Pool, ranks: int, course_of_two: list[dict[str, Any]], tmp_path: Path
) -> None:
    ended = course_of_two if ranks == 2 else pool.run(replay_levels, ranks, COURSE, str(tmp_path))
    assert all(one["digests"] == ended[0]["digests"] for one in ended)
    owed = sum_pending_error([one["state"] for one in ended])
    for name, got in ended[0]["got"].items():
        lost = sum(one["given"][name] for one in ended) / ranks - got - owed.get(name, torch.zeros_like(got))
        assert lost.abs().max() <= 1e-4 * (1e-3 + got.abs().max()), name


def test_switching_to_plain_ddp_flushes_residuals(course_of_two: list[dict[str, Any]]) -> None:
    owed = course_of_two[0]["owed"]
    assert owed[3] > 0
    assert owed[4:7] == [0.0] * 3
    assert owed[7] > 0
    assert owed[23:26] == [0.0] * 3


@pytest.mark.long
def test_same_level_changes_give_bitwise_equal_results(
    pool: Pool, course_of_two: list[dict[str, Any]], tmp_path: Path
) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    first = course_of_two[0]["digests"]
    assert pool.run(replay_levels, 2, COURSE, str(tmp_path / "a"))[0]["digests"] == first
    assert pool.run(replay_levels, 2, COURSE[:3], str(tmp_path / "b"))[0]["digests"] != first


def train_without_commit(context: Context) -> dict[str, Any]:
    """Run a plain loop that never calls `commit`, with evaluations between steps."""
    model = net()
    ddp = wrapped(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    windows = []
    with compressed(ddp, "auto") as sync:
        step_done = sync.policy.step_done

        def record_compute_window(step: int, seen: Any, loads: Any) -> None:
            windows.append(seen.window_s)
            step_done(step, seen, loads)

        sync.policy.step_done = record_compute_window
        for step in range(12):
            optimizer.zero_grad()
            loss_of(ddp, batch(step, context.rank)).backward()
            optimizer.step()
            with torch.no_grad():
                ddp(batch(step, context.rank))
    return {"windows": windows}


def test_plain_training_loop_is_timed(pool: Pool) -> None:
    windows = pool.run(train_without_commit, 2)[0]["windows"]
    assert len(windows) >= 9
    assert all(0.0 < window < 60.0 for window in windows[2:]), windows


CUTS = (5, 9, 12, 17, 21, 25)


def train_with_resumes(context: Context, changes: list[LevelChange], folder: str, cuts: Collection[int]) -> list[str]:
    """Return a digest of each step. At each cut, rebuild the model and the synchronizer from their states."""
    path = Path(folder) / f"decisions-{context.rank}.jsonl"
    for change in changes:
        write_change(path, change)
    auto = AutoSettings(replay=path)
    model, digests, state = net(), list[str](), None
    for start, stop in pairwise((0, *cuts, STEPS)):
        parameters = {n: p.clone() for n, p in model.state_dict().items()}
        model = net()
        model.load_state_dict(parameters)
        with compressed(wrapped(model), "auto", auto=auto) as sync:
            if state is not None:
                sync.load_state_dict(state)
            digests += [_step(model, sync, step, context.rank) for step in range(start, stop)]
            state = sync.state_dict()
    return digests


def _step(model: Any, sync: Any, step: int, rank: int) -> str:
    sync.module.zero_grad()
    loss_of(sync.module, batch(step, rank)).backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.sub_(0.05 * parameter.grad)
    sync.commit()
    return digest(gradients(model))


@pytest.mark.long
def test_resume_across_level_changes_is_bitwise_exact(pool: Pool, tmp_path: Path) -> None:
    (tmp_path / "whole").mkdir()
    whole = pool.run(train_with_resumes, 2, COURSE, str(tmp_path / "whole"), ())
    assert pool.run(train_with_resumes, 2, COURSE, str(tmp_path), CUTS) == whole


def test_compression_schedule_state_round_trips() -> None:
    course, again = LevelSchedule(Level(START_CODEC)), LevelSchedule(Level(START_CODEC))
    for level in (Level(START_CODEC, every=4, tau=1), Level(START_CODEC, hidden=True)):
        course.change(10, level)
        again.load(course.state())
        assert again.at(11) == level


def test_normalized_level_warms_up_its_second_moment_first() -> None:
    course = LevelSchedule(Level(START_CODEC))
    course.change(10, INT3)
    assert course.at(9) == Level(START_CODEC)
    assert [course.at(10 + n) for n in range(MOMENT_WARMUP_STEPS)] == [
        Level(START_CODEC, normalise=True)
    ] * MOMENT_WARMUP_STEPS
    assert course.at(10 + MOMENT_WARMUP_STEPS) == INT3


def test_level_changes_round_trip(tmp_path: Path) -> None:
    path = tmp_path / "decisions.jsonl"
    for change in COURSE[:4]:
        write_change(path, change)
    write_resume(path, 8)
    write_change(path, LevelChange(12, TOPK, "after the return"))
    assert [(change.step, change.level) for change in read_changes(path)] == [
        *((change.step, change.level) for change in COURSE[:3]),
        (12, TOPK),
    ]


@pytest.mark.parametrize("text", ["", '{"choice": "level", "step": "x", "value": {}}\n', '{"choice": "threads"}\n'])
def test_malformed_level_changes_are_refused(tmp_path: Path, text: str) -> None:
    path = tmp_path / "decisions.jsonl"
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"(?s)sync.replay.*next step"):
        read_changes(path)


def test_levels_are_sorted_by_compression_ratio() -> None:
    for low_rank in (False, True):
        ratios = [level.ratio for level in LEVELS if level.low_rank == low_rank]
        assert ratios == sorted(ratios)
    assert LEVELS[0].ratio == 1.0
    assert SMALL_MB < 1
