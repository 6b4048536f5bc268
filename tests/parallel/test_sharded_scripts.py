"""A script that uses `compress` with `fully_shard` matches training in one process."""

from __future__ import annotations

import pytest

from parallel.mesh_runs import max_error
from parallel.one_process import alone
from parallel.sharded_scripts import refusal, train
from ranks import Pool


@pytest.mark.long_variants
@pytest.mark.parametrize(("codec", "micro_batches", "bound"), [("none", 2, 1e-5), ("all|bf16", 1, 2e-2)])
def test_sharded_script_matches_one_process(pool: Pool, codec: str, micro_batches: int, bound: float) -> None:
    for found, facts in pool.run(train, 4, codec, micro_batches):
        assert max_error(alone("one element", 4, micro_batches)[0], found) < bound
        assert facts["fp32_bytes"] > 0


def test_sharded_local_steps_match_one_process(pool: Pool) -> None:
    """One step of SGD between rounds is the same as exchanged gradients."""
    for found, facts in pool.run(train, 4, "every(1)|none", 1):
        assert max_error(alone("one element", 4, 1)[0], found) < 1e-5
        assert facts["rounds"] == facts["steps"]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("native", 'fully_shard(module, mesh=mesh["shard"])'),
        ("one copy", "With one replica there is nothing to compress."),
    ],
)
def test_unsupported_sharded_setups_are_refused(pool: Pool, how: str, expected: str) -> None:
    assert all(expected in text for text in pool.run(refusal, 2, how))
