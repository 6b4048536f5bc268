"""Levels apart in forecast, levels, controller and advice, on links and codecs that cost what a formula says."""

from __future__ import annotations

import functools
import math
from dataclasses import replace
from typing import Any

import pytest
from auto_plant import BUCKETS, PARAMETERS, RANKS, Plant, load_of
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.sync.auto.advice import JobProfile, advise
from trainingkit.sync.auto.controller import REQUESTED_LOCAL_STEPS_MARGIN, STABLE_STEPS, Controller
from trainingkit.sync.auto.forecast import (
    SLACK,
    ComputeWindow,
    ExchangeLoad,
    Link,
    forecast,
    pick_least_lossy,
    pick_level,
)
from trainingkit.sync.auto.levels import (
    LEVELS,
    LOCAL_STEP_LEVELS,
    LOCAL_STEPS_MARGIN,
    PLAIN,
    START_CODEC,
    Level,
    LevelSchedule,
    all_levels,
    released_levels,
)
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.every import parse_every

CODE_S = 0.25
APPLY_S = 0.04
WINDOW = ComputeWindow(2.3, 1.4, 1.0)


@functools.cache
def load(level: Level) -> ExchangeLoad:
    """With a codec that is dear, as where hosts share cores."""
    told = load_of(level)
    code_s = 0.0 if level.codec == PLAIN else CODE_S
    if not level.local_steps:
        return ExchangeLoad(told.bucket_bytes, told.trips, code_s)
    return ExchangeLoad(told.bucket_bytes, told.trips, code_s, every=level.every, lag=level.tau, apply_s=APPLY_S)


class ApartPlant(Plant):
    """A job whose steps on levels apart are seen once a round."""

    def __init__(
        self, mbit: float, *, worth: float = LOCAL_STEPS_MARGIN, most: int = 4, byte_s: float = 0.0, **more: float
    ) -> None:
        self.levels = released_levels(most)
        self.worth = worth
        self.window = replace(WINDOW, byte_s=byte_s)
        super().__init__(mbit, **more)  # pyright: ignore[reportArgumentType]

    def __post_init__(self) -> None:
        super().__post_init__()
        limits: dict[str, Any] = {"max_ratio": 10.0, "min_density": 0.05, "local_steps_worth": self.worth}
        self.controller = Controller(
            self.levels, shared=1.0, try_local_steps=self.worth == REQUESTED_LOCAL_STEPS_MARGIN, **limits
        )
        self.controller.loads = lambda: [load(level) for level in self.levels]
        self.course = LevelSchedule(self.controller.level)
        self._since = 0

    def step(self, level: Level) -> Measurement:
        told = forecast(self.window, self.link, load(level))
        spent_s = told.step_s - told.exposed_s
        self._since = self._since + 1 if level.local_steps else 0
        if level.local_steps and (self._since % level.every or self._since == level.every):
            return Measurement(loss=self.loss)
        return Measurement(
            window_s=self._jitter(spent_s),
            hide_s=-1.0 if level.local_steps else self._jitter(WINDOW.hide_s),
            exposed_s=self._jitter(told.exposed_s),
            code_s=self._jitter(CODE_S) if level.codec != PLAIN else 0.0,
            rate=self._jitter(self.link.bytes_per_s),
            latency_s=self.latency_s,
            loss=self._jitter(self.loss),
        )

    @property
    def link(self) -> Link:
        return Link(self.mbit * 1e6 / 8, self.latency_s)

    def best(self) -> Level:
        stable = self.controller.state_dict()["lifted"]
        allowed = [level for level in self.levels if stable or level.ratio <= 10.0]
        times = [forecast(self.window, self.link, load(level)).step_s for level in allowed]
        return allowed[pick_level(times, [level.local_steps for level in allowed], slack=SLACK, worth=self.worth)]


