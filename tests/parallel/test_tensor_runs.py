"""Whole runs with tensor parallelism: under a memory budget, and on GPUs."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from parallel import combinations as runs
from ranks import Context, Pool
from trainingkit.core.records import EventRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer

BUDGET, STEPS = 64 << 30, 5
TENSOR = {"parallel.tensor": 2}


def train_within_budget(context: Context, model: str, settings: dict[str, Any], full_rank: int | None) -> str:
    """Train while `full_rank` reports peaks just below the budget, and return the notices of rank 0."""
    own = context.tmp / f"rank{context.rank}"
    own.mkdir()
    settings = settings | {"run.folder": str(context.tmp / "run"), "run.steps": STEPS, "memory.budget": f"{BUDGET}B"}
    peak = BUDGET - 1 if context.rank == full_rank else 1
    with mock.patch("trainingkit.trainer.memory.budget.peak_bytes", return_value=peak):
        Trainer(runs.write_recipe(own, model, "identical", settings, workers=context.world_size)).fit()
    if context.rank:
        return ""
    assert runs.update_error(context.tmp, model, "identical", STEPS) < 2e-3
    records = read_records(RunFolder(context.tmp / "run").metrics(0))[0]
    return str([each for each in records if isinstance(each, EventRecord)])


@pytest.mark.long
def test_all_ranks_checkpoint_for_the_one_that_is_short_of_memory(pool: Pool) -> None:
    assert "4 of 4 blocks use activation checkpointing" in pool.run(train_within_budget, 2, "llama", TENSOR, 1)[0]


@pytest.mark.long
def test_an_ample_budget_keeps_the_activations_of_tensor_parallel_blocks(pool: Pool) -> None:
    assert "All activations are kept" in pool.run(train_within_budget, 2, "llama", TENSOR, None)[0]


@pytest.mark.long
def test_a_tensor_parallel_pipeline_trains_within_a_budget(pool: Pool) -> None:
    pool.run(train_within_budget, 4, "llama", TENSOR | {"parallel.pipeline": 2, "parallel.micro_batches": 2}, 1)


@pytest.mark.gpu(2)
def test_gpus_split_the_sequence_and_the_vocabulary(tmp_path: Path) -> None:
    speedups = {"memory.chunked_loss": "on", "run.fused_kernels": "on", "parallel.recompute": "selective"}
    runs.train(tmp_path, "tied", "padded", TENSOR | speedups | {"precision.compute": "bf16"})
    assert runs.update_error(tmp_path, "tied", "padded") < 0.05
