"""The rule for a last merge sends what costs little, and what a surge of the backlog makes necessary."""

import math

import pytest

from trainingkit.sync.merge_rule import Backlog, allowance_s, count_passes, expected_merge_s

HOME_BYTES_PER_S = 2.5e6


@pytest.mark.parametrize(
    ("values", "job_s", "is_needed", "passes"),
    [
        (500e6, 300, False, 0),
        (500e6, 300, True, 1),
        (500e6, 6000, False, 1),
        (500e6, 86400, False, 2),
        (8e6, 5, False, 1),
    ],
)
def test_passes_follow_the_link_and_the_length_of_the_job(values, job_s, is_needed, passes):
    pass_s = values / 4 / HOME_BYTES_PER_S
    assert count_passes(values / 4, pass_s, allowance_s(job_s), is_needed=is_needed) == passes
    assert expected_merge_s(pass_s, job_s) == (pass_s if passes and not is_needed else 0.0)


def test_tiny_message_is_sent_on_any_link():
    assert count_passes(7000, math.inf, 0.0, is_needed=False) == 2


@pytest.mark.parametrize("periods_to_fill", [0.5, 2, 6])
def test_backlog_surges_only_after_it_has_leveled_off(periods_to_fill):
    backlog = Backlog()
    for period in range(1, 40):
        size = 1 - math.exp(-period / periods_to_fill)
        backlog.add_period(size)
        assert not backlog.has_surged(size)
        assert backlog.is_young or period >= 8
    assert not backlog.is_young and backlog.has_surged(1.5)
    for _ in range(10):
        backlog.add_period(1.5)
    assert not backlog.has_surged(1.5), "the stream has caught up with the new level"
