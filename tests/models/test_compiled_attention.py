"""Compiled blocks attend within samples and documents in one graph, whatever their boundaries."""

from __future__ import annotations

import copy
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention

from parallel import tiny_models
from support.compiled_runs import counting_backend
from trainingkit.models.packing import remove_padding
from trainingkit.models.packing.cpu_varlen import cpu_varlen
from trainingkit.models.packing.documents import attend_within_documents
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.trainer.tuning.compiled_forward import compile_blocks

END = 2
QUERY_LENGTHS = [5, 1, 9, 9, 9, 5]


@pytest.mark.parametrize(
    ("key_lengths", "causal"), [(QUERY_LENGTHS, True), (QUERY_LENGTHS, False), ([2, 7, 3, 3, 4, 4], False)]
)
def test_the_cpu_kernel_matches_separate_samples(key_lengths: list[int], causal: bool) -> None:
    torch.manual_seed(0)
    lengths = [QUERY_LENGTHS, key_lengths, key_lengths]
    inputs = [torch.randn(sum(each), 2, 8, dtype=torch.float64, requires_grad=True) for each in lengths]
    offsets = [torch.tensor(np.cumsum([0, *each])) for each in lengths[:2]]
    samples = zip(*(x.transpose(0, 1).split(each, 1) for x, each in zip(inputs, lengths, strict=True)), strict=True)
    separate = [scaled_dot_product_attention(*each, is_causal=causal, scale=0.3) for each in samples]
    outputs = cpu_varlen(*inputs, *offsets, causal, 0.3)[0], torch.cat(separate, 1).transpose(0, 1)
    actual, expected = ([each, *torch.autograd.grad(each.square().sum(), inputs)] for each in outputs)
    torch.testing.assert_close(actual, expected)


def models(**config: Any) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model = tiny_models.llama(num_hidden_layers=2, initializer_range=0.3, use_cache=False, **config)
    return model, copy.deepcopy(model)


def assert_same_gradients(model: Any, loss: torch.Tensor, oracle: Any, expected: torch.Tensor) -> None:
    actual = torch.autograd.grad(loss, list(model.parameters()))
    torch.testing.assert_close(actual, torch.autograd.grad(expected, list(oracle.parameters())), atol=1e-4, rtol=1e-3)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["selective", "full"])
def test_documents_of_any_lengths_share_one_graph(mode: str) -> None:
    model, oracle = models()
    assert not attend_within_documents(model, END, 24)
    checkpoint_blocks(model, model.model.layers, mode)
    with counting_backend() as backend:
        compile_blocks(model.model.layers)
        for ends in ([3, 11], [], [0, 1, 7, 20]):
            tokens = torch.randint(3, 50, (2, 24))
            tokens[:, ends] = END
            cuts = pairwise([0, *(end + 1 for end in ends), 24])
            expected = sum(oracle(tokens[:, start:stop]).logits.sin().sum() for start, stop in cuts) / 48
            assert_same_gradients(model, model(tokens).logits.sin().sum() / 48, oracle, expected)
    assert (backend.graphs, backend.calls) == (1, 6)


def padded(lengths: list[int]) -> dict[str, torch.Tensor]:
    tokens = torch.randint(3, 50, (len(lengths), max(lengths)))
    tokens[:, 0] = torch.arange(len(lengths))  # No prefix is shared.
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}


@pytest.mark.long
def test_packed_rows_of_any_length_share_one_graph() -> None:
    model, oracle = models()
    remove_padding(model, padded([9, 5]))
    checkpoint_blocks(model, model.model.layers, "full")
    with counting_backend() as backend:
        compile_blocks(model.model.layers, dynamic=True)
        for lengths in ([9, 5, 3], [20, 4], [7, 6, 12, 3, 30]):
            batch = padded(lengths)
            assert_same_gradients(model, model(**batch).loss, oracle, oracle(**batch).loss)
    assert (backend.graphs, backend.calls) == (1, 6)


@pytest.mark.long
def test_attention_with_dropout_runs_between_graphs_and_draws_the_eager_masks() -> None:
    model, eager = models(attention_dropout=0.3)
    for each in (model, eager):
        assert not attend_within_documents(each, END, 24)
    checkpoint_blocks(model, model.model.layers, "selective")
    with counting_backend() as backend:
        compile_blocks(model.model.layers)
        graphs = []
        for end in (3, 11):
            tokens = torch.randint(3, 50, (2, 24))
            tokens[:, end] = END
            losses = []
            for each in (model, eager):
                torch.manual_seed(end)
                losses.append(each(tokens, labels=tokens).loss)
            assert_same_gradients(model, losses[0], eager, losses[1])
            graphs.append(backend.graphs)
    assert 1 < graphs[0] == graphs[1]
