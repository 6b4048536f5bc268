"""With BatchNorm, load balancing gives a rank several samples or none."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import MicroBatchLimit, deal, move_tiny_shares


@given(st.lists(st.floats(1, 100), min_size=1, max_size=6), st.integers(2, 70), st.sets(st.integers(0, 5)))
def test_no_rank_gets_a_single_sample(seconds: list[float], samples: int, required: set[int]) -> None:
    speeds = [Speed(each) for each in seconds]
    required = set(sorted(each for each in required if each < len(speeds))[: samples // 2])
    before = deal([1.0] * samples, speeds, required)
    shares = move_tiny_shares(before, speeds, required)
    assert sorted(sample for share in shares for sample in share) == list(range(samples))
    assert all(shares[rank] for rank in required)
    assert min(len(share) for share in shares if share) >= (4 if samples >= 8 * len(speeds) else 2)
    if min(map(len, before)) >= 4:
        assert shares == before


def test_sample_stays_where_it_fits() -> None:
    shares = move_tiny_shares([[0], [1, 2, 3]], [Speed(3.0), Speed(1.0)], required=(), excluded=[(1, 0)])
    assert shares == [[0], [1, 2, 3]]


@given(st.integers(2, 70), st.integers(2, 40), st.integers(1, 8))
def test_no_micro_batch_has_a_single_sample(samples: int, size: int, accumulate: int) -> None:
    groups = MicroBatchLimit(samples=size, fewest=accumulate, has_batch_norm=True).group([1] * samples)
    assert sorted(sample for group in groups for sample in group) == list(range(samples))
    assert all(2 <= len(group) <= max(3, size) for group in groups)
