"""A recipe with context ranks trains like one process of plain PyTorch, together with each other axis."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

import trainingkit
from parallel import combinations, replica_runs
from parallel.mesh_runs import overrides, write_recipe
from ranks import Context, Pool
from ranks.cli import run_cli
from support import compiled_runs
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.order import SampleOrder

SAMPLES, STEPS = 12, replica_runs.SETTINGS["run.steps"]
CONTEXT = {"parallel.context": 2}
PIPELINE = CONTEXT | {"parallel.pipeline": 2, "parallel.micro_batches": 2}
LAYOUTS: dict[str, dict[str, Any]] = {
    "context4": {"parallel.context": 4, "batch.size": 4},
    "shard": CONTEXT | {"parallel.shard": 2, "parallel.recompute": "full"},
    "tensor": CONTEXT | {"parallel.tensor": 2, "parallel.recompute": "selective", "memory.chunked_loss": "on"},
    "pipeline": PIPELINE,
    "interleaved": PIPELINE | {"parallel.schedule": "interleaved"},
    "unequal replicas": CONTEXT | {"balance": [2, 1]},
}


def train(context: Context, folder: Path, settings: dict[str, Any], callbacks: tuple[Any, ...] = ()) -> None:
    """Train on all ranks of the pool."""
    own = context.tmp / f"recipe-{context.rank}"
    own.mkdir(exist_ok=True)
    common = {"workers": dist.get_world_size(), "batch.global": SAMPLES, "run.folder": str(folder)}
    recipe = replica_runs.make_recipe(own, common | {"run.log_every": 1} | settings)
    trainingkit.Trainer(recipe, callbacks=list(callbacks)).fit()


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS)
def test_layout_matches_one_process_and_counts_each_token_once(pool: Pool, tmp_path: Path, layout: str) -> None:
    folder = tmp_path / "run"
    pool.run(train, 4, folder, LAYOUTS[layout])
    error = replica_runs.update_error(folder, SAMPLES, STEPS)
    print(f"error relative to the update: {error:.1e}")
    assert error < 1e-3
    records = [record for rank in range(4) for record in read_records(RunFolder(folder).metrics(rank))[0]]
    tokens = sum(record.tokens for record in records if isinstance(record, StepRecord) and record.step == 1)
    rows = replica_runs.masked_rows()[0]
    indices = SampleOrder(replica_runs.SAMPLES, replica_runs.SEED).indices(0, SAMPLES)
    assert tokens == sum(int((rows[index]["labels"] != -100).sum()) for index in indices)


def train_compiled(context: Context, folder: Path, settings: dict[str, Any]) -> tuple[int, int]:
    with compiled_runs.counting_backend() as backend:
        train(context, folder, settings | {"run.compile": "on", "parallel.recompute": "full"})
    return backend.graphs, backend.calls


@pytest.mark.long
def test_compiled_blocks_are_one_graph_with_their_exchange(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(train_compiled, 2, tmp_path / "run", CONTEXT | {"batch.size": SAMPLES})
    assert replica_runs.update_error(tmp_path / "run", SAMPLES, STEPS) < 1e-3
    assert results == [(1, 4 * STEPS)] * 2


def train_on_padded_rows(context: Context, folder: Path, model: str, settings: dict[str, Any]) -> dict[str, str]:
    return compiled_runs.train(folder, model, "padded", CONTEXT | settings, context.world_size)


@pytest.mark.long
def test_fused_lora_matches_one_process(pool: Pool, tmp_path: Path) -> None:
    settings = {"run.fused_kernels": "on", "memory.chunked_loss": "on", "parallel.recompute": "selective"}
    pool.run(train_on_padded_rows, 2, tmp_path, "lora", settings)
    assert combinations.update_error(tmp_path, "lora", "padded") < 1e-3


@pytest.mark.long
def test_fp8_adds_only_its_rounding_error(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_on_padded_rows, 2, tmp_path, "llama", {"precision.compute": "fp8", "precision.emulate": True})
    assert 0.02 < combinations.update_error(tmp_path, "llama", "padded") < 0.15  # e4m3 rounds a value by up to 6%.


def waits_on_gpu(context: Context) -> list[str]:
    """Return the places at which the last step of a run in bf16 waits for the GPU."""
    import simulated_cuda

    class Watcher(trainingkit.Callback):
        def on_step_end(self, kit: Any, metrics: Any) -> None:
            if metrics.step == 5:
                self.tracing = simulated_cuda.trace()
                self.traced = self.tracing.__enter__()
            elif metrics.step == 6:
                self.tracing.__exit__(None, None, None)

    watcher = Watcher()
    settings = CONTEXT | {"run.device": "cuda", "precision.compute": "bf16", "run.steps": 7}
    train(context, context.tmp / "run", settings, (watcher,))
    return [each.location for each in watcher.traced.synchronizations if each.thread == "training"]


@pytest.mark.gpu(2, simulated=True)
def test_splitting_the_tokens_never_waits_for_the_gpu(pool: Pool) -> None:
    for places in pool.run(waits_on_gpu, 2, backend="cpu:gloo,cuda:nccl"):
        assert places, "A step reads its loss once."
        assert not [place for place in places if "context" in place or "packing" in place or "transformers" in place]


@pytest.mark.long
def test_dry_run_shows_the_axis_and_refuses_a_degree_that_does_not_divide_the_heads(tmp_path: Path) -> None:
    command = ["train", str(write_recipe(tmp_path, steps=2)), "--dry-run"]
    accepted = run_cli([*command, *overrides({"workers": 4, "parallel.context": 4})], cwd=tmp_path, deadline_s=100)
    assert accepted.code == 0, accepted.stderr
    assert "4 x context" in accepted.stdout
    refused = run_cli([*command, *overrides({"workers": 3, "parallel.context": 3})], cwd=tmp_path, deadline_s=100)
    assert refused.code == 2
    assert "parallel.context" in refused.stderr
