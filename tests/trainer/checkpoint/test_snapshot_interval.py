"""Snapshots are scheduled by steps, by time, or from their measured cost."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from ranks import Context, Pool
from support.clocks import ManualTime
from support.small_runs import FEATURES, batches, config, events, loss_fn, open_alone, open_rank
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.records import EventRecord, Record, StartRecord, StepRecord
from trainingkit.recovery import find
from trainingkit.recovery.snapshots import best_interval_s, between_failures_s
from trainingkit.trainer.checkpoint.snapshot_interval import (
    AdaptiveSchedule,
    StepSchedule,
    TimeSchedule,
    failure_history,
)
from trainingkit.trainer.kit import Kit


class Clock:
    """Returns the time `s`, which the test sets."""

    def __init__(self) -> None:
        self.s = 0.0

    def __call__(self) -> float:
        return self.s


def slowdown(interval_s: float, cost_s: float, mtbf_s: float) -> float:
    """Return the wall seconds per second of progress in Daly's model of an endless job with free restarts."""
    return mtbf_s * (math.exp((interval_s + cost_s) / mtbf_s) - 1.0) / interval_s


@settings(deadline=None, max_examples=60)
@given(cost_s=st.floats(1e-3, 50.0), mtbf_s=st.floats(200.0, 1e7))
def test_best_interval_minimizes_lost_time(cost_s: float, mtbf_s: float) -> None:
    best = best_interval_s(cost_s, mtbf_s)
    at_best = slowdown(best, cost_s, mtbf_s)
    for factor in (0.5, 0.8, 1.25, 2.0):
        assert at_best <= slowdown(factor * best, cost_s, mtbf_s) * (1 + 1e-9)
    if cost_s < 1e-4 * mtbf_s:
        assert best == pytest.approx(math.sqrt(2.0 * cost_s * mtbf_s), rel=0.01), "Young's"


def test_interval_is_capped_at_the_time_between_failures() -> None:
    assert best_interval_s(500.0, 100.0) == 100.0


def test_observed_failures_update_the_failure_rate() -> None:
    def make_start_record(attempt: int, at_s: float) -> StartRecord:
        return StartRecord(attempt, at_s, 0, 2, "h", 1, 1, 0, 100)

    def make_step_record(attempt: int, number: int, at_s: float) -> StepRecord:
        return StepRecord(attempt, number, at_s, 1.0, 1, 1.0, {}, 0, 0.1)

    records: list[Record] = [
        make_start_record(1, 0.0),
        make_step_record(1, 50, 3600.0),
        make_start_record(2, 4000.0),
        make_step_record(2, 60, 5800.0),
    ]
    records += [
        EventRecord(2, 60, 5800.0, "preempted", "x"),
        make_start_record(3, 6000.0),
        make_step_record(3, 100, 7800.0),
        make_start_record(4, 8000.0),
    ]
    assert failure_history(records, attempt=4) == (3600.0 + 1800.0 + 1800.0, 1), "killed, stopped, done"
    assert failure_history(records, attempt=1) == (0.0, 0)
    assert between_failures_s(86400.0, 7200.0, 1) == 46800.0


def test_snapshots_can_be_scheduled_by_steps_or_time() -> None:
    assert [step for step in range(1, 8) if StepSchedule(3).due(step, agreed=False)] == [3, 6]
    assert not any(StepSchedule(0).due(step, agreed=True) for step in range(1, 8))
    clock = Clock()
    first, second = (TimeSchedule(30.0, decides=decides, now=clock) for decides in (True, False))
    clock.s = 29.0
    assert not first.requests_snapshot()
    clock.s = 31.0
    assert first.requests_snapshot() and not second.requests_snapshot(), "one clock counts"
    assert second.due(7, agreed=True)
    first.saved(0.1)
    assert not first.requests_snapshot()


