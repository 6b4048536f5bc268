"""Fused linear layers give peft's results with dropout, a 4-bit base and merged projections, in fewer calls."""

import copy
import pickle

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model

from support.families import tiny_model
from support.lora_runs import IDS
from trainingkit.compat.tensors import TorchDispatchMode
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.fused_linear import apply_dropout
from trainingkit.models.quantization import quantizable_layers, quantize_layers
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks


def lora_model(family="qwen2", *, quantized=False, device="cpu", **options):
    model = tiny_model(family, hidden_size=64, intermediate_size=128, initializer_range=0.05)
    options = {"r": 4, "lora_alpha": 6, "target_modules": ".*_proj", "init_lora_weights": False} | options
    inject_adapter_in_model(LoraConfig(**options), model)
    for name, parameter in model.named_parameters():
        if name.endswith("bias"):
            torch.nn.init.normal_(parameter, std=0.1)
    quantize_layers(model, quantizable_layers(model) if quantized else [], "nf4", torch.device(device))
    return model.to(device).train()


def fused_copy(model):
    model = copy.deepcopy(model)
    for fusion in find_fusions(model):
        fusion.install(FUSED)
    return model


def compute_loss(model):
    torch.manual_seed(1)
    return model(input_ids=IDS.to(model.device), labels=IDS.to(model.device), use_cache=False).loss


def loss_and_gradients(model):
    loss = compute_loss(model)
    return [loss, *torch.autograd.grad(loss, [each for each in model.parameters() if each.requires_grad])]


def assert_same_gradients(model, reference, tolerance=1e-4):
    for actual, expected in zip(loss_and_gradients(model), loss_and_gradients(reference), strict=True):
        assert (actual - expected).norm() <= tolerance * expected.norm()


def fused_nodes(model):
    """Return the number of fused linear nodes in the autograd graph, per transformer block."""
    seen, pending = set(), [compute_loss(model).grad_fn]
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [each for each, _ in node.next_functions]
    return sum(node.name() == "_FusedLinearBackward" for node in seen) / len(model.model.layers)


@pytest.mark.parametrize("checkpointing", ["none", "full"])
@pytest.mark.parametrize(
    "options",
    [
        {"lora_dropout": 0.3},
        {"quantized": True},
        {"quantized": True, "lora_dropout": 0.3},
        {"target_modules": ".*(q|v|o|up)_proj", "quantized": True},
        {"rank_pattern": {"k_proj": 2}, "alpha_pattern": {"up_proj": 1}},
    ],
    ids=["dropout", "nf4", "nf4-dropout", "some-targets", "unequal-adapters"],
)
def test_fused_lora_matches_peft_in_four_nodes_per_block(options, checkpointing, monkeypatch):
    def dropout_with_fused_mask(layer, x):
        return x * apply_dropout(x, layer.p)[1] / (1 - layer.p) if layer.training else x

    monkeypatch.setattr(torch.nn.Dropout, "forward", dropout_with_fused_mask)
    reference = lora_model(**options)
    model = fused_copy(reference)
    checkpoint_blocks(model, model.model.layers, checkpointing)
    assert fused_nodes(model) == 4
    assert_same_gradients(model, reference)
    assert_same_gradients(model.eval(), reference.eval())


@pytest.mark.parametrize("rate", [1e-9, 0.05, 0.5, 0.9999999])
def test_dropout_masks_are_independent_and_match_the_dropout_rate(rate):
    first, second = (apply_dropout(torch.ones(401, 499), rate)[1].flatten().float() for _ in range(2))
    for lane in range(4):
        assert first[lane::4].mean().item() == pytest.approx(1 - rate, abs=0.01)
    for other in (second, first.roll(1)):
        assert (first * other).mean().item() == pytest.approx((1 - rate) ** 2, abs=0.01)


@pytest.mark.gpu
def test_fused_qlora_with_dropout_matches_peft_on_a_gpu():
    reference = lora_model(quantized=True, lora_dropout=0.3, device="cuda")
    model = fused_copy(reference)
    checkpoint_blocks(model, model.model.layers, "full")
    assert_same_gradients(model, reference, 1e-3)
    with torch.autocast("cuda", torch.bfloat16):  # A GPU's dropout mask depends on the dtype.
        assert_same_gradients(model, fused_copy(reference), 0.05)
        assert_same_gradients(model.eval(), reference.eval(), 0.1)


@pytest.mark.parametrize("name", ["self_attn.k_proj", "self_attn.v_proj.base_layer", "mlp.up_proj.lora_A.default"])
def test_hooks_on_merged_projections_still_run(name):
    reference = lora_model()
    model = pickle.loads(pickle.dumps(fused_copy(reference)))
    for each in (model, reference):
        each.model.layers[0].get_submodule(name).register_forward_hook(lambda _module, _args, output: output.mul_(2))
    assert_same_gradients(model, reference)


def test_fused_projections_are_restored_after_a_forward_exception():
    model = fused_copy(lora_model("qwen3"))
    attention = model.model.layers[0].self_attn
    attention.q_norm.register_forward_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        compute_loss(model)
    assert isinstance(attention.k_proj, torch.nn.Module)


def test_fusion_dispatches_fewer_operators_than_peft():
    class OperatorCounter(TorchDispatchMode):
        calls = 0

        def __torch_dispatch__(self, operator, _types, args=(), kwargs=None):
            self.calls += not operator.is_view
            return operator(*args, **(kwargs or {}))

    def count_operators(model):
        with OperatorCounter() as counter:
            loss_and_gradients(model)
        return counter.calls

    reference = lora_model()
    assert count_operators(fused_copy(reference)) < count_operators(reference)