def test_a_round_is_spread_over_its_steps() -> None:
    window, link = ComputeWindow(2.0, 1.0, 1.0), Link(1e6, 0.5)
    found = forecast(window, link, ExchangeLoad((3e6, 3e6), 2, 0.4, every=4, lag=2, apply_s=0.2))
    spent_s = 2.0 + (0.4 + 0.2) / 4
    assert found.exposed_s == pytest.approx((1.0 + 6.0 + 0.2 - 2 * spent_s) / 4)
    assert found.step_s == pytest.approx(spent_s + found.exposed_s)
    assert forecast(window, link, ExchangeLoad((3e6, 3e6), 2, 0.4, every=4, lag=4, apply_s=0.2)).exposed_s == 0.0


@settings(deadline=None, max_examples=60)
@given(st.floats(1e5, 1e9), st.floats(0.0, 0.5), st.integers(2, 16), st.integers(0, 15))
def test_more_time_and_fewer_rounds_never_make_a_step_longer(rate: float, code_s: float, every: int, lag: int) -> None:
    lag = min(lag, every)
    link = Link(rate, 0.001)
    step_s = forecast(WINDOW, link, ExchangeLoad((1e6,) * 8, 2, code_s, every=every, lag=lag)).step_s
    assert forecast(WINDOW, link, ExchangeLoad((1e6,) * 8, 2, code_s, every=every + 1, lag=lag)).step_s <= step_s * (
        1 + 1e-12
    )
    assert forecast(WINDOW, link, ExchangeLoad((1e6,) * 8, 2, code_s, every=every, lag=lag + 1)).step_s <= step_s * (
        1 + 1e-12
    )
    assert step_s >= WINDOW.compute_s


def test_the_whole_ladder() -> None:
    assert all_levels(1) == LEVELS
    levels = all_levels()
    assert [level for level in levels if level.local_steps] == list(LOCAL_STEP_LEVELS)
    assert [level for level in levels if not level.local_steps] == list(LEVELS)
    assert [level.extra_steps for level in levels] == sorted(level.extra_steps for level in levels)
    assert max(level.every for level in all_levels(4)) == 4
    for level in LOCAL_STEP_LEVELS:
        assert str(parse_every(str(level))).startswith(str(level))


def test_apart_only_where_all_gradients_are_longer_by_more_than_it_is_worth() -> None:
    local_steps = [False, False, True, True]
    assert pick_level([5.0, 1.15, 1.0, 0.99], local_steps, slack=0.02, worth=0.2) == 1
    assert pick_level([5.0, 1.25, 1.0, 0.99], local_steps, slack=0.02, worth=0.2) == 2
    assert pick_level([None, 1.25, None, 0.9], local_steps, slack=0.02, worth=0.2) == 3
    assert pick_level([1.0, 0.9, 0.95, 0.95], local_steps, slack=0.02, worth=0.2) == pick_least_lossy(
        [1.0, 0.9], slack=0.02
    )


@pytest.mark.parametrize("mbit", [10.0, 25.0, 60.0, 100.0, 300.0, 1000.0, 20000.0])
@pytest.mark.parametrize("worth", [LOCAL_STEPS_MARGIN, REQUESTED_LOCAL_STEPS_MARGIN])
def test_the_least_lossy_that_hides_is_found_and_kept(mbit: float, worth: float) -> None:
    plant = ApartPlant(mbit, worth=worth)
    plant.run(60)
    assert plant.controller.settled
    assert plant.controller.level == plant.best(), plant.changes
    changes = len(plant.changes)
    plant.run(STABLE_STEPS - 80)
    assert len(plant.changes) - changes <= 1


def test_where_it_is_dear_to_code_and_the_person_asked_ranks_train_apart_at_100_mbit() -> None:
    asked, decided = ApartPlant(100.0, worth=REQUESTED_LOCAL_STEPS_MARGIN), ApartPlant(100.0)
    for plant in (asked, decided):
        plant.run(60)
    assert asked.controller.level.local_steps
    assert not decided.controller.level.local_steps, "a tenth of the speed is not worth more steps"


