"""On a mesh: per-rank seeds, Muon's matrices, and attention heads that cannot be divided."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from parallel.one_process import find_loss
from parallel.tiny_models import MODELS, batch
from ranks import Context, Pool
from trainingkit.core.errors import ConfigError
from trainingkit.optim.roles import hidden_matrices
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.tensor import check_heads
from trainingkit_lab.parallelize import parallelize


def get_data_rank_and_coordinates(_context: Context, degrees: dict[str, int]) -> tuple[int, dict[str, int]]:
    mesh = Mesh(Degrees(**degrees), "cpu")
    return mesh.data_rank, mesh.coordinates()


def test_ranks_with_the_same_data_share_a_seed(pool: Pool) -> None:
    """A rank's seed, and its samples, follow from its data rank."""
    for degrees in ({"replicate": 2, "tensor": 2}, {"shard": 2, "pipeline": 2}):
        for (one, here), (two, there) in itertools.combinations(pool.run(get_data_rank_and_coordinates, 4, degrees), 2):
            alike = all(here.get(axis) == there.get(axis) for axis in ("replicate", "shard"))
            assert (one == two) == alike


def list_stage_hidden_matrices(_context: Context) -> list[str]:
    mesh = Mesh(Degrees(pipeline=2), "cpu")
    placed = parallelize(MODELS["llama"](), mesh, loss=find_loss, weigh=len, sample=batch("llama", 2), micro_batches=2)
    found = {id(parameter) for parameter in hidden_matrices(placed.module)}
    return [name for name, parameter in placed.shards.named_parameters() if id(parameter) in found]


def test_muon_selects_the_same_matrices_with_and_without_a_pipeline(pool: Pool) -> None:
    model = MODELS["llama"]()
    whole = {id(parameter) for parameter in hidden_matrices(model)}
    expected = [name for name, parameter in model.named_parameters() if id(parameter) in whole]
    assert sorted(itertools.chain(*pool.run(list_stage_hidden_matrices, 2))) == sorted(expected)


@pytest.mark.parametrize(("heads", "kv_heads", "wrong"), [(4, 2, None), (4, 1, "num_key_value_heads"), (3, 3, "att")])
def test_indivisible_attention_heads_are_refused(heads: int, kv_heads: int, wrong: str | None) -> None:
    config = SimpleNamespace(num_attention_heads=heads, num_key_value_heads=kv_heads)
    if wrong is None:
        check_heads(config, 2)
        return
    with pytest.raises(ConfigError, match=wrong):
        check_heads(config, 2)
