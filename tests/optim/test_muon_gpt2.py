"""Muon handles GPT-2's transposed [in, out] weights and its fused query, key and value matrix."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from muon_nets import muon, state_bits
from torch import nn

WIDTH = 32


def gpt2() -> nn.Module:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"vocab_size": 40, "n_positions": 8, "n_embd": WIDTH, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0))


def compute_gradients(model: nn.Module) -> None:
    tokens = torch.arange(24).view(3, 8)
    model.zero_grad()
    model(input_ids=tokens, labels=tokens).loss.backward()


def compute_weight_update(name: str, model: nn.Module, **settings: Any) -> torch.Tensor:
    """Return the change of a weight in one update."""
    before = model.get_parameter(name).detach().clone()
    compute_gradients(model)
    muon(model, muon_lr=1.0, weight_decay=0.0, **settings).step()
    return model.get_parameter(name).detach() - before


@pytest.mark.parametrize("name", ["attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj"])
@pytest.mark.parametrize("adjust", ["original", "match_rms_adamw"])
def test_transposed_weight_matches_torch_muon(name: str, adjust: str) -> None:
    model = gpt2()
    weight = model.get_parameter(name := f"transformer.h.0.{name}.weight")
    compute_gradients(model)
    assert weight.grad is not None
    matrix = nn.Parameter(torch.zeros_like(weight.T, memory_format=torch.contiguous_format))
    matrix.grad = weight.grad.T.contiguous()
    torch.optim.Muon([matrix], lr=1.0, weight_decay=0.0, adjust_lr_fn=adjust).step()
    found = compute_weight_update(name, model, adjust_lr_fn=adjust)
    assert (found - matrix.detach().T).norm() < 0.02 * found.norm()


def test_fused_qkv_can_be_split_into_three_matrices() -> None:
    found = compute_weight_update("transformer.h.0.attn.c_attn.weight", gpt2(), split_qkv=True)
    whole = compute_weight_update("transformer.h.0.attn.c_attn.weight", gpt2())
    for part in found.split(WIDTH, dim=1):
        values = torch.linalg.svdvals(part)
        assert values[0] < 1.35 and values.square().mean() > 0.3
    assert torch.linalg.svdvals(whole)[0] < 1.35 * 3**0.5
    assert (found - whole).norm() > 0.1 * whole.norm()


def test_torch_multihead_attention_can_be_split() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(5, WIDTH), nn.TransformerEncoderLayer(WIDTH, 2, 48), nn.Linear(WIDTH, 2))
    optimizer = muon(model, muon_lr=1.0, weight_decay=0.0, split_qkv=True)
    weight = model.get_parameter("1.self_attn.in_proj_weight")
    before = weight.detach().clone()
    model(torch.arange(5)).square().sum().backward()
    optimizer.step()
    tops = [torch.linalg.svdvals(part)[0] for part in (weight.detach() - before).split(WIDTH)]
    assert all(0.5 < top < 1.35 for top in tops)


def test_ineffective_qkv_splitting_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """CodeGen interleaves the queries, values and keys in its fused layer."""
    from transformers import CodeGenConfig, CodeGenForCausalLM

    muon(gpt2(), split_qkv=True)
    assert "split_qkv" not in caplog.text
    sizes = {"vocab_size": 40, "n_positions": 8, "n_ctx": 8, "n_embd": WIDTH, "n_layer": 1, "n_head": 4}
    muon(CodeGenForCausalLM(CodeGenConfig(**sizes, rotary_dim=4)), split_qkv=True)
    assert "split_qkv changes nothing" in caplog.text


def test_copied_optimizer_remembers_transposed_weights() -> None:
    model = gpt2()
    optimizer = muon(model)
    other, copied = copy.deepcopy((model, optimizer))
    for net, stepped in ((model, optimizer), (other, copied)):
        compute_gradients(net)
        stepped.step()
    assert state_bits(model, optimizer) == state_bits(other, copied)