def test_delayed_snapshot_request_saves_once() -> None:
    """Under local steps, requests reach the other ranks one step late."""
    clock, saved, heard = Clock(), [], False
    cadence = TimeSchedule(30.0, decides=True, now=clock)
    for step in range(1, 13):
        clock.s += 10.0
        wanted = cadence.requests_snapshot()
        if cadence.due(step, agreed=heard):
            cadence.saved(0.1)
            saved.append(step)
        heard = wanted
    assert saved == [4, 8, 12]
    assert [cadence.requests_snapshot() for clock.s in (149.0, 150.0, 151.0, 152.0)] == [False, True, False, True], (
        "asked again"
    )


def test_interval_adapts_to_the_snapshot_cost() -> None:
    """A snapshot costs 0.1 s: 20 ms for staging, and 8 ms in each of ten steps during the write."""
    clock, told = Clock(), []
    cadence = AdaptiveSchedule(3600.0, decides=True, notify=lambda *all_of_it: told.append(all_of_it), now=clock)
    for _ in range(5):
        cadence.after_step(0.1, writing=False)
    for _ in range(2):
        clock.s += 40.0
        assert cadence.requests_snapshot()
        cadence.saved(0.02)
        for _ in range(10):
            clock.s += 10.0
            cadence.after_step(0.108, writing=True)
            assert not cadence.requests_snapshot(), "not while one is written"
        cadence.after_step(0.1, writing=False)
        assert cadence.interval_s == pytest.approx(best_interval_s(0.1, 3600.0), rel=1e-6)
        assert len(told) == 1, "told when it changes"
    assert told[0][1] == "one costs 100 ms of training, and a failure is expected every 1 h 00 min"


def train(session: Any, every: int | str, steps: int) -> list[int]:
    """Train on a simulated clock, and return the steps at which the loop saw a snapshot saved."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 8), nn.Linear(8, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings_ = config(run={"steps": steps}, snapshot={"every": every, "keep": 100, "mtbf": "1s"})
    saved: list[int] = []
    clock = ManualTime()
    with (
        mock.patch.dict(TimeSchedule.__init__.__kwdefaults__, now=clock.monotonic),
        mock.patch.dict(AdaptiveSchedule.__init__.__kwdefaults__, now=clock.monotonic),
        Kit(session, model, optimizer, settings_) as kit,
    ):
        for batch in kit.batches(batches(5, rank=session.rank)):
            if every == "auto":
                kit._runtime.checkpointer._snapshots.wait()
            saved.append(kit._runtime.checkpointer.saved_step)
            kit.step(loss_fn, batch)
            clock.sleep(0.002 * (1 + session.rank))  # The ranks' clocks disagree.
    return sorted(set(saved) - {0})


def train_rank(context: Context, folder: str, every: int | str) -> list[int]:
    return train(open_rank(context, Path(folder)), every, 40)


@pytest.mark.parametrize("every", ["0.01s", "1ms"])
def test_ranks_save_after_the_same_steps(pool: Pool, tmp_path: Path, every: str) -> None:
    saved = pool.run(train_rank, 2, str(tmp_path), every)
    assert saved[0] == saved[1] and len(saved[0]) >= 2
    assert {found.step for found in find(tmp_path / "snapshots")} == {*saved[0], 40}


def test_learned_interval_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trainingkit.trainer.checkpoint.snapshot_interval.INITIAL_INTERVAL_S", 0.01)
    train(open_alone(tmp_path), "auto", 100)
    begin = "The snapshot interval is now"
    told = [text for _, event, text in events(tmp_path) if event == "snapshot" and text.startswith(begin)]
    assert told and "of training, and a failure is expected every 1 s" in told[0]
    kept = [row for row in decisions.read(tmp_path / "decisions.jsonl") if row["choice"] == "snapshot interval"]
    assert len(kept) == len(told) and 0.0 < kept[0]["value"] <= 1.0


@pytest.mark.parametrize("every", [-1, "0s", "often", "-3s", True])
def test_invalid_interval_is_refused(every: Any) -> None:
    with pytest.raises(ConfigError) as caught:
        config(snapshot={"every": every})
    assert str(caught.value.field).startswith("snapshot.every")
