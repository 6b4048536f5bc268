"""A step's gradient is the mean over its labels, however they are split across micro-batches and ranks."""

from __future__ import annotations

import pytest

from parallel.mesh_runs import max_error
from parallel.weighing import gradient, whole_gradient
from ranks import Pool

COPIES = {"replicate": 2, "shard": 2}
BF16 = 2e-2


@pytest.mark.parametrize(
    ("degrees", "codec", "bound"),
    [({"shard": 2}, "none", 1e-5), (COPIES, "none", 1e-5), (COPIES, "all|bf16", BF16)],
)
def test_unequal_label_counts_give_the_full_batch_gradient(
    pool: Pool, degrees: dict[str, int], codec: str, bound: float
) -> None:
    ranks = degrees["shard"] * degrees.get("replicate", 1)
    for found in pool.run(gradient, ranks, degrees, codec):
        assert max_error(whole_gradient(), found) < bound
