"""Compiled blocks train like eager ones in every layout, and share one graph."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch

from parallel import combinations as runs
from parallel import tiny_models
from parallel.mesh_runs import model_of
from ranks import Context, Pool
from support.compiled_runs import counting_backend, train

pytestmark = pytest.mark.long
ON = {"run.compile": "on"}
FULL, SELECTIVE = {"parallel.recompute": "full"}, {"parallel.recompute": "selective"}
SHARD, TENSOR = {"parallel.shard": 2}, {"parallel.tensor": 2}
PIPELINE = {"parallel.pipeline": 2, "parallel.micro_batches": 2}
FP8 = {"precision.compute": "fp8", "precision.emulate": True}
BLOCKS, STEPS = 4, 2

dropping = runs.seeded(functools.partial(tiny_models.llama, attention_dropout=0.3))


def train_compiled(
    context: Context, model: str, data: str, settings: dict[str, Any], failing_rank: int | None = None
) -> tuple[int, int, str]:
    with counting_backend(fails=context.rank == failing_rank) as backend:
        uses = train(context.tmp, model, data, ON | settings, context.world_size)
    if context.rank == 0:
        assert runs.update_error(context.tmp, model, data) < 2e-3
    return backend.graphs, backend.calls, uses["torch.compile"]


@pytest.mark.parametrize(
    ("settings", "workers"),
    [
        pytest.param(FULL, 1, id="full"),
        pytest.param(SELECTIVE, 2, id="replicas-selective"),
        pytest.param(SHARD | TENSOR | FULL, 4, id="shard-tensor-full"),
        pytest.param(TENSOR | SELECTIVE, 2, id="tensor-selective"),
        pytest.param(PIPELINE | FULL, 2, id="1f1b"),
        pytest.param(PIPELINE | {"parallel.schedule": "interleaved"}, 2, id="interleaved"),
        pytest.param(PIPELINE | SHARD | FULL | {"parallel.schedule": "zbv"}, 4, id="zbv-shard"),
    ],
)
def test_a_llama_is_one_graph_and_matches_plain_pytorch(pool: Pool, settings: dict[str, Any], workers: int) -> None:
    results = pool.run(train_compiled, workers, "llama", "identical", settings)
    for graphs, calls, status in results:
        assert (graphs, status) == (1, "on")
        assert calls >= BLOCKS * STEPS - 1  # One process measures one block's memory eagerly.


@pytest.mark.parametrize(
    ("model", "settings", "workers"),
    [
        pytest.param("balanced", SHARD | FULL | {"parallel.expert": 2}, 2, id="experts"),
        pytest.param("drifting", SHARD | FULL, 2, id="side-effects"),
        pytest.param("lora", TENSOR | FULL, 2, id="lora-tensor"),
        pytest.param("llama", SHARD | {"memory.budget": "64GiB"}, 2, id="budget"),
    ],
)
def test_other_blocks_match_plain_pytorch(pool: Pool, model: str, settings: dict[str, Any], workers: int) -> None:
    results = pool.run(train_compiled, workers, model, "identical", settings)
    assert all(calls for _, calls, _ in results)


def test_tensor_ranks_stay_in_step_if_the_compiler_fails_on_one(pool: Pool) -> None:
    failing, working = pool.run(train_compiled, 2, "llama", "identical", TENSOR | FULL, 0)
    assert failing == (0, 0, "off, because the compiler raised OSError")
    assert working[:2] == (1, BLOCKS * STEPS)


@pytest.mark.parametrize("settings", [FULL, SELECTIVE | FP8], ids=["full", "selective-fp8"])
def test_dropout_and_fp8_match_an_eager_run(tmp_path: Path, settings: dict[str, Any]) -> None:
    settings = settings | {"model.ref": f"{__file__}:dropping", "run.steps": 1}  # fp8 amplifies any rounding.
    train(tmp_path / "eager", "llama", "identical", settings)
    with counting_backend() as backend:
        train(tmp_path / "compiled", "llama", "identical", settings | ON)
    assert backend.graphs == 1
    torch.testing.assert_close(model_of(tmp_path / "compiled/run"), model_of(tmp_path / "eager/run"))
