"""The controller on simulated links: the right level soon, then rest; guards; the same decisions everywhere."""

from __future__ import annotations

import dataclasses
import json

import pytest
from auto_plant import LEVELS, Plant

from trainingkit.core.errors import CheckpointError
from trainingkit.sync.auto.controller import BAN_STEPS, STABLE_STEPS, Controller
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, within_limits
from trainingkit.sync.auto.measurement import Measurement


@pytest.mark.parametrize("mbit", [2.0, 10.0, 25.0, 60.0, 100.0, 200.0, 1000.0, 20000.0])
@pytest.mark.parametrize("seed", range(5))
def test_the_least_lossy_rung_that_hides_is_found_within_thirty_steps(mbit: float, seed: int) -> None:
    plant = Plant(mbit, seed=seed)
    plant.run(30)
    assert plant.controller.level == plant.best()


@pytest.mark.parametrize("mbit", [10.0, 100.0, 1000.0])
def test_then_it_rests(mbit: float) -> None:
    plant = Plant(mbit, noise=0.03)
    plant.run(30)
    changes = len(plant.changes)
    plant.run(STABLE_STEPS - 50)
    assert len(plant.changes) - changes <= 1


@pytest.mark.parametrize("seed", range(5))
def test_a_link_that_changes_has_its_rung_within_thirty_steps(seed: int) -> None:
    plant = Plant(100.0, seed=seed)
    plant.run(40)
    for mbit in (10.0, 1000.0, 25.0):
        plant.mbit = mbit
        plant.run(30)
        assert plant.controller.level == plant.best(), mbit
        changes = len(plant.changes)
        plant.run(50)
        assert len(plant.changes) - changes <= 1
        plant.run(20)
    assert any("the link went from" in change.reason for change in plant.changes)


def test_where_plain_is_as_fast_nothing_is_squeezed() -> None:
    plant = Plant(20000.0)
    plant.run(30)
    assert plant.controller.level.codec == PLAIN


def test_a_codec_that_is_slower_than_it_says_is_left_for_plain() -> None:
    plant = Plant(600.0, compute_s=1.0, hide_s=0.6)
    honest = plant.step

    def slow(level: Level) -> Measurement:
        seen = honest(level)
        return seen if level.codec == PLAIN else dataclasses.replace(seen, window_s=seen.window_s + 0.4)

    plant.step = slow
    plant.run(60)
    assert plant.controller.level.codec == PLAIN


def test_limits_hold_until_the_run_has_proved_stable() -> None:
    plant = Plant(4.0)
    plant.run(STABLE_STEPS - 5)
    assert all(within_limits(change.level, max_ratio=10.0) for change in plant.changes)
    plant.run(60)
    assert not within_limits(plant.controller.level, max_ratio=10.0)
    assert f"{STABLE_STEPS} steady steps" in plant.changes[-1].reason


def test_a_loss_spike_sends_it_a_rung_back_and_bars_the_rung() -> None:
    plant = Plant(100.0)
    plant.run(40)
    before = plant.controller.index
    plant.loss = 9.0
    plant.run(3)
    assert plant.controller.index == before - 1, "rows of the old level that come after the change complain once more"
    assert "the loss jumped to" in plant.changes[-1].reason
    plant.loss = 3.0
    plant.run(100)
    assert plant.controller.index < before
    assert BAN_STEPS > 100


def test_a_rung_that_is_barred_no_longer_is_used_again() -> None:
    plant = Plant(100.0)
    plant.run(40)
    before = plant.controller.index
    plant.loss = 9.0
    plant.run(3)
    plant.loss = 3.0
    plant.run(BAN_STEPS - 10)
    assert plant.controller.index < before
    plant.run(60)
    assert plant.controller.level == plant.best()
    assert plant.controller.index >= before


def test_a_step_given_up_costs_no_rung_beyond_the_limits_that_a_stable_run_was_allowed() -> None:
    plant = Plant(60.0)
    plant.run(STABLE_STEPS - 3)
    plant.mbit = 4.0
    plant.run(6)
    beyond = plant.controller.level
    assert not within_limits(beyond, max_ratio=10.0)
    honest = plant.step
    plant.step = lambda level: dataclasses.replace(honest(level), committed=False)
    plant.run(1)
    plant.step = honest
    plant.run(5)
    assert plant.controller.level == beyond


def test_a_loss_that_stays_higher_costs_one_rung() -> None:
    plant = Plant(10.0)
    plant.run(40)
    before = plant.controller.index
    plant.loss = 9.0
    plant.run(120)
    assert plant.controller.index >= before - 1


def test_a_barred_rung_bars_those_below_it() -> None:
    plant = Plant(4.0)
    plant.run(40)
    plant.loss = 9.0
    plant.run(2)
    back = plant.controller.index
    plant.run(STABLE_STEPS + 60)
    assert plant.controller.index <= back


def test_a_state_from_wider_limits_leads_to_a_move_within_the_present_ones() -> None:
    plant, tight = Plant(10.0), Plant(10.0)
    plant.run(40)
    state, course = plant.controller.state_dict(), plant.course.state()
    tight.controller = Controller(LEVELS, shared=1.0, max_ratio=3.0, min_density=0.05)
    tight.controller.loads = plant.controller.loads
    assert not within_limits(plant.controller.level, max_ratio=3.0)
    for lifted in (False, True):
        tight.controller.load_state_dict({**state, "lifted": lifted})
        tight.course.load(course, tight.controller.level)
        tight.steps, tight.changes = plant.steps, []
        assert tight.course.at(tight.steps) == plant.course.at(plant.steps), "the wire goes on as the state says"
        tight.run(8)
        assert tight.course.at(tight.steps) == tight.controller.level
        assert [within_limits(change.level, max_ratio=3.0) for change in tight.changes] == [True] * (not lifted)
    assert tight.controller.level == plant.controller.level, "a run that has proved stable keeps what it has earned"


def test_messages_that_point_away_send_it_a_rung_back() -> None:
    plant = Plant(100.0)
    plant.run(40)
    before = plant.controller.index
    plant.cosine = 0.1
    plant.run(5)
    assert plant.controller.index == before - 1
    assert "cosine 0.10" in plant.changes[-1].reason


def test_two_controllers_with_the_same_view_decide_alike() -> None:
    first, second = Plant(30.0, seed=3, noise=0.05), Plant(30.0, seed=3, noise=0.05)
    for plant in (first, second):
        plant.run(40)
        plant.mbit = 300.0
        plant.run(40)
    assert first.changes == second.changes
    assert first.changes


def test_state_goes_through_json_and_keeps_the_rung() -> None:
    plant = Plant(10.0)
    plant.run(40)
    state = json.loads(json.dumps(plant.controller.state_dict()))
    again = Controller(LEVELS, shared=1.0, max_ratio=10.0, min_density=0.05)
    again.load_state_dict(state)
    assert again.level == plant.controller.level
    assert again.state_dict() == state
    again.load_state_dict({})
    assert str(again.level) == START_CODEC
    with pytest.raises(CheckpointError, match=r"(?s)all\|int7.*next step"):
        again.load_state_dict({"rung": "all|int7"})
