"""Compiled blocks train like eager ones in every layout, and share one graph."""

from __future__ import annotations

import functools
import itertools
import os
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from parallel import combinations as runs
from parallel import tiny_models
from parallel.mesh_runs import model_of
from ranks import Context, Pool
from support.compiled_runs import counting_backend, train
from support.system import require_compiler
from trainingkit.compat.distributed import count_collectives
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.rundata import read_run
from trainingkit.trainer.state.skipped_batches import read_skips
from trainingkit.trainer.state.spikes import MAX_CONSECUTIVE_SPIKES, SpikeDetector
from trainingkit.trainer.tuning import choose
from trainingkit.trainer.tuning.kinds import compiled_blocks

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


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "workers"),
    [
        pytest.param(FULL, 1, id="full"),
        pytest.param(SELECTIVE, 2, id="replicas-selective"),
        pytest.param(SHARD | TENSOR | FULL, 4, id="shard-tensor-full"),
        pytest.param(TENSOR | SELECTIVE, 2, id="tensor-selective"),
        pytest.param(FULL | {"parallel.context": 2}, 2, id="context"),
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


@pytest.mark.long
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
    for graphs, calls, status in results:
        assert status == "on"
        assert graphs * BLOCKS * STEPS <= 2 * calls  # Blocks and steps share their graphs.


@pytest.mark.long
def test_tensor_ranks_stay_in_step_if_the_compiler_fails_on_one(pool: Pool) -> None:
    failing, working = pool.run(train_compiled, 2, "llama", "identical", TENSOR | FULL, 0)
    assert failing == (0, 0, "off, because the compiler raised OSError")
    assert working[:2] == (1, BLOCKS * STEPS)


@pytest.mark.long
@pytest.mark.parametrize("settings", [FULL, SELECTIVE | FP8], ids=["full", "selective-fp8"])
def test_dropout_and_fp8_match_an_eager_run(tmp_path: Path, settings: dict[str, Any]) -> None:
    settings = settings | {"model.ref": f"{__file__}:dropping", "run.steps": 1}  # fp8 amplifies any rounding.
    train(tmp_path / "eager", "llama", "identical", settings)
    with counting_backend() as backend:
        train(tmp_path / "compiled", "llama", "identical", settings | ON)
    assert backend.graphs == 1
    torch.testing.assert_close(model_of(tmp_path / "compiled/run"), model_of(tmp_path / "eager/run"))


@pytest.mark.long
def test_a_model_that_fails_to_compile_trains_eagerly_with_a_note(tmp_path: Path, capsys: Any) -> None:
    with counting_backend(fails=True):
        train(tmp_path, "llama", "identical", ON | FULL)
    assert runs.update_error(tmp_path, "llama", "identical") < 2e-3
    assert capsys.readouterr().out.count("because the compiler raised OSError") == 1


def train_with_a_rollback(context: Context, settings: dict[str, Any]) -> int:
    """Train with spikes in three consecutive steps, and return the number of compiled graphs."""
    steps = 8
    verdicts = itertools.chain([None] * 3, ["a spike"] * MAX_CONSECUTIVE_SPIKES, itertools.repeat(None))
    settings = ON | settings | {"run.steps": steps, "step.spikes": "undo", "snapshot.every": 2}
    destroyed: dict[dist.ProcessGroup, int] = {}
    destroy = dist.destroy_process_group

    def record_and_destroy(group: dist.ProcessGroup) -> None:
        destroyed[group] = count_collectives(group)
        destroy(group)

    with (
        counting_backend() as backend,
        mock.patch.object(SpikeDetector, "observe", side_effect=verdicts),
        mock.patch.object(dist, "destroy_process_group", record_and_destroy),
    ):
        train(context.tmp, "llama", "identical", settings, context.world_size)
    # A destroyed group of Gloo still works, but an aborted communicator of NCCL does not.
    assert destroyed and all(count_collectives(group) == count for group, count in destroyed.items())
    if context.rank == 0:
        assert read_skips(RunFolder(context.tmp / "run"))
        assert runs.update_error(context.tmp, "llama", "identical", steps) < 2e-3
    return backend.graphs


@pytest.mark.long
def test_graph_uses_the_new_process_group_after_a_rollback(pool: Pool) -> None:
    assert pool.run(train_with_a_rollback, 2, TENSOR | FULL) == [1, 1]


def choose_by_trial(context: Context, settings: dict[str, Any]) -> tuple[int, int, str]:
    """Train with the default setting, as if the run were long and compiled blocks won their trial."""
    with (
        mock.patch.object(choose, "MIN_MICRO_BATCHES", 0),
        mock.patch.object(compiled_blocks, "MIN_TRIAL_RUN_S", 0.0),
        mock.patch("trainingkit.tuning.select_fastest", lambda *_: compiled_blocks.COMPILED),
    ):
        return train_compiled(context, "llama", "identical", settings | {"run.compile": "auto", "run.tune": True})


@pytest.mark.long
@pytest.mark.parametrize("layout", [TENSOR, PIPELINE], ids=["tensor", "pipeline"])
def test_a_trial_can_choose_compiling_for_a_split_model(pool: Pool, tmp_path: Path, layout: dict[str, Any]) -> None:
    results = pool.run(choose_by_trial, 2, layout, env={"XDG_CACHE_HOME": str(tmp_path)})
    assert [status for _, _, status in results] == ["on", "on"]


def train_without_one_compiler(context: Context) -> tuple[int, int, str]:
    with mock.patch.dict(os.environ, CXX="missing++" if context.rank else sys.executable):
        return train_compiled(context, "llama", "identical", TENSOR)


@pytest.mark.long
def test_no_rank_of_a_replica_compiles_if_one_cannot(pool: Pool) -> None:
    first, second = pool.run(train_without_one_compiler, 2)
    assert first == (0, 0, "off, because another rank of this replica does not compile")
    assert second[:2] == (0, 0)


@pytest.mark.slow
def test_inductor_compiles_a_sharded_tensor_parallel_llama(tmp_path: Path) -> None:
    require_compiler()
    runs.train(tmp_path, "llama", "padded", ON | TENSOR | SHARD | FULL, workers=4)
    assert read_run(RunFolder(tmp_path / "run")).uses["torch.compile"] == "on"
    assert runs.update_error(tmp_path, "llama", "padded") < 2e-3
