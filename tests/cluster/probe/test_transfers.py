"""The timing loop of the link probes, on links whose times follow a formula."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.cluster.probe.transfers import time_transfers, transfer_rate

SIZES = [4**power << 10 for power in range(1, 8)]
ENOUGH_S = 0.4


@given(rate=st.floats(1e3, 1e10), empty_s=st.floats(0.0, 0.3))
def test_probe_ends_at_the_first_size_that_is_long_enough(rate: float, empty_s: float) -> None:
    def time_s(n_bytes: int) -> float:
        return empty_s + n_bytes / rate

    last = time_transfers(time_s, SIZES, empty_s=empty_s, enough_s=ENOUGH_S)
    long_sizes = [size for size in SIZES if time_s(size) - empty_s > ENOUGH_S]
    assert (last.n_bytes, last.is_long) == (min(long_sizes, default=SIZES[-1]), bool(long_sizes))
    if last.is_long:
        assert transfer_rate(last.n_bytes, last.seconds, empty_s) == pytest.approx(rate)


def test_fast_link_skips_sizes_and_the_fastest_trial_counts() -> None:
    sent: list[int] = []

    def time_s(n_bytes: int) -> float:
        sent.append(n_bytes)
        is_disturbed = len(sent) % 2
        return n_bytes / 1e9 + is_disturbed

    last = time_transfers(time_s, SIZES, empty_s=0.0, enough_s=ENOUGH_S, trials=2)
    assert sent[::2] == SIZES[::2]
    assert last.seconds == SIZES[-1] / 1e9
