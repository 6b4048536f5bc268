"""8-bit optimizer states of sharded parameters can be loaded into any other layout."""

from __future__ import annotations

import math
import random
from typing import Any

import pytest
import torch

from parallel import combinations
from parallel.one_process import find_loss
from ranks import Context
from trainingkit.core.errors import CheckpointError
from trainingkit.kernels.reference.adamw import encoded_bytes
from trainingkit.models.parameters import mark_proxy
from trainingkit.optim.small_states import SmallStates, decode_state, encode_state
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.sharded_state import Region, reshard_state
from trainingkit_lab.parallelize import parallelize


def select_region(full: torch.Tensor, region: Region) -> torch.Tensor:
    for dim, ranges in enumerate(region.ranges):
        full = full.index_select(dim, torch.tensor([index for each in ranges for index in each], dtype=torch.long))
    return full


def misplaced_shards(_context: Context, degrees: Degrees) -> list[str]:
    """Return the names of the local shards that differ from their `Region` of the full tensor."""
    full = combinations.mixtral().state_dict()
    placed = parallelize(combinations.mixtral(), Mesh(degrees, "cpu"), loss=find_loss, weigh=len)
    regions = {part: Region.from_parameter(parameter) for part, parameter in placed.shards.pairs()}
    named = placed.shards.named_parameters()
    return [name for name, part in named if not torch.equal(part, select_region(full[name], regions[part]))]


@pytest.mark.parametrize("degrees", [Degrees(shard=3), Degrees(shard=2, tensor=2), Degrees(shard=4, expert=2)], ids=str)
def test_shard_region_lists_the_local_elements(pool: Any, degrees: Degrees) -> None:
    assert pool.run(misplaced_shards, degrees.ranks, degrees) == [[]] * degrees.ranks


def quantize(values: torch.Tensor, *, square: bool) -> torch.Tensor:
    code = torch.empty(encoded_bytes(values.numel()), dtype=torch.uint8)
    encode_state(values.flatten(), code, square=square)
    return code


def random_layout(rng: random.Random) -> list[Region]:
    """Partition a 37 x 70 matrix into four random regions, two of them with non-contiguous rows."""
    (low, high), column = sorted(rng.sample(range(1, 37), 2)), rng.randrange(1, 70)
    rows, columns = (f"0:{low}+{high}:37", f"{low}:{high}"), (f"0:{column}", f"{column}:70")
    return [Region.parse(f"{first},{second}") for first in rows for second in columns]


@pytest.mark.parametrize("seed", range(6))
def test_resharding_keeps_every_value_within_two_roundings(seed: int) -> None:
    rng, square = random.Random(seed), bool(seed % 2)
    name = "optim/weight/exp_avg" + "_sq" * square
    full = torch.rand(37, 70, generator=torch.Generator().manual_seed(seed)) - (0.0 if square else 0.5)
    stored = {region: quantize(select_region(full, region), square=square) for region in random_layout(rng)}
    for region in (*random_layout(rng), Region.whole(full.shape)):
        values = decode_state(reshard_state(name, stored, region), math.prod(region.shape), square=square)
        torch.testing.assert_close(values.view(region.shape), select_region(full, region), rtol=0, atol=0.07)
    assert all(reshard_state(name, stored, Region.parse(str(region))) is code for region, code in stored.items())
    stored.popitem()
    with pytest.raises(CheckpointError, match="lacks shards"):
        reshard_state(name, stored, Region.whole(full.shape))


def test_an_empty_shard_has_no_step_count_to_save() -> None:
    shard = mark_proxy(torch.nn.Parameter(torch.zeros(0, 8192)), torch.zeros(1, 8192))
    shard.grad = torch.zeros_like(shard)
    optimizer = SmallStates(torch.optim.AdamW([shard]))
    optimizer.state[shard]["step"] = torch.tensor(3.0)  # as loaded on resume
    optimizer.step()
    assert optimizer.state_dict()["state"] == {}
