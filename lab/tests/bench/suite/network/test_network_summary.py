"""The network benchmark's summary: ratios, losses at equal steps and equal time, and rows for failures."""

from __future__ import annotations

import pytest

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.section import choose
from trainingkit.models import MODELS
from trainingkit_lab.bench.rank import interface_bytes
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.suite.network import NetworkSettings, summarize
from trainingkit_lab.bench.suite.network.trials import NetworkMeasurements, loss_at


def make_measurements() -> NetworkMeasurements:
    """Return six synthetic rounds in which compression keeps 96% of the speed and plain DDP fails."""
    none = {number: 1.0 + number / 10 for number in range(6)}
    return NetworkMeasurements(
        labels={"none": "no communication", "none again": "no communication", "squeezed": "ours", "plain": "plain DDP"},
        seconds={
            "none": none,
            "none again": {number: seconds * 1.001 for number, seconds in none.items()},
            "squeezed": {number: seconds / 0.96 for number, seconds in none.items()},
            "plain": {0: 4.0, 2: 4.8},
        },
        failed={"plain": "rank 1: gloo"},
        wire_bytes={"squeezed": [10.0, 12.0, 11.0], "plain": [80.0, 80.0]},
        said_bytes={"squeezed": [10.0, 10.0, 10.0], "plain": [75.0, 75.0]},
        losses={"none": [], "squeezed": [[0, 5.0], [5, 4.0], [10, 3.0]], "plain": [[0, 5.0], [5, 3.9]]},
        rounds=6,
    )


def test_measurements_are_summarized_as_checks_and_rows():
    result = summarize(NetworkSettings(rounds=6), make_measurements())
    kept = result.checks[0]
    assert (kept.name, kept.goal) == ("kept_share", ">= 0.95")
    assert kept.value == pytest.approx(0.96)
    assert kept.holds
    assert result.holds
    rows = {row["contender"]: row for row in result.rows}
    assert rows["plain"]["ratio"] == pytest.approx(4.0)
    assert rows["plain"]["ratio_low"] is None
    assert rows["plain"]["error"] == "rank 1: gloo"
    assert rows["squeezed"]["wire_bytes"] == 11.0
    assert rows["none"]["wire_bytes"] is None
    assert rows["none"]["loss_equal_steps"] is None
    assert result.facts["rho"] == pytest.approx((4.4 - 1.25) / 1.25)
    assert result.notes == ["plain DDP stopped: rank 1: gloo"]


def test_losses_are_compared_at_equal_steps_and_equal_time():
    found = make_measurements()
    found.failed = {}
    found.seconds["squeezed"] = dict.fromkeys(range(6), 2.0)
    found.seconds["plain"] = dict.fromkeys(range(6), 8.0)
    result = summarize(NetworkSettings(), found)
    rows = {row["contender"]: row for row in result.rows}
    assert result.facts["equal_steps"] == 5
    assert (rows["squeezed"]["loss_equal_steps"], rows["plain"]["loss_equal_steps"]) == (4.0, 3.9)
    assert result.facts["equal_time_s"] == pytest.approx(20.0)
    assert rows["squeezed"]["loss_equal_time"] == 3.0
    assert rows["plain"]["loss_equal_time"] == pytest.approx(5.0 - 1.1 * 2.5 / 5)


def test_loss_curve_is_not_extrapolated():
    assert loss_at([[0, 5.0], [10, 3.0]], 4) == pytest.approx(4.2)
    assert loss_at([[0, 5.0], [10, 3.0]], 11) is None
    assert loss_at([[0, float("nan")]], 0) is None
    assert loss_at([], 0) is None


def test_summary_without_completed_trials_raises_with_the_cause():
    found = make_measurements()
    found.seconds.pop("squeezed")
    found.failed["squeezed"] = "rank 0: no such kernel"
    with pytest.raises(ClusterError, match="completed no trial") as caught:
        summarize(NetworkSettings(), found)
    assert caught.value.found == "rank 0: no such kernel"


def test_measurements_round_trip_through_json():
    assert NetworkMeasurements.model_validate_json(make_measurements().model_dump_json()) == make_measurements()


def test_full_scale_has_the_reference_parameter_count():
    info = DataInfo("bytes", "language", "", "", 1, 1, vocab_size=256, seq_len=256)
    section = choose(MODELS, SCALES["full"].model, field="model")
    assert section.parameter_count(info) == 10_818_432
    with pytest.raises(ConfigError, match="no choice called 'tini'") as caught:
        NetworkSettings.from_options({"scale": "tini"})
    assert caught.value.next_step == "Did you mean 'tiny'?"


def test_interface_counters_leave_loopback_out():
    head = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes\n"
    lo = "    lo:  900 1 0 0 0 0 0 0  900 1 0 0 0 0 0 0\n"
    eth = "  eth0: 7 1 0 0 0 0 0 0 4321 1 0 0 0 0 0 0\n"
    assert interface_bytes(head + lo + eth) == 4321
    assert interface_bytes(head + lo) is None
