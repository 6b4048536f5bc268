"""The decisions of "auto" on GPUs, from injected measurements and clocks."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
from auto_plant import LEVELS, Plant, load_of

from ranks import Context, Pool
from support.compressed_models import batch, loss_of, net, wrapped
from support.gpu_sync_runs import Run, device_of
from trainingkit import attach, compress
from trainingkit.exchange.timing import StageClock, WireMeter
from trainingkit.sync.auto import policy
from trainingkit.sync.auto.controller import Controller
from trainingkit.sync.auto.levels import PLAIN, Level, LevelSchedule, read_changes
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement, StepTimer, combine_measurements
from trainingkit.sync.auto.policy import AutoSettings

SETTINGS = AutoSettings(max_ratio=8.0, max_every=1)


@dataclass
class GpuPlant(Plant):
    """A job whose plain steps report `probe_s` as the codec time, and whose other steps take `surprise_s` longer."""

    probe_s: float = 0.05
    surprise_s: float = 0.0

    def __post_init__(self) -> None:
        super().__post_init__()
        self.controller = Controller(LEVELS, shared=1.0, max_ratio=10.0, min_density=0.05, on_gpu=True)
        self.controller.loads = lambda: [replace(load_of(level), code_s=0.0) for level in LEVELS]
        self.course = LevelSchedule(self.controller.level)

    def step(self, level: Level) -> Measurement:
        seen = super().step(level)
        if level.codec == PLAIN:
            return replace(seen, code_s=self.probe_s)
        return replace(seen, exposed_s=seen.exposed_s + self.surprise_s)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"mbit": 10_000}, id="fast link"),
        pytest.param({"mbit": 400, "probe_s": 1e-4}, id="small gain"),
        pytest.param({"mbit": 100, "probe_s": 10.0}, id="slow codec"),
        pytest.param(
            {"mbit": 200_000, "compute_s": 0.002, "hide_s": 0.001, "latency_s": 1e-5, "probe_s": 1e-4},
            id="link faster than the host",
        ),
    ],
)
def test_it_stays_plain_without_a_trial(settings: dict[str, Any]) -> None:
    plant = GpuPlant(**settings)
    plant.run(100)
    assert (plant.controller.level, plant.changes, plant.controller.settled) == (Level(PLAIN), [], True)


def test_it_compresses_on_a_slow_link() -> None:
    plant = GpuPlant(mbit=25)
    plant.run(60)
    assert plant.changes[0].step < 10
    assert plant.controller.level == plant.best() != Level(PLAIN)


def test_it_compresses_when_the_link_slows_down() -> None:
    plant = GpuPlant(mbit=10_000)
    plant.run(30)
    plant.mbit = 25
    plant.run(10)
    assert plant.controller.level != Level(PLAIN)


@pytest.mark.parametrize("good_steps", [0, 60])
def test_it_returns_to_plain_when_measured_steps_are_slower(good_steps: int) -> None:
    plant = GpuPlant(mbit=100)
    plant.run(good_steps)
    plant.surprise_s = 5.0
    plant.run(100)
    assert plant.changes[0].level != Level(PLAIN) == plant.controller.level
    assert plant.changes[-1].step < good_steps + 20


class LaggingClock:
    """A device that reaches one mark per second, and has run until `reached_s`."""

    def __init__(self) -> None:
        self.reached_s = self._marked_s = 0.0

    def now(self) -> float:
        return self.reached_s

    def mark(self, again: Any = None) -> float:
        self._marked_s += 1.0
        return self._marked_s

    def read(self, marks: Sequence[float]) -> list[float]:
        return [mark if mark <= self.reached_s else math.inf for mark in marks]


def test_timings_arrive_late_if_the_host_is_ahead() -> None:
    clock, module = LaggingClock(), torch.nn.Identity()
    timer = StepTimer(module, WireMeter(), StageClock(), clock, expected_code_s=0.5)

    def step(buckets: int) -> tuple[float, ...]:
        module(None)
        for _ in range(buckets):
            timer.bucket_ready()
        timer.bucket_done()
        seen = timer.measurement(loss=buckets, committed=True)
        timer.reset()
        return seen.loss, seen.window_s, seen.exposed_s, seen.code_s

    assert step(2) == (2, UNKNOWN, UNKNOWN, UNKNOWN)
    clock.reached_s = 4.0
    assert step(3) == (3, 2.0, 1.0, 0.5)
    clock.reached_s = 9.0
    timer.discard_unread()
    assert step(4) == (4, UNKNOWN, UNKNOWN, UNKNOWN)


def levels_on_a_slow_link(context: Context) -> list[str]:
    """Replace the measured times with those of a slow link, on which compression then turns out even slower."""
    measured: list[Measurement] = []
    with pytest.MonkeyPatch.context() as patch, closing(Run(context, "cuda", "auto", auto=SETTINGS)) as run:

        def inject(rows: Any) -> Measurement:
            measured.append(combine_measurements(rows))
            plain = run.sync.policy.changes[-1].level.codec == PLAIN
            return Measurement(0.01, 0.005, 1.0 if plain else 5.0, 0.001, rate=1e5, latency_s=0.0)

        patch.setattr(policy, "combine_measurements", inject)
        for step in range(15):
            run.backward(step)
            torch.accelerator.synchronize()
            run.sync.commit()
        assert all(seen.window_s > 0 and seen.code_s > 0 and 0 < seen.rate < math.inf for seen in measured)
        return [change.level.codec for change in run.sync.policy.changes]


@pytest.mark.gpu(2)
def test_a_gpu_run_tries_compression_and_returns(pool: Pool) -> None:
    assert pool.run(levels_on_a_slow_link, 2) == [[PLAIN, "all|int4(block=64)", PLAIN]] * 2


def name_in_float64(context: Context) -> str:
    with closing(compress(wrapped(net().to(device_of(context, "cuda"), torch.float64)))) as sync:
        return sync.describe()["name"]


@pytest.mark.gpu
def test_a_model_that_codecs_do_not_support_stays_plain(pool: Pool) -> None:
    assert pool.run(name_in_float64, 2) == ["plain DDP, fp32 wire"] * 2


def attached_on_a_slow_link(context: Context, max_every: int) -> tuple[list[Level], Measurement]:
    """Return the recorded levels, and the last real measurement that has timings."""
    measured: list[Measurement] = []

    def inject(rows: Any) -> Measurement:
        measured.append(combine_measurements(rows))
        return Measurement(0.01, 0.005, 1.0, 0.001, rate=1e5, latency_s=0.0) if len(measured) < 7 else Measurement()

    model, folder = net(), context.tmp / "run"
    run = {"folder": str(folder), "steps": 13, "device": "cuda", "tune": False}
    sync = {"max_every": max_every, "max_ratio": 10}
    config = {"run": run, "balance": "off", "sync": sync, "precision": {"compute": "fp32"}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(policy, "combine_measurements", inject)
        with attach(model, torch.optim.SGD(model.parameters(), lr=0.01), config) as kit:
            for x in kit.batches([batch(step, context.rank) for step in range(13)]):
                kit.step(loss_of, x)
    levels = [change.level for change in read_changes(folder / "decisions.jsonl")]
    return levels, [seen for seen in measured[8:] if seen.window_s != UNKNOWN][-1]


@pytest.mark.gpu(2)
@pytest.mark.parametrize("max_every", [1, 2])
def test_the_trainer_compresses_on_gpus_and_records_it(pool: Pool, max_every: int) -> None:
    (first, second), seen = pool.run(attached_on_a_slow_link, 2, max_every)[0]
    assert first.codec == PLAIN != second.codec
    assert second.every == max_every
    assert 0 < seen.window_s < math.inf
