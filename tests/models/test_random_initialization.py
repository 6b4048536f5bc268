"""Deferred random weights follow the model's own initializers, and do not depend on which part is read."""

import json
from functools import partial

import pytest
import torch
import transformers
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from trainingkit.compat.tensors import TorchDispatchMode
from trainingkit.core.datainfo import DataInfo
from trainingkit.models.deferred import DeferredTensor, has_regions, materialize, values_of
from trainingkit.models.initialization import TILE_ELEMENTS, build_random, defers_random
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.kinds.llama import LlamaSection
from trainingkit.models.proxy_weights import stand_in_weights

INFO = DataInfo("test", "language", "", "", 8, 8, vocab_size=200, seq_len=8)
SIZES = {"vocab_size": 200, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
DECODER = {**SIZES, "intermediate_size": 96, "num_key_value_heads": 1}
FAMILIES = {
    "GPT2LMHeadModel": {"model_type": "gpt2", **SIZES, "bos_token_id": 0, "eos_token_id": 0},
    "LlamaForCausalLM": {"model_type": "llama", **DECODER, "pad_token_id": 7, "dtype": "bfloat16"},
    "BertForMaskedLM": {"model_type": "bert", **SIZES, "intermediate_size": 96, "initializer_range": 0.1},
    "MixtralForCausalLM": {"model_type": "mixtral", **DECODER, "tie_word_embeddings": True},
    "ViTModel": {"model_type": "vit", **SIZES, "intermediate_size": 96, "image_size": 32, "patch_size": 4},
}


class CountDraws(TorchDispatchMode):
    count = 0
    zeros = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func in (torch.ops.aten.normal_.default, torch.ops.aten.uniform_.default) and type(args[0]) is torch.Tensor:
            self.count += 0 if args[0].is_meta else args[0].numel()
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten.zeros.default and not result.is_meta:
            self.zeros += result.numel()
        return result


def seeded(build, seed=0):
    torch.manual_seed(seed)
    return build()


def ties(model):
    first = {}
    return {name: first.setdefault(each, name) for name, each in model.named_parameters(remove_duplicate=False)}


@pytest.mark.parametrize("family", FAMILIES)
def test_deferred_weights_have_the_distribution_that_transformers_draws(family, tmp_path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(FAMILIES[family]))
    config = transformers.AutoConfig.from_pretrained(tmp_path)
    expected = seeded(lambda: getattr(transformers, family)(config))
    section = HfSection(path=tmp_path, architecture=family, from_scratch=True, init="deferred")
    info = DataInfo("test", "language", "", "", 8, 8, objective="masked_lm")
    model = seeded(lambda: section.build_deferred(info, weights=True))
    assert all(isinstance(each, DeferredTensor) == (each.dim() > 1) for each in model.parameters())
    materialize(model)

    assert ties(model) == ties(expected)
    for name, reference in expected.state_dict().items():
        found = model.state_dict()[name]
        assert found.dtype == torch.float32
        assert torch.equal(found == 0, reference == 0), name  # biases and padding rows
        error = 6 * float(reference.std()) / reference.numel() ** 0.5
        assert float(found.mean()) == pytest.approx(float(reference.mean()), abs=error), name
        assert float(found.std()) == pytest.approx(float(reference.std()), abs=error), name
    torch.testing.assert_close(dict(model.named_buffers()), dict(expected.named_buffers()), rtol=0, atol=0)
    torch.testing.assert_close(seeded(lambda: section.build(info)).state_dict(), model.state_dict(), rtol=0, atol=0)


class Custom(nn.Module):
    def __init__(self, initialize, shape=(40, 2100)) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(shape))
        vars(self.weight)["no_decay"] = True
        with torch.no_grad():
            initialize(self.weight)


def draw_and_edit(weight) -> None:
    nn.init.trunc_normal_(weight, std=1.0, a=-1.5, b=1.5)
    weight[17:35, 1000:1030].uniform_(5, 6)
    weight[-1] = torch.arange(2100.0)
    weight.data[:, 3].zero_()
    weight.mul_(2)


@pytest.fixture(scope="module")
def edited():
    weight = seeded(lambda: build_random(partial(Custom, draw_and_edit), "deferred")).get_parameter("weight")
    return weight.detach(), values_of(weight), vars(weight)["no_decay"]


