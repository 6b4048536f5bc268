"""Advice follows the rule of "auto", and its forecasts respect physical bounds."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.sync.auto.advice import AUTO_NOTE, JobProfile, advise
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast
from trainingkit.sync.auto.levels import LEVELS, PLAIN
from trainingkit.sync.auto.rule import choose_level

PARAMETERS = 10_000_000
BUCKETS = 20


def level_loads(code_s: float = 0.1) -> tuple[ExchangeLoad, ...]:
    """Return the exchange load of each compression level for a model of `PARAMETERS` parameters."""
    plain = 2 * 3 / 4 * 4 * PARAMETERS / BUCKETS
    return tuple(
        ExchangeLoad((plain / level.ratio,) * BUCKETS, 2, 0.0 if level.codec == PLAIN else code_s) for level in LEVELS
    )


def make_job_profile(mbit: float, *, compute_s: float = 2.0, **more: float) -> JobProfile:
    link = Link(mbit * 1e6 / 8, more.pop("latency_s", 1e-4))
    window = ComputeWindow(compute_s, compute_s * 2 / 3, 1.0)
    return JobProfile(4, link, window, more.pop("rest_s", 0.1), level_loads(**more))


def test_fast_link_gets_plain_ddp():
    found = advise(make_job_profile(10_000))
    assert found.chosen.level.codec == PLAIN
    assert found.sentences == (
        "Your link is fast enough: plain DDP keeps 100% of the speed without any exchange. "
        "Compression does not pay here. 4 equal ranks train 3.85 times as fast as one.",
    )
    assert found.rho == pytest.approx(60e6 / 1.25e9 / 2.1)


def test_advice_picks_the_least_lossy_codec_that_overlaps_with_compute():
    found = advise(make_job_profile(60))
    assert str(found.chosen.level) == "all|int4(block=64)"
    assert found.chosen.hides and not found.rows[2].hides
    assert found.rho == pytest.approx(60e6 / 7.5e6 / 2.1)
    assert found.sentences[0].startswith("The best level is all|int4(block=64): a step of 2.")
    assert "times as fast as plain DDP" in found.sentences[0] and "instead of 60 MB a step" in found.sentences[0]
    assert found.sentences[1:] == ("4 equal ranks train 3.59 times as fast as one.", AUTO_NOTE)


def test_remedies_are_suggested_when_no_level_overlaps_fully():
    found = advise(make_job_profile(5), max_ratio=10.0)
    assert found.chosen.allowed and not found.chosen.hides
    assert "It still waits" in found.sentences[1]
    assert "Once a run has proved stable, " in found.sentences[1]
    assert "step.accumulate" in found.sentences[1]


def test_advice_respects_compression_limits():
    slow = make_job_profile(10)
    limited, wide = advise(slow, max_ratio=10.0), advise(slow)
    assert limited.chosen.allowed and limited.chosen.level.ratio <= 10.0
    assert all(row.allowed for row in wide.rows)
    assert wide.chosen.step_s < limited.chosen.step_s


def test_advice_reports_when_one_rank_would_be_faster():
    """One rank needs 4 * 2 + 0.1 s for the batches of all four."""
    assert "One rank alone would be faster: 8.1 s" in advise(make_job_profile(0.1)).sentences[-2]
    assert not any("One rank alone" in sentence for sentence in advise(make_job_profile(25)).sentences)


@settings(deadline=None, max_examples=60)
@given(
    mbit=st.floats(1, 1e5),
    compute_s=st.floats(0.01, 100),
    rest_s=st.floats(0, 10),
    code_s=st.floats(0, 1),
)
def test_forecast_is_bounded_by_transfer_and_compute_time(mbit, compute_s, rest_s, code_s):
    asked = make_job_profile(mbit, compute_s=compute_s, rest_s=rest_s, code_s=code_s)
    found = advise(asked)
    for row in found.rows:
        assert row.step_s >= asked.none_s * (1 - 1e-9)
        assert row.step_s >= row.sent_bytes / asked.link.bytes_per_s
        assert row.kept_share <= 1 + 1e-9
        assert row.vs_plain == pytest.approx(found.rows[0].step_s / row.step_s)
        assert not row.hides or row.exposed_s <= 0.1 * row.step_s
    faster = dataclasses.replace(asked, link=Link(2 * asked.link.bytes_per_s, asked.link.latency_s))
    for slow, quick in zip(found.rows, advise(faster).rows, strict=True):
        assert quick.step_s <= slow.step_s * (1 + 1e-9)


@settings(deadline=None, max_examples=60)
@given(mbit=st.floats(1, 1e5), compute_s=st.floats(0.01, 100), code_s=st.floats(0, 1))
def test_the_best_level_is_the_one_that_the_rule_picks(mbit, compute_s, code_s):
    asked = make_job_profile(mbit, compute_s=compute_s, code_s=code_s)
    by_level = dict(zip(asked.levels, asked.loads, strict=True))
    for can_hide in (False, True):
        choice = choose_level(by_level, asked.link, asked.window, trial_s=asked.rest_s if can_hide else None)
        found = advise(asked, can_hide=can_hide)
        assert found.chosen.level == choice.level and len(found.rows) == len(LEVELS) + choice.level.hidden


def test_round_cost_is_amortized_over_its_steps():
    window, link = ComputeWindow(2.0, 1.0, 1.0), Link(1e6, 0.5)
    found = forecast(window, link, ExchangeLoad((3e6, 3e6), 2, 0.4, every=4, lag=2, apply_s=0.2))
    spent_s = 2.0 + (0.4 + 0.2) / 4
    assert found.exposed_s == pytest.approx((1.0 + 6.0 + 0.2 - 2 * spent_s) / 4)
    assert found.step_s == pytest.approx(spent_s + found.exposed_s)
    assert forecast(window, link, ExchangeLoad((3e6, 3e6), 2, 0.4, every=4, lag=4, apply_s=0.2)).exposed_s == 0.0


def test_only_the_last_bucket_is_exposed_if_the_link_keeps_up():
    window, link = ComputeWindow(1.0, 0.6, 1.0), Link(1e6)
    even = ExchangeLoad((5e4,) * 5, 1, 0.0)
    assert forecast(window, link, even).exposed_s == pytest.approx(0.05)


def test_lower_link_utilization_lengthens_the_transfer():
    window, link = ComputeWindow(1.0, 0.5, 1.0), Link(1e6)
    full = ExchangeLoad((1e6,) * 4, 1, 0.0)
    slack = dataclasses.replace(full, stretch=1.25)
    wire = forecast(window, link, slack).step_s - forecast(window, link, full).step_s
    assert wire == pytest.approx(1.0)
    assert forecast(window, Link(0.8e6), full) == forecast(window, link, slack)
