"""A parameter's role, not its number of dimensions, selects its optimizer and its weight decay."""

from __future__ import annotations

import copy
import re
from collections import Counter
from typing import Any

import pytest
import torch
from torch import nn

import trainingkit as tk
from trainingkit.optim import OPTIMIZERS
from trainingkit.optim.matrix_layout import count_shapes
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.optim.roles import hidden_matrices

CAUSAL, MASKED, IMAGES = "AutoModelForCausalLM", "AutoModelForMaskedLM", "AutoModelForImageClassification"
FAMILIES = {
    "qwen3_moe": (CAUSAL, "embed_tokens lm_head", ""),
    "jamba": (CAUSAL, "embed_tokens lm_head", "A_log conv1d dt_proj"),
    "gpt_oss": (CAUSAL, "embed_tokens lm_head", "gate_up_proj_bias down_proj_bias"),
    "qwen3_next": (CAUSAL, "embed_tokens lm_head shared_expert_gate", "conv1d"),
    "gpt2": (CAUSAL, "wte", "wpe"),
    "rwkv": (CAUSAL, "embeddings head", "time_mix_key time_mix_value time_mix_receptance"),
    "bert": (MASKED, "word_embeddings token_type_embeddings", "position_embeddings"),
    "t5": ("AutoModelForSeq2SeqLM", "shared", "relative_attention_bias"),
    "vit": (IMAGES, "projection classifier", "cls_token position_embeddings"),
    "swin": (IMAGES, "projection classifier", "relative_position_bias_table"),
    "convnextv2": (IMAGES, "patch_embeddings dwconv classifier", "grn bias"),
    "clip": (IMAGES, "patch_embedding classifier", "position_embedding"),
}
"""Each family's class, and the last names of its multidimensional parameters that get AdamW with and without decay."""


def build_on_meta(family: str) -> nn.Module:
    import transformers

    shallow = {"num_hidden_layers": 2} if FAMILIES[family][0] == CAUSAL and family != "qwen3_next" else {}
    config = transformers.AutoConfig.for_model(family, **shallow)
    with torch.device("meta"):
        return getattr(transformers, FAMILIES[family][0]).from_config(config)


def last_names(model: nn.Module, group: dict[str, Any]) -> set[str]:
    """Return the names of a group's multidimensional parameters, or of their layers if they are a `weight`."""
    members = set(group["params"])
    names = [name for name, parameter in model.named_parameters() if parameter in members and parameter.dim() > 1]
    return {re.sub(r"\.weight$", "", name).rpartition(".")[2] for name in names}


@pytest.mark.long_variants
@pytest.mark.parametrize("family", FAMILIES)
def test_groups_follow_the_roles_in_a_family(family: str) -> None:
    model = build_on_meta(family)
    hidden, other, undecayed = OPTIMIZERS.get("muon")().build(model).param_groups
    settings = [(group["algorithm"], group["weight_decay"]) for group in (hidden, other, undecayed)]
    assert settings == [("muon", 0.1), ("adamw", 0.1), ("adamw", 0.0)]
    assert last_names(model, other) == set(FAMILIES[family][1].split())
    assert last_names(model, undecayed) == set(FAMILIES[family][2].split())
    assert {each for each in model.parameters() if each.dim() < 2} <= set(undecayed["params"])
    assert sum(len(group["params"]) for group in (hidden, other, undecayed)) == len(list(model.parameters()))
    for kind in ("adamw", "sgd"):
        with_decay, without_decay = OPTIMIZERS.get(kind)().build(model).param_groups
        assert set(with_decay["params"]) == {*hidden["params"], *other["params"]}
        assert (set(without_decay["params"]), without_decay["weight_decay"]) == (set(undecayed["params"]), 0.0)


def test_unknown_parameters_take_adamw_with_decay() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model.register_parameter("table", nn.Parameter(torch.zeros(5, 4)))
    model.register_parameter("kernel", nn.Parameter(torch.zeros(3, 5, 4)))
    other = OPTIMIZERS.get("muon")().build(model).param_groups[1]
    assert (other["algorithm"], other["weight_decay"]) == ("adamw", 0.1)
    assert last_names(model, other) == {"table", "kernel", "1"}


def test_each_expert_counts_as_three_matrices() -> None:
    model: Any = build_on_meta("qwen3_moe")
    config, mixture = model.config, model.model.layers[0].mlp
    experts, inner, width = config.num_experts, config.moe_intermediate_size, config.hidden_size
    weights = set(hidden_matrices(model)) & set(mixture.parameters())
    expected = [(2 * experts, inner, width), (experts, width, inner), (1, experts, width)]
    assert count_shapes(model, weights) == Counter(expected)


def test_state_dict_with_groups_by_dimension_is_converted() -> None:
    from transformers import JambaConfig, JambaForCausalLM

    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_experts": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "attn_layer_period": 2, "attn_layer_offset": 1}
    model = JambaForCausalLM(JambaConfig(**sizes, **heads, mamba_dt_rank=2))
    named = dict(model.named_parameters())
    others = [each for name, each in named.items() if re.search("embed_tokens|lm_head|experts", name)]
    matrices = [each for each in named.values() if each.dim() > 1 and each not in set(others)]
    vectors = [each for each in named.values() if each.dim() == 1]
    earlier = MuonAdamW(
        [
            {"params": matrices, "algorithm": "muon", "lr": 0.5},
            {"params": others, "algorithm": "adamw", "lr": 0.25, "weight_decay": 0.125},
            {"params": vectors, "algorithm": "adamw", "lr": 0.25, "weight_decay": 0.0},
        ]
    )
    for parameter in named.values():
        parameter.grad = torch.randn_like(parameter)
    earlier.step()

    optimizer = tk.muon(model)
    optimizer.load_state_dict(copy.deepcopy(earlier.state_dict()))

    settings = [(group["algorithm"], group["lr"], group["weight_decay"]) for group in optimizer.param_groups]
    assert settings == [("muon", 0.5, 0.1), ("adamw", 0.25, 0.125), ("adamw", 0.25, 0.0)]
    for name, parameter in named.items():
        expected = earlier.state[parameter]
        if "experts" in name:
            expected = {"momentum_buffer": expected["exp_avg"]}
        elif re.search(r"A_log|conv1d\.weight|dt_proj\.weight", name):
            expected = {}
        torch.testing.assert_close(optimizer.state[parameter], expected, rtol=0, atol=0, msg=name)
    optimizer.step()
    assert optimizer.state[named["model.layers.0.mamba.A_log"]]["step"] == 1
