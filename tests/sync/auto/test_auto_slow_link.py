"""The decisions of "auto" on a slow link, for a simulated job with the size of distilgpt2 on two hosts."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest

from trainingkit.exchange.timing import Transfer
from trainingkit.sync.auto.controller import Controller
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, LevelSchedule, all_levels
from trainingkit.sync.auto.link_probe import Network
from trainingkit.sync.auto.measurement import Measurement, fit_link
from trainingkit.sync.auto.observations import MAX_UNTRUSTED_STEPS

FULL, LORA = 82_000_000, 600_000
BUCKETS = 16


@dataclass
class Job:
    """Two hosts whose steps take as long as the forecast says, except for a first step of `cold_s`.

    An exchange of up to `burst_bytes` reports the rate of a memory copy.
    """

    mbit: float
    compute_s: float = 1.5
    cold_s: float = 3.0
    parameters: int = FULL
    max_every: int | None = None
    max_ratio: float | None = None
    on_gpu: bool = False
    final: bool = False
    loss: float = 3.0
    burst_bytes: int = 0

    def __post_init__(self) -> None:
        self.levels = all_levels(self.max_every)
        self.controller = Controller(
            self.levels,
            shared=1.0,
            max_ratio=self.max_ratio,
            min_density=None,
            on_gpu=self.on_gpu,
            network=Network(2, 1, 4.0 * self.parameters, self.link),
            final_local_steps=self.final,
        )
        self.controller.loads = lambda: [self.load(level) for level in self.levels]
        self.schedule = LevelSchedule(self.controller.level)
        self.used: list[Level] = []
        self._unheard: Measurement | None = None

    @property
    def link(self) -> Link:
        return Link(self.mbit * 1e6 / 8, 0.02)

    def load(self, level: Level) -> ExchangeLoad:
        sent = (4 * self.parameters / level.ratio / BUCKETS,) * BUCKETS
        code_s = 0.0 if level.codec == PLAIN else 2.5e-9 * self.parameters * level.code_cost
        return ExchangeLoad(sent, 1, code_s, every=level.every, lag=level.tau)

    def step(self, level: Level, compute_s: float) -> Measurement:
        found = forecast(ComputeWindow(compute_s, compute_s / 2, 1.0), self.link, self.load(level))
        window_s, code_s = found.step_s - found.exposed_s, self.load(level).code_s
        rate = 1e9 if self.load(level).sent_bytes <= self.burst_bytes else self.link.bytes_per_s
        return Measurement(window_s, window_s / 2, found.exposed_s, code_s, rate, 0.02, self.loss)

    def run(self, steps: int) -> Job:
        for _ in range(steps):
            level = self.schedule.at(len(self.used))
            seen = self.step(level, self.compute_s if self.used else self.cold_s)
            self.used.append(level)
            if len(self.used) % level.every and not self.controller.is_starting:
                seen = Measurement(loss=self.loss)
            heard, self._unheard = (seen, None) if self.controller.is_starting else (self._unheard, seen)
            if heard is not None and (change := self.controller.observe(len(self.used), heard)):
                self.controller.ignore_steps(self.schedule.learn_steps(change.step, change.level))
                self.schedule.change(change.step, change.level)
        return self

    def seconds_to_loss(self, levels: list[Level]) -> float:
        """The time of these steps, divided by the progress that they make."""
        seconds = sum(self.step(level, self.compute_s).step_s for level in levels)
        return seconds / sum(1 / (1 + level.extra_steps) for level in levels)


@pytest.mark.parametrize("max_every", [None, 1], ids=["local steps", "gradients"])
@pytest.mark.parametrize("parameters", [FULL, LORA], ids=["full", "lora"])
@pytest.mark.parametrize(("mbit", "compute_s"), [(10, 0.3), (10, 1.5), (10, 20), (100, 0.3), (100, 1.5)])
def test_a_short_run_is_near_the_best_fixed_level(
    mbit: float, compute_s: float, parameters: int, max_every: int | None
) -> None:
    job = Job(mbit, compute_s, 2 * compute_s, parameters, max_every).run(100)
    best = min(job.seconds_to_loss([level]) for level in job.levels)
    assert job.seconds_to_loss(job.used) <= 1.15 * best, job.used


@pytest.mark.parametrize("on_gpu", [False, True])
@pytest.mark.parametrize("cold_s", [1.5, 3.0, 600.0], ids=["warm", "cold", "compiling"])
def test_no_exchange_takes_minutes_and_local_steps_start_at_once(cold_s: float, on_gpu: bool) -> None:
    job = Job(10, cold_s=cold_s, on_gpu=on_gpu).run(60)
    assert max(job.load(level).sent_bytes for level in job.used) < 30 * job.link.bytes_per_s
    assert not job.used[0].local_steps and all(level.local_steps for level in job.used[2:])


def test_a_tiny_model_is_not_compressed_strongly_to_save_milliseconds() -> None:
    assert all(level.is_mild for level in Job(100, 0.001, 0.001, parameters=100_000).run(60).used[1:])


def test_messages_that_fit_into_a_burst_do_not_end_compression() -> None:
    job = Job(10, 0.05, 0.1, parameters=450_000, max_every=1, burst_bytes=150_000).run(400)
    assert any(job.load(level).sent_bytes <= job.burst_bytes for level in job.used)
    assert all(level.codec != PLAIN for level in job.used)


def test_a_link_that_became_fast_is_noticed_although_all_messages_are_small() -> None:
    job = Job(10, 0.05, 0.1, parameters=450_000, max_every=1).run(50)
    assert job.used[-1].ratio > 10
    job.mbit = 100_000
    assert job.run(MAX_UNTRUSTED_STEPS + 100).used[-1].codec == PLAIN


def test_queueing_is_not_mistaken_for_latency() -> None:
    """Twenty buckets of 1 MB are ready within 0.2 s, and a link of 1 MB/s delivers them one after the other."""
    link = fit_link([Transfer(0.01 * index, index + 1.02, 1_000_000) for index in range(20)])
    assert link is not None and link.bytes_per_s == pytest.approx(1e6, rel=0.01) and link.latency_s < 0.03


def test_a_permanent_switch_does_not_rest_on_the_first_step() -> None:
    job = Job(10, cold_s=1.5, final=True).run(4)
    assert [level.local_steps for level in job.used] == [False, False, False, True]


def test_the_initial_level_respects_the_limits() -> None:
    assert Job(10, max_ratio=10.0).run(1).used == [Level(START_CODEC)]


def test_loss_spikes_do_not_end_local_steps_on_a_link_that_cannot_carry_the_optimizer_states() -> None:
    job = Job(10).run(60)
    for _ in range(len(job.levels)):
        job.loss *= 100
        job.run(40)
    assert next(level for level in job.levels if level.local_steps) in job.used
    assert all(level.local_steps for level in job.used[2:])


@pytest.mark.parametrize(("mbit", "compute_s", "warns"), [(2, 0.3, True), (10, 20.0, False), (100, 1.5, False)])
def test_it_says_when_one_host_would_be_faster(mbit: float, compute_s: float, warns: bool) -> None:
    job = Job(mbit, compute_s, compute_s).run(5)
    assert (job.seconds_to_loss(job.used[-1:]) > 2 * compute_s) == warns
    assert (job.controller.one_host_notice or "").startswith("One host alone would be faster") == warns


def test_ranks_on_one_host_get_no_such_notice() -> None:
    job = Job(10, 0.2, 0.2)
    job.controller.network = replace(job.controller.network, host_ranks=2)
    assert job.run(60).controller.one_host_notice is None
