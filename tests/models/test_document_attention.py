"""A window of several documents trains as its documents would alone, for every architecture."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from support.documents import loss_of_separate_documents
from support.families import FAMILIES, tiny_model
from trainingkit.device import keep_host_values
from trainingkit.device.streams import known_host_values
from trainingkit.models.packing.documents import DocumentLayout, attend_within_documents, document_attention
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks

END = 2
OWN_ATTENTION = {"gpt_neo", "gptj", "falcon", "bloom", "mpt", "llama4_text", *FAMILIES[FAMILIES.index("mamba") :]}
"""Families with their own attention code, with a temperature by position, or with recurrent layers."""
COMMON = ("llama", "gpt2", "mistral", "mamba")


def windows():
    tokens = torch.randint(5, 200, (3, 24), generator=torch.Generator().manual_seed(1))
    tokens[0, [0, 1, 12]] = END
    tokens[1, [8, 23]] = END
    return tokens


def gradient(model, loss):
    parts = torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)
    return torch.cat([part.flatten() for part in parts])


@pytest.mark.parametrize(
    "family", [*COMMON, *(pytest.param(f, marks=pytest.mark.long) for f in FAMILIES if f not in COMMON)]
)
def test_a_window_has_the_gradient_of_its_documents_or_the_model_is_unchanged(family):
    model, reference, tokens = tiny_model(family), tiny_model(family), windows()
    model.config.use_cache = reference.config.use_cache = False
    reason = attend_within_documents(model, END, tokens.shape[1])
    assert (document_attention(model) is None) == bool(reason)
    if reason:
        assert family in OWN_ATTENTION, reason
        assert torch.equal(model(input_ids=tokens).logits, reference(input_ids=tokens).logits)
        return
    expected = gradient(reference, loss_of_separate_documents(reference, tokens, END))
    actual = gradient(model, model(input_ids=tokens, labels=tokens).loss)
    assert (actual - expected).norm() < 1e-4 * expected.norm()


def test_checkpointed_blocks_see_the_documents_and_generation_does_not():
    model, reference, tokens = tiny_model("llama"), tiny_model("llama"), windows()
    assert attend_within_documents(model, END, tokens.shape[1]) == ""
    options = {"max_new_tokens": 3, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    generated, plain = (each.generate(tokens[:1], **options).logits for each in (model, reference))
    torch.testing.assert_close(generated, plain)
    checkpoint_blocks(model, list(model.model.layers), "full")
    expected = gradient(reference, loss_of_separate_documents(reference, tokens, END))
    assert (gradient(model, model(input_ids=tokens, labels=tokens).loss) - expected).norm() < 1e-4 * expected.norm()


@given(st.lists(st.lists(st.integers(1, 3), min_size=7, max_size=7), min_size=1, max_size=4))
def test_positions_restart_after_each_end_and_in_each_row(rows):
    layout = DocumentLayout(np.array(rows), END, torch.device("cpu"))
    for row, positions in zip(rows, layout.positions.tolist(), strict=True):
        assert positions[0] == 0
        assert positions[1:] == [0 if token == END else at + 1 for token, at in zip(row[:-1], positions, strict=False)]
    to_groups, to_row = layout.regroup(np.array_split(np.argsort(layout.lengths), min(2, len(layout.lengths))))
    assert to_groups[to_row].tolist() == list(range(7 * len(rows)))


@pytest.mark.gpu
def test_the_micro_batches_of_a_pipeline_are_read_without_waiting_for_the_gpu():
    tokens = windows()
    on_gpu = tokens.cuda()
    keep_host_values(on_gpu, tokens)
    for part, expected in zip(on_gpu.tensor_split(2), tokens.tensor_split(2), strict=True):
        assert torch.equal(known_host_values(part), expected)
