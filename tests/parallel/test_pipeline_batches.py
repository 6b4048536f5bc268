"""Pipelines handle micro-batches without labels, and batches whose length differs between shard ranks."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.distributed.tensor import DTensor

from parallel import combinations, tiny_models
from parallel.one_process import find_loss
from ranks import Context
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit_lab.parallelize import parallelize


def count_labels(batch: Any) -> int:
    return int((batch["labels"] != -100).sum())


def compare_with_one_process(_context: Context, unlabelled: int) -> None:
    """Check a pipeline's loss and gradients against the unsplit model, with `unlabelled` rows masked."""
    batch, plain, mesh = tiny_models.batch("llama", 2), combinations.llama(), Mesh(Degrees(pipeline=2), "cpu")
    placed = parallelize(combinations.llama(), mesh, loss=find_loss, weigh=count_labels, sample=batch, micro_batches=2)
    batch["labels"][:unlabelled] = -100
    loss, expected = placed.module(**batch), plain(**batch).loss
    loss.backward()
    expected.backward()
    torch.testing.assert_close(loss.detach(), expected.detach().nan_to_num())
    for name, part in placed.shards.named_parameters():
        torch.testing.assert_close(part.grad, plain.get_parameter(name).grad)


@pytest.mark.parametrize("unlabelled", [1, 2])
def test_loss_and_gradients_match_one_process(pool: Any, unlabelled: int) -> None:
    pool.run(compare_with_one_process, 2, unlabelled)


def compare_ragged_batches(_context: Context) -> None:
    """Check a sharded pipeline's gradients when sequence lengths differ between ranks and between batches."""
    batch, plain = tiny_models.batch("llama", 2), combinations.llama()
    mesh = Mesh(Degrees(pipeline=2, shard=2), "cpu")
    placed = parallelize(combinations.llama(), mesh, loss=find_loss, weigh=count_labels, sample=batch, micro_batches=2)
    for lengths in ((8, 8), (8, 5), (8, 8)):
        batches = [{name: value[:, :length].clone() for name, value in batch.items()} for length in lengths]
        placed.module(**batches[mesh.data_rank]).backward()
        for each in batches:
            (plain(**each).loss / 2).backward()
    for name, _, parameter in placed.shards.named_shards():
        assert parameter is not None and isinstance(parameter.grad, DTensor)
        torch.testing.assert_close(parameter.grad.full_tensor(), plain.get_parameter(name).grad)


def test_a_new_shape_on_one_shard_rank_keeps_the_accumulated_gradients(pool: Any) -> None:
    pool.run(compare_ragged_batches, 4)