def test_writes_to_parts_of_a_matrix_are_replayed_in_order(edited) -> None:
    _, values, keeps_attributes = edited
    expected = Custom(draw_and_edit).weight.detach()
    assert keeps_attributes
    assert torch.equal(values[-1], expected[-1])
    assert torch.equal(values == 0, expected == 0)
    assert torch.equal(values >= 10, expected >= 10)
    assert 2.9 < values[:17].abs().max() <= 3


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 40), st.integers(0, 40), st.integers(1, 7), st.integers(0, 6))
def test_any_part_has_the_values_of_the_whole_matrix(edited, start, stop, chunks, index) -> None:
    weight, values, _ = edited
    found, expected = (
        each.chunk(chunks, 1)[index % chunks].clone()[start:stop].bfloat16() for each in (weight, values)
    )
    assert torch.equal(values_of(found), expected)


def test_tiles_matrices_and_seeds_are_uncorrelated() -> None:
    def build():
        return nn.Sequential(nn.Linear(2048, 32, bias=False), nn.Linear(2048, 32, bias=False))

    models = [seeded(partial(build_random, build, "deferred"), seed) for seed in (0, 1)]
    weights = torch.cat([values_of(each) for model in models for each in model.parameters()])
    tiles = weights.view(8, 16, 2, 1024).transpose(1, 2).reshape(16, -1)
    assert (torch.corrcoef(tiles) - torch.eye(16)).abs().max() < 5 / TILE_ELEMENTS**0.5


def test_a_shard_of_a_huge_model_draws_little_more_than_itself() -> None:
    section = LlamaSection(layers=1, hidden=8192, feed_forward=28672, heads=64, kv_heads=8)
    with CountDraws() as draws:
        model = section.build_deferred(INFO, weights=True)
        assert draws.count == 0
        weight = model.get_parameter("model.layers.0.mlp.down_proj.weight").detach()
        shard = values_of(weight.bfloat16().chunk(8, 1)[3].contiguous()[4000:4064])
    assert shard.numel() <= draws.count <= 1.5 * shard.numel()


def test_dense_stand_ins_take_the_memory_of_one_matrix() -> None:
    model = LlamaSection(layers=2, hidden=16, feed_forward=300, init="deferred").build_deferred(INFO, weights=True)
    with stand_in_weights(model, dense=True):
        matrices = [each for each in model.parameters() if each.dim() > 1]
        storages = {each.untyped_storage().data_ptr(): each.untyped_storage().nbytes() for each in matrices}
    assert sum(storages.values()) == 4 * 16 * 300


def test_a_matrix_that_starts_as_zeros_is_not_written() -> None:
    def build():
        module = nn.Module()
        module.experts = nn.Parameter(torch.zeros(16, 4096, 4096))
        module.mask = nn.Buffer(torch.zeros(1025, 1024, dtype=torch.bfloat16))
        nn.init.normal_(module.experts)
        return module

    with CountDraws() as draws:
        model = build_random(build, "deferred")
    assert draws.zeros == 0
    assert has_regions(model)
    torch.testing.assert_close(model.mask, torch.zeros(1025, 1024, dtype=torch.bfloat16))


UNKNOWN = {
    "orthogonal": partial(Custom, nn.init.orthogonal_, (8, 8)),
    "reads": partial(Custom, lambda weight: weight.div_(weight.normal_().norm())),
    "strided": partial(Custom, lambda weight: weight[::2].normal_()),
    "own generator": partial(Custom, lambda weight: weight.normal_(generator=torch.Generator().manual_seed(1))),
    "replaces data": partial(Custom, lambda weight: setattr(weight, "data", torch.randn(weight.shape))),
    "never overwritten": partial(Custom, lambda weight: weight[0].normal_(), (1025, 1024)),
    "copies layers": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 8, batch_first=True), 2),
}


@pytest.mark.parametrize("name", UNKNOWN)
def test_an_unknown_initializer_gets_its_eager_values(name) -> None:
    assert not defers_random(UNKNOWN[name], "deferred")
    model = seeded(lambda: build_random(UNKNOWN[name], "deferred"))
    assert not has_regions(model)
    torch.testing.assert_close(model.state_dict(), seeded(UNKNOWN[name]).state_dict(), rtol=0, atol=0)


def test_a_small_model_keeps_the_values_that_transformers_draws() -> None:
    model = seeded(lambda: LlamaSection(layers=1, hidden=16, feed_forward=24).build_deferred(INFO, weights=True))
    expected = seeded(lambda: transformers.LlamaForCausalLM(model.config))
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_deferring_an_unknown_initializer_is_reported(tmp_path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "rwkv", **SIZES}))
    section = HfSection(path=tmp_path, from_scratch=True, init="deferred")
    (warning,) = section.training_warnings(INFO)
    assert "model.init has no effect" in warning
