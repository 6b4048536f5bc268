"""When per-bucket formats are chosen, which apply in between, and how choices are recorded."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from trainingkit.codec import message_bytes
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.bucket_formats import (
    CANDIDATES,
    FIRST_STEPS,
    RENEW_STEPS,
    SAMPLE_EVERY,
    BucketFormats,
    BucketId,
    ValueStats,
)
from trainingkit.sync.auto.levels import (
    MOMENT_WARMUP_STEPS,
    FormatChoice,
    Level,
    LevelChange,
    read_changes,
    write_change,
    write_format_choice,
)

INT2, INT3, INT4 = CANDIDATES[:3]
THREE, FOUR = Level(INT3, normalise=True), Level(INT4, normalise=True)
ELEMENTS = 4096
LARGE, MIDDLE, SMALL = (BucketId(name, ELEMENTS) for name in ("large", "middle", "small"))
COSTS = {codec: message_bytes(codec, ELEMENTS) for codec in CANDIDATES}


def gaussian_stats(energy: float) -> ValueStats:
    """Return the statistics of normally distributed values."""
    return ValueStats(energy, 7.0 * energy, 0.64 * energy, 4096.0)


SEEN = {LARGE: gaussian_stats(80.0), MIDDLE: gaussian_stats(1.0), SMALL: gaussian_stats(0.02)}


class FormatDriver:
    """Steps a `BucketFormats` as the synchronizer does."""

    def __init__(self, *, active: bool = True) -> None:
        self.values = BucketFormats(active=active)
        self.choices: list[FormatChoice] = []
        self.values.on_choice = self.choices.append
        self.steps = 0

    def fly(self, steps: int, level: Level, seen: dict[BucketId, ValueStats], *, then: Level | None = None) -> None:
        """Simulate steps at `level` with bucket statistics `seen`. Switch to level `then` at the end, if given."""
        for left in range(steps, 0, -1):
            if self.values.samples(self.steps):
                for place, look in seen.items():
                    self.values.add_sample(place, look)
            self.steps += 1
            following = level if left > 1 or then is None else then
            costs = dict.fromkeys(seen, COSTS)
            self.values.step_done(self.steps, level, following, costs, committed=True)

    def codecs(self, level: Level) -> list[str]:
        """Return each bucket's current codec at `level`."""
        return [self.values.codec(place, level) for place in SEEN]


def test_formats_are_chosen_at_fixed_steps() -> None:
    flight = FormatDriver()
    flight.fly(FIRST_STEPS - 1, THREE, SEEN)
    assert flight.codecs(THREE) == [INT3] * 3
    flight.fly(1, THREE, SEEN)
    assert flight.codecs(THREE) == [INT4, INT3, INT2]
    flight.fly(
        RENEW_STEPS - FIRST_STEPS - 1,
        THREE,
        {LARGE: gaussian_stats(1e-4), MIDDLE: gaussian_stats(1.0), SMALL: gaussian_stats(1e4)},
    )
    assert flight.codecs(THREE) == [INT4, INT3, INT2]
    flight.fly(1, THREE, {LARGE: gaussian_stats(1e-4), MIDDLE: gaussian_stats(1.0), SMALL: gaussian_stats(1e4)})
    assert flight.values.codec(SMALL, THREE) == INT4
    assert [choice.step for choice in flight.choices] == [FIRST_STEPS, RENEW_STEPS]
    assert flight.choices[0].codecs == {"large": INT4, "middle": INT3, "small": INT2}


def test_disabled_adaptation_keeps_the_base_format() -> None:
    flight = FormatDriver(active=False)
    flight.fly(2 * RENEW_STEPS, THREE, SEEN)
    assert (flight.codecs(THREE), flight.choices, flight.values.state_dict()) == ([INT3] * 3, [], {})
    assert flight.values.describe() == {}


def test_level_change_triggers_a_new_format_choice() -> None:
    flight = FormatDriver()
    flight.fly(FIRST_STEPS + 3, THREE, SEEN, then=FOUR)
    assert flight.codecs(THREE) == [INT3] * 3, "of this level nothing is known any more"
    assert flight.codecs(FOUR) != [INT3] * 3
    assert sum(COSTS[codec] for codec in flight.codecs(FOUR)) <= 3 * COSTS[INT4]


def test_format_choice_waits_for_normalization_and_its_warmup() -> None:
    flight = FormatDriver()
    flight.fly(RENEW_STEPS + 1, Level(INT3), SEEN, then=THREE)
    assert flight.choices == []
    moved = flight.steps
    flight.fly(MOMENT_WARMUP_STEPS + SAMPLE_EVERY + 1, THREE, SEEN)
    assert len(flight.choices) == 1
    assert flight.choices[0].step > moved + MOMENT_WARMUP_STEPS


def test_statistics_of_an_aborted_step_are_discarded() -> None:
    flight = FormatDriver()
    flight.values.add_sample(LARGE, gaussian_stats(9.0))
    flight.values.step_done(1, Level(INT3), Level(INT3), {LARGE: COSTS}, committed=False)
    assert flight.values.state_dict()["known"] == []


def test_zero_bucket_keeps_the_base_codec() -> None:
    flight = FormatDriver()
    flight.fly(FIRST_STEPS, THREE, {**SEEN, BucketId("still", ELEMENTS): ValueStats()})
    assert flight.codecs(THREE) == [INT4, INT3, INT2]
    assert flight.values.codec(BucketId("still", ELEMENTS), THREE) == INT3


def test_format_state_resumes_exactly() -> None:
    flight = FormatDriver()
    flight.fly(RENEW_STEPS - 4, THREE, SEEN)
    other = FormatDriver()
    other.values.load_state_dict(json.loads(json.dumps(flight.values.state_dict())))
    other.steps = flight.steps
    assert other.codecs(THREE) == flight.codecs(THREE)
    turned = {LARGE: gaussian_stats(1e-4), MIDDLE: gaussian_stats(1.0), SMALL: gaussian_stats(1e4)}
    for one in (flight, other):
        one.fly(SAMPLE_EVERY, THREE, turned)
    assert other.choices == flight.choices[1:]
    assert other.values.state_dict() == flight.values.state_dict()
    other.values.load_state_dict({})
    assert other.codecs(THREE) == [INT3] * 3


def test_rebuilt_buckets_stay_within_the_byte_budget() -> None:
    """Unchanged buckets keep their codec, and new ones use the cheapest until the next choice."""
    flight = FormatDriver()
    flight.fly(FIRST_STEPS, THREE, SEEN)
    cut = BucketId("middle", 2 * ELEMENTS)
    assert flight.values.codec(cut, THREE) == INT2
    assert message_bytes(INT4, ELEMENTS) + message_bytes(INT2, 2 * ELEMENTS) <= 3 * COSTS[INT3]


def test_format_choice_is_logged_with_level_changes(tmp_path: Path) -> None:
    path = tmp_path / "decisions.jsonl"
    write_format_choice(path, FormatChoice(10, {"a": INT4}, "for a test"))
    with pytest.raises(ConfigError):
        read_changes(path)
    write_change(path, LevelChange(0, THREE, "begin"))
    assert [change.level for change in read_changes(path)] == [THREE]
    row = decisions.read(path)[0]
    assert (row["step"], row["choice"], row["value"], row["reason"]) == (10, "values", {"a": INT4}, "for a test")
