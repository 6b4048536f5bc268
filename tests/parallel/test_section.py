"""Validation of the recipe's `parallel` section."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.parallel.section import ParallelSection

SMALL = st.sampled_from([1, 2, 3, 4])


@given(ranks=st.integers(1, 24), shard=SMALL, tensor=SMALL, pipeline=SMALL, expert=SMALL)
def test_mesh_uses_all_ranks_or_is_refused(ranks: int, shard: int, tensor: int, pipeline: int, expert: int) -> None:
    section = ParallelSection(shard=shard, tensor=tensor, pipeline=pipeline, expert=expert)
    try:
        degrees = section.degrees(ranks)
    except ConfigError as refused:
        assert refused.field == "parallel"
        return
    assert degrees.ranks == ranks
    assert degrees.replicate * shard * tensor * pipeline == ranks
    assert expert == 1 or (shard * tensor) % expert == 0


def test_invalid_mesh_suggests_the_nearest_valid_ones() -> None:
    with pytest.raises(ConfigError) as refused:
        ParallelSection(shard=3).degrees(4)
    assert "Try one of: 4 x shard; 2 x shard, 2 x tensor;" in str(refused.value)


@pytest.mark.parametrize(
    ("schedule", "micro_batches", "expected"),
    [("1f1b", 2, "at least 4, the number of stages"), ("interleaved", 9, "a multiple of 4, the ranks of a pipeline")],
)
def test_micro_batch_count_must_suit_the_schedule(schedule: str, micro_batches: int, expected: str) -> None:
    section = check(ParallelSection, {"pipeline": 4, "schedule": schedule, "micro_batches": micro_batches})
    with pytest.raises(ConfigError, match=expected):
        section.degrees(4)


@pytest.mark.parametrize(("schedule", "chunks"), [("1f1b", 2), ("interleaved", 1), ("zbv", 3)])
def test_chunks_must_suit_the_schedule(schedule: str, chunks: int) -> None:
    with pytest.raises(ConfigError) as refused:
        ParallelSection(pipeline=2, schedule=schedule, chunks=chunks).degrees(2)
    assert refused.value.field == "parallel.chunks"


def test_batch_size_must_be_divisible_by_micro_batches() -> None:
    with pytest.raises(ConfigError, match=r"a multiple of parallel\.micro_batches, which is 4"):
        ParallelSection(pipeline=2).check_batch(6)
