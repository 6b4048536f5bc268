"""The decisions of "auto" on GPUs, from injected measurements and clocks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import astuple
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import batch, loss_of, net, wrapped
from support.gpu_sync_runs import Run, device_of
from support.slow_link import pretend_link
from trainingkit import attach, compress
from trainingkit.exchange.timing import StageClock, WireMeter
from trainingkit.sync.auto.levels import (
    PLAIN,
    START_CODEC,
    Level,
    LevelChange,
    read_changes,
    stream_level,
    write_change,
)
from trainingkit.sync.auto.link_probe import RateProbe
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement, StepTimer
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync

SETTINGS = AutoSettings(max_ratio=8.0, max_every=1)


class LaggingClock:
    """Simulates GPU timing events one second apart, of which those up to `reached_s` have completed."""

    def __init__(self) -> None:
        self.reached_s = self._marked_s = 0.0

    def now(self) -> float:
        return self.reached_s

    def mark(self, again: Any = None) -> float:
        self._marked_s += 1.0
        return self._marked_s

    def read(self, marks: Sequence[float]) -> list[float]:
        return [mark if mark <= self.reached_s else math.inf for mark in marks]


def test_step_timer_defers_measurements_until_gpu_work_completes() -> None:
    clock, module = LaggingClock(), torch.nn.Identity()
    timer = StepTimer(module, WireMeter(), StageClock(), clock)

    def time_step(buckets: int) -> tuple[float, ...]:
        module(None)
        for _ in range(buckets):
            timer.bucket_ready()
        timer.bucket_done()
        seen = timer.measurement(tokens=buckets, committed=True)
        timer.reset()
        return seen.tokens, seen.window_s, seen.exposed_s

    assert time_step(2) == (UNKNOWN,) * 3
    clock.reached_s = 4.0
    assert time_step(3) == (2, 2.0, 1.0)
    clock.reached_s = 9.0
    timer.discard_unread()
    assert time_step(4) == (UNKNOWN,) * 3


def levels_on_a_changing_link(context: Context) -> list[str]:
    """Return the codecs chosen on a simulated link that is slow for five steps, and then very fast."""
    measured: list[Measurement] = []

    def link_rate(*_arguments: object) -> float:
        return 1e4 if len(measured) <= 5 else 1e11

    def fake_measurement_row(seen: Measurement) -> list[float]:
        measured.append(seen)
        return list(astuple(Measurement(0.01, 0.005, 1.0, 0.0, link_rate(), 0.0, tokens=1.0)))

    with pytest.MonkeyPatch.context() as patch, closing(Run(context, "cuda", "auto", auto=SETTINGS)) as run:
        patch.setattr(Measurement, "row", fake_measurement_row)
        patch.setattr(RateProbe, "measure", link_rate)
        for step in range(15):
            run.backward(step)
            torch.accelerator.synchronize()
            run.sync.commit()
        assert all(seen.window_s > 0 and 0 < seen.rate < math.inf for seen in measured)
        return [change.level.codec for change in run.sync.policy.changes]


@pytest.mark.gpu(2)
def test_a_gpu_run_compresses_while_the_link_is_slow(pool: Pool) -> None:
    assert pool.run(levels_on_a_changing_link, 2) == [[PLAIN, "all|int4(block=64)", PLAIN]] * 2


def name_in_float64(context: Context) -> str:
    """Return the name of the synchronizer that `compress` chooses for a float64 model on a GPU."""
    with closing(compress(wrapped(net().to(device_of(context, "cuda"), torch.float64)))) as sync:
        return sync.describe()["name"]


@pytest.mark.gpu
def test_auto_falls_back_to_plain_ddp_for_float64_models(pool: Pool) -> None:
    assert pool.run(name_in_float64, 2) == ["plain DDP, fp32 wire"] * 2


def train_attached_on_slow_link(context: Context, max_every: int) -> tuple[list[Level], Measurement]:
    """Return the recorded levels, and the last real measurement that has timings."""
    model, folder = net(), context.tmp / "run"
    run = {"folder": str(folder), "steps": 13, "device": "cuda", "tune": False}
    sync = {"max_every": max_every, "max_ratio": 8}
    config = {"run": run, "balance": "off", "sync": sync, "precision": {"compute": "fp32"}}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with pretend_link(context, 1e3) as measured, attach(model, optimizer, config) as kit:
        for x in kit.batches([batch(step, context.rank) for step in range(13)]):
            kit.step(loss_of, x)
    levels = [change.level for change in read_changes(folder / "decisions.jsonl")]
    return levels, [seen for seen in measured[8:] if seen.window_s != UNKNOWN][-1]


@pytest.mark.gpu(2)
@pytest.mark.parametrize("max_every", [1, 2])
def test_trainer_enables_and_records_auto_compression_on_gpus(pool: Pool, max_every: int) -> None:
    (first, second), seen = pool.run(train_attached_on_slow_link, 2, max_every)[0]
    assert first.codec == second.codec == "all|int4(block=64)"
    assert second.every == max_every
    assert 0 < seen.window_s < math.inf


def change_period_with_state_on_the_host(context: Context) -> list[float]:
    replay = context.tmp / f"decisions-{context.rank}.jsonl"
    for step, level in ((0, Level(START_CODEC)), (1, stream_level(2)), (4, stream_level(4))):
        write_change(replay, LevelChange(step, level, "recorded"))
    device = device_of(context, "cuda")
    model = net().to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    auto = AutoSettings(replay=replay)
    with closing(build_sync(wrapped(model), "auto", optimizer=optimizer, auto=auto, residuals="host")) as sync:
        for step in range(7):
            optimizer.zero_grad()
            loss_of(sync.module, batch(step, context.rank).to(device)).backward()
            optimizer.step()
            sync.commit()
        assert sync.sync_period()[0] == 4
        sync.settle()
    return torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.gpu(2)
def test_period_changes_while_the_state_is_on_the_host(pool: Pool) -> None:
    first, second = pool.run(change_period_with_state_on_the_host, 2)
    assert first == second