@pytest.mark.parametrize("mbit", [50.0, 100.0, 300.0, 1000.0])
@pytest.mark.parametrize("byte_s", [0.0, 5e-9, 20e-9, 40e-9])
def test_where_bytes_cost_the_processor_a_try_finds_the_best_rung(mbit: float, byte_s: float) -> None:
    """No forecast knows what they cost; a person who asked for speed gets the level that is best by the true cost."""
    plant = ApartPlant(mbit, worth=REQUESTED_LOCAL_STEPS_MARGIN, byte_s=byte_s, noise=0.002)
    plant.run(80)
    assert plant.controller.settled
    assert plant.controller.level == plant.best(), plant.changes
    changes = len(plant.changes)
    plant.run(STABLE_STEPS - 90)
    assert len(plant.changes) == changes


def test_nobody_is_tried_apart_who_did_not_ask() -> None:
    plant = ApartPlant(100.0, byte_s=20e-9)
    plant.run(80)
    assert not any(change.level.local_steps for change in plant.changes)


def test_a_link_that_changes_leads_there_and_back() -> None:
    plant = ApartPlant(100.0)
    plant.run(60)
    assert not plant.controller.level.local_steps
    plant.mbit = 25.0
    plant.run(60)
    assert plant.controller.level.local_steps and plant.controller.level == plant.best()
    plant.mbit = 1000.0
    plant.run(60)
    assert not plant.controller.level.local_steps and plant.controller.level == plant.best()
    assert "the link went from 25" in "".join(change.reason for change in plant.changes)


def test_a_loss_spike_leads_back_to_a_rung_within_the_limits() -> None:
    plant = ApartPlant(25.0, noise=0.0)
    plant.run(60)
    for spike in (300.0, 3e6):
        assert plant.controller.level.local_steps
        plant.loss = spike
        plant.run(6)
        plant.loss = 3.0
        plant.run(40)
    assert plant.controller.level == Level("all|int3(block=64)", normalise=True), "int2 is beyond the limits yet"


def test_nobody_goes_back_for_a_try() -> None:
    plant = ApartPlant(60.0, worth=REQUESTED_LOCAL_STEPS_MARGIN)
    plant.run(60)
    local_steps = [change.level.local_steps for change in plant.changes]
    assert True in local_steps
    assert all(local_steps[local_steps.index(True) :])


def test_a_course_with_rungs_apart_goes_through_its_state() -> None:
    course, again = LevelSchedule(Level(START_CODEC)), LevelSchedule(Level(START_CODEC))
    course.change(10, LOCAL_STEP_LEVELS[1])
    again.load(course.state(), Level(START_CODEC))
    assert again.at(11) == LOCAL_STEP_LEVELS[1]
    again.load([[3, "all|int8(block=64)", False]], Level(START_CODEC))
    assert again.at(4) == Level("all|int8(block=64)")


def test_advice_shows_rungs_apart_and_takes_them_by_the_same_rule() -> None:
    levels = released_levels()
    loads = tuple(load(level) for level in levels)
    slow = advise(JobProfile(RANKS, Link(25e6 / 8, 0.002), WINDOW, 0.1, loads, levels), max_ratio=10.0)
    assert slow.chosen.level == Level(START_CODEC, every=4, tau=2)
    assert slow.chosen.hides and "train on their own" in slow.sentences[0]
    row = next(row for row in slow.rows if row.level == Level(START_CODEC, every=2, tau=1))
    assert row.sent_bytes == pytest.approx(2 * (RANKS - 1) / RANKS * 4 * PARAMETERS / Level(START_CODEC).ratio / 2)
    quick = JobProfile(RANKS, Link(100e6 / 8, 0.002), WINDOW, 0.1, loads, levels)
    assert not advise(quick, max_ratio=10.0).chosen.level.local_steps
    assert advise(quick, max_ratio=10.0, local_steps_worth=REQUESTED_LOCAL_STEPS_MARGIN).chosen.level.local_steps
    assert BUCKETS > 1 and math.isfinite(slow.rho)
