"""Layers and functions that other code has replaced are not fused, and Hub kernels do not undo the other fusions."""

import functools
from types import MethodType

import peft
import pytest
import torch
from transformers.models.llama import modeling_llama as llama

import kernels
from support.families import tiny_config
from trainingkit.models.fused import FUSED, REFERENCE, find_fusions
from trainingkit.models.speedups import GATED_MLP, LORA, MERGED, RMS_NORM, ROTARY

TOKENS = torch.arange(3, 12)[None]
ALL = {GATED_MLP, LORA, MERGED, RMS_NORM, ROTARY}


@pytest.fixture
def model():
    model = llama.LlamaForCausalLM(tiny_config("llama"))
    return peft.inject_adapter_in_model(peft.LoraConfig(target_modules="all-linear"), model)


def counted(function, calls):
    @functools.wraps(function)
    def kernel(*args, **kwargs):
        calls.append(1)
        return function(*args, **kwargs)

    return kernel


def fuse(model):
    fusions = find_fusions(model)
    for fusion in fusions:
        fusion.install(FUSED)
    return fusions


def assert_kernels_still_run(model, calls, unfused):
    model(TOKENS)
    expected = len(calls)
    assert {fusion.name for fusion in fuse(model)} == ALL - unfused
    model(TOKENS)
    assert len(calls) == 2 * expected > 0


@pytest.mark.parametrize("place", ["instance", "class"])
@pytest.mark.parametrize(
    ("kind", "unfused"),
    [
        (llama.LlamaRMSNorm, {RMS_NORM}),
        (llama.LlamaMLP, {GATED_MLP}),
        (llama.LlamaAttention, {MERGED, ROTARY}),
        (peft.tuners.lora.Linear, {LORA, MERGED, GATED_MLP}),
    ],
)
def test_a_replaced_forward_is_kept(model, monkeypatch, place, kind, unfused):
    calls = []
    kernel = counted(kind.forward, calls)
    if place == "class":
        monkeypatch.setattr(kind, "forward", kernel)
    else:
        for module in model.modules():
            if type(module) is kind:
                module.forward = MethodType(kernel, module)
    assert_kernels_still_run(model, calls, unfused)


def test_a_replaced_rotary_function_is_kept(model, monkeypatch):
    calls = []
    monkeypatch.setattr(llama, "apply_rotary_pos_emb", counted(lambda q, k, cos, sin: (q, k), calls))
    assert_kernels_still_run(model, calls, {ROTARY})


class LocalKernel:
    """Takes the place of a repository on the Hub."""

    def __init__(self, forward):
        self.layer_name = "Kernel"
        self._layer = type(self.layer_name, (torch.nn.Module,), {"forward": forward})

    def load(self):
        return self._layer


def select_kernels(model, forwards):
    mapping = {name: {"cpu": LocalKernel(forward)} for name, forward in forwards.items()}
    with kernels.use_kernel_mapping(mapping, inherit_mapping=False):
        kernels.kernelize(model, mode=kernels.Mode.TRAINING, device="cpu")


@pytest.mark.filterwarnings("ignore:(?s).*No kernel mapping")
def test_hub_kernels_can_come_and_go_after_fusing(model):
    calls = []
    forwards = {
        "RMSNorm": counted(lambda self, hidden_states: hidden_states, calls),
        "rotary_pos_emb": counted(lambda self, q, k, cos, sin, unsqueeze_dim=1: (q, k), calls),
    }
    fusions = fuse(model)
    select_kernels(model, forwards)
    model(TOKENS)
    assert len(calls) == 3 * model.config.num_hidden_layers + 1
    assert {fusion.name for fusion in find_fusions(model)} == ALL - {RMS_NORM, ROTARY}
    select_kernels(model, {})  # as transformers does on a CPU, at each switch to or from evaluation
    assert "FusedNorm" in model.model(TOKENS).last_hidden_state.grad_fn.name()
    for fusion in fusions:
        fusion.install(REFERENCE)
    assert not any("forward" in vars(module) for module in model.modules())
