"""Under `every(H)`, model-parallel replicas reach the same parameters as unsplit ones."""

from __future__ import annotations

import functools

import pytest
import torch

from parallel.copies import local_steps
from parallel.mesh_runs import max_error
from ranks import Pool

WORST = 1e-5
MESHES = {"shard": {"shard": 2}, "pipeline": {"pipeline": 2}, "tensor": {"tensor": 2}}


@functools.cache
def train_unsplit(pool: Pool, family: str, text: str, broken: str | None) -> dict[str, torch.Tensor]:
    return pool.run(local_steps, 2, family, {"replicate": 2}, text, broken)[0]


@pytest.mark.parametrize(
    ("family", "mesh", "text"),
    [
        ("plain", "shard", "every(2)|none"),
        ("plain", "pipeline", "every(2, delay=1, outer_momentum=0.5)|none"),
        ("llama", "tensor", "every(3)|none"),
        ("one element", "shard", "every(2)|none"),
        ("frozen start", "pipeline", "every(2)|none"),
    ],
)
@pytest.mark.long_variants
def test_model_parallel_replicas_match_unsplit_replicas(pool: Pool, family: str, mesh: str, text: str) -> None:
    check_matches_unsplit(pool, family, mesh, text, None)


@pytest.mark.parametrize("mesh", ["shard", "pipeline"])
def test_unsendable_update_on_one_rank_is_dropped_by_the_whole_replica(pool: Pool, mesh: str) -> None:
    check_matches_unsplit(pool, "plain", mesh, "every(3)|none", "head.weight")


def check_matches_unsplit(pool: Pool, family: str, mesh: str, text: str, broken: str | None) -> None:
    expected = train_unsplit(pool, family, text, broken)
    found: dict[str, torch.Tensor] = {}
    for rank in pool.run(local_steps, 4, family, {"replicate": 2, **MESHES[mesh]}, text, broken):
        found |= rank
    assert max_error({name: expected[name] for name in found}, found) < WORST
    assert found.keys() == expected.keys()
