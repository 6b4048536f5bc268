"""Training on a mesh matches one process in all parameters and the gradient norm after five steps.

`COVER` has each family, axis, pair of axes and schedule at least once. The full product is marked `slow`.
"""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from parallel.one_process import worst_difference
from ranks import Pool

WORST = 1e-5
TENSOR = ("llama", "tied", "odd vocabulary", "neox", "qwen", "mixtral", "gpt2", "bert", "vit")
"""Families that have a tensor-parallel plan."""
TIED = ("tied", "gpt2", "bert")
MESHES: dict[str, dict[str, int]] = {
    "shard2": {"shard": 2},
    "tensor2": {"tensor": 2},
    "pipeline2": {"pipeline": 2},
    "expert2": {"shard": 2, "expert": 2},
    "shard4": {"shard": 4},
    "shard2-tensor2": {"shard": 2, "tensor": 2},
    "pipeline2-shard2": {"pipeline": 2, "shard": 2},
    "pipeline2-tensor2": {"pipeline": 2, "tensor": 2},
    "pipeline4": {"pipeline": 4},
    "expert4": {"shard": 2, "tensor": 2, "expert": 4},
    "pipeline2-expert2": {"pipeline": 2, "shard": 2, "expert": 2},
}
SCHEDULES = ("1f1b", "interleaved", "zbv")
COVER = (
    ("plain", "shard4", "1f1b"),
    ("plain", "pipeline4", "1f1b"),
    ("plain", "pipeline2", "interleaved"),
    ("adapters", "shard2", "1f1b"),
    ("adapters", "pipeline2", "1f1b"),
    ("frozen start", "pipeline2", "1f1b"),
    ("odd vocabulary", "tensor2", "1f1b"),
    ("llama", "shard2-tensor2", "1f1b"),
    ("llama", "pipeline2", "zbv"),
    ("tied", "pipeline2-shard2", "1f1b"),
    ("tied", "pipeline2-tensor2", "1f1b"),
    ("neox", "tensor2", "1f1b"),
    ("qwen", "pipeline2-tensor2", "1f1b"),
    ("mixtral", "expert4", "1f1b"),
    ("bert", "pipeline2", "1f1b"),
    ("vit", "shard2", "1f1b"),
    ("resnet", "pipeline2", "1f1b"),
    ("resnet", "shard2", "1f1b"),
    ("default resnet", "pipeline2", "1f1b"),
    ("bottleneck resnet", "pipeline2", "interleaved"),
    ("swin", "pipeline2", "interleaved"),
    ("gpt2", "shard2-tensor2", "1f1b"),
    ("gpt2", "pipeline2-tensor2", "1f1b"),
    ("gpt2 adapters", "tensor2", "1f1b"),
    ("bert", "tensor2", "1f1b"),
    ("vit", "shard2-tensor2", "1f1b"),
)


def is_supported(family: str, mesh: str, schedule: str) -> bool:
    degrees = MESHES[mesh]
    stages = degrees.get("pipeline", 1) * (1 if schedule == "1f1b" else 2)
    if schedule != "1f1b" and (degrees.get("pipeline", 1) == 1 or (family in TIED and schedule == "zbv")):
        return False
    if degrees.get("expert", 1) > 1 and family != "mixtral":
        return False
    return stages <= (2 if family == "resnet" else 4) and (degrees.get("tensor", 1) == 1 or family in TENSOR)


FAMILIES = ("plain", "llama", "tied", "neox", "mixtral", "gpt2", "bert", "vit", "resnet")
EVERY = [case for case in itertools.product(FAMILIES, MESHES, SCHEDULES) if is_supported(*case)]


def check(pool: Pool, family: str, mesh: str, schedule: str) -> None:
    """Check that training on this mesh and schedule matches training in one process."""
    degrees = MESHES[mesh]
    ranks = degrees.get("pipeline", 1) * degrees.get("shard", 1) * degrees.get("tensor", 1)
    options: dict[str, Any] = {}
    if degrees.get("pipeline", 1) > 1:
        options = {"schedule": schedule, "micro_batches": 2 if "resnet" in family else 4}
    found = pool.run(worst_difference, ranks, family, degrees, options)
    assert max(found) < WORST


@pytest.mark.parametrize(("family", "mesh", "schedule"), COVER)
@pytest.mark.long_variants
def test_mesh_training_matches_one_process(pool: Pool, family: str, mesh: str, schedule: str) -> None:
    check(pool, family, mesh, schedule)


@pytest.mark.long
@pytest.mark.parametrize(("mesh", "ranks", "chunks"), [("pipeline2", 2, 3), ("pipeline2-shard2", 4, 4)])
def test_many_stages_per_rank_match_one_process(pool: Pool, mesh: str, ranks: int, chunks: int) -> None:
    options = {"schedule": "interleaved", "chunks": chunks, "micro_batches": 4}
    assert max(pool.run(worst_difference, ranks, "eight layers", MESHES[mesh], options)) < WORST


@pytest.mark.slow
@pytest.mark.parametrize(("family", "mesh", "schedule"), EVERY)
def test_every_family_on_every_mesh_matches_one_process(pool: Pool, family: str, mesh: str, schedule: str) -> None:
    check(pool, family, mesh, schedule)
