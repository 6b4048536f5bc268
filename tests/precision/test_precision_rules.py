"""A layer's precision rises immediately, drops slowly and does not oscillate."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.precision.operands import UNKNOWN, RoundingStats
from trainingkit.precision.policies import INITIAL_WAIT, LayerFormatState

FORMATS = ["fp8", "bf16", "fp32"]
GOOD, BAD = RoundingStats(-31.0, 0.0, 0.0, -20.0), RoundingStats(-8.0, 0.3, 0.0, -3.0)


def record_measurements(standing: LayerFormatState, *good: bool) -> list[str]:
    """Record a good or bad fp8 measurement per flag, and return the layer's format after each."""
    found = []
    for each in good:
        standing.record_measurement({"fp8": GOOD if each else BAD, "bf16": GOOD}, FORMATS, 27.0)
        found.append(standing.format)
    return found


def test_precision_drops_slowly_rises_immediately_and_backs_off() -> None:
    standing = LayerFormatState("fp32")
    assert record_measurements(standing, True, True) == ["fp32", "fp8"]
    assert record_measurements(standing, False) == ["bf16"], "the next dearer format that is good enough"
    assert record_measurements(standing, True, True, True, True) == ["bf16", "bf16", "bf16", "fp8"]


def test_format_change_reason_names_the_measurement() -> None:
    reasons = {
        "below 27": BAD,
        "overflows the format": GOOD._replace(overflow=0.01),
        "underflow to zero": GOOD._replace(underflow=0.9),
        "times the weight gradient": GOOD._replace(negative_gain=-1.0),
    }
    for words, figures in reasons.items():
        assert words in str(LayerFormatState("fp8").record_measurement({"fp8": figures}, FORMATS, 27.0))


def test_unused_layer_keeps_its_format() -> None:
    standing = LayerFormatState("fp32", clean={"fp8": 1})
    assert standing.record_measurement({"fp8": UNKNOWN, "bf16": UNKNOWN}, FORMATS, 27.0) is None
    assert standing == LayerFormatState("fp32", clean={"fp8": 1})


@given(st.lists(st.booleans(), min_size=1, max_size=300))
@settings(max_examples=50, deadline=None)
def test_failing_format_is_abandoned_and_retries_back_off(good: list[bool]) -> None:
    standing = LayerFormatState("fp32")
    found = record_measurements(standing, *good)
    assert all(fine or chosen != "fp8" for fine, chosen in zip(good, found, strict=True))
    falls = sum(a != "fp8" == b for a, b in zip(["fp32", *found], found, strict=False))
    assert falls == 0 or INITIAL_WAIT * (2**falls - 1) <= len(good) + falls or falls > 6
