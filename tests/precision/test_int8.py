"""int8 matmuls with frozen weights: their error, and runs that choose, stream and resume them."""

import copy
import json
import math
import pickle
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from torch import nn
from transformers import AutoModelForCausalLM

from support.families import FAMILIES, tiny_checkpoint
from support.lora_runs import IDS, logits, run_settings
from trainingkit.kernels import layers as kernels
from trainingkit.models.forward_wrappers import Slot, frozen_matmul, wrap_forward
from trainingkit.models.fused_linear import fused_linear, operands_of
from trainingkit.models.streaming import WeightCache, weight_stream
from trainingkit.precision import int8
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.int8 import BACKWARD, FORWARD, REQUANTIZE_STEPS, InputQuantizer, Int8Matmul
from trainingkit.precision.int8_calibration import PassError, accurate_passes, calibrate
from trainingkit.trainer.memory_model import MemoryModel
from trainingkit.trainer.setup import int8_base
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import block_trial
from trainingkit.tuning import Winner

INT8, AUTO, USED = "precision.frozen=int8", "precision.compute=auto", "Frozen weights use int8"
DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]
SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 6, "head_dim": 16, "initializer_range": 0.05}


def relative_error(found, expected):
    return float((found - expected).detach().norm() / expected.detach().norm())


def calibrate_int8_layer(layer, loss, targets=1):
    """Freeze a layer, switch it to int8 matmuls, and return the errors from calibrating on `loss`."""
    matmul = Int8Matmul(layer.requires_grad_(False).eval(), WeightCache())
    wrap_forward(layer, Slot.FROZEN_MATMUL, matmul)
    errors = calibrate({layer: matmul}, {(layer, FORWARD), (layer, BACKWARD)}, lambda: loss().backward(), targets)
    layer.train()
    return errors


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("outputs", [75, 30_001])
def test_int8_forward_and_backward_are_accurate_despite_an_outlier_channel(outputs, device):
    layer, (sample, x) = nn.Linear(100, outputs), torch.randn(2, 9, 100) * torch.tensor([300.0] + [1.0] * 99)
    layer.weight.data[:, 0] /= 300
    upstream, x = torch.randn(9, outputs), x.clone().requires_grad_()
    expected = layer(x), upstream @ layer.weight
    calibrate_int8_layer(layer.to(device), lambda: layer(sample.to(device)).square().sum())
    output = layer(x.to(device)).cpu()
    forward, backward = map(relative_error, (output, *torch.autograd.grad(output, x, upstream)), expected, strict=False)
    assert 1e-3 < forward < 0.04
    assert 1e-3 < backward < 0.04 if outputs == 75 else backward < 1e-4, "the gradient of logits is not rounded"
    assert relative_error(layer.eval()(x.to(device)).cpu(), expected[0]) < 1e-5


@pytest.mark.parametrize("direction", [FORWARD, BACKWARD])
def test_rounding_errors_average_out_over_steps(direction):
    layer, x, results = nn.Linear(128, 128), torch.randn(9, 128), []
    calibrate_int8_layer(layer, lambda: layer(x).square().sum())
    matmul, exact = frozen_matmul(layer), x @ (layer.weight.t() if direction == FORWARD else layer.weight)
    for step in (*range(128), 0):
        matmul.begin_step(step)
        results.append(matmul.in_int8(x, direction))
    assert relative_error(torch.stack(results).mean(0), exact) < relative_error(results[0], exact) / 3
    assert torch.equal(results[-1], results[0]), "a rollback repeats the rounding"


@pytest.mark.parametrize("outputs", [256, 30_000])
def test_the_avx2_kernel_gives_the_same_bits_as_onednn(outputs):
    weight, x, quantizer = torch.randn(outputs, 256), torch.randn(7, 256), InputQuantizer(torch.ones(256))
    products = []
    for lacks_vnni in (True, False):
        with mock.patch.object(int8, "_lacks_vnni", return_value=lacks_vnni):
            products.append(int8.Int8Copy.of(weight, FORWARD, quantizer.factors).multiply(x, quantizer, outputs))
    assert torch.equal(*products)


@pytest.mark.skipif(not kernels.has_avx2(), reason="needs AVX2")
@pytest.mark.parametrize(("lacks_vnni", "training"), [(True, True), (False, True), (True, False)])
def test_adapters_added_in_the_int8_matmul_match_peft(monkeypatch, lacks_vnni, training):
    monkeypatch.setattr(int8, "_lacks_vnni", lambda: lacks_vnni)
    model = nn.ModuleDict({"first": nn.Linear(512, 128), "second": nn.Linear(512, 256, bias=False)})
    inject_adapter_in_model(LoraConfig(r=8, lora_alpha=3, target_modules=list(model), init_lora_weights=False), model)
    x = torch.randn(9, 512, requires_grad=True)
    for layer in model.values():
        calibrate_int8_layer(layer.base_layer, lambda layer=layer: layer.base_layer(x).square().sum())
    model.train(training)
    leaves = [x, *(each for each in model.parameters() if each.requires_grad)]
    upstream = torch.randn(9, 384)

    def output_and_gradients(outputs):
        output = torch.cat(outputs, 1)
        return output, *torch.autograd.grad(output, leaves, upstream)

    expected = output_and_gradients([layer(x) for layer in model.values()])
    with mock.patch.multiple(Int8Matmul, forward=None, backward=None):
        actual = output_and_gradients(fused_linear([operands_of(layer) for layer in model.values()], x))
    assert max(map(relative_error, actual, expected, strict=False)) < 1e-5


def test_the_estimated_loss_increase_matches_the_kl_divergence():
    layer, x = nn.Linear(64, 200), 3 * torch.randn(2000, 64)
    exact = layer(x).detach().double().log_softmax(1)
    labels = exact.exp().multinomial(1).flatten()
    errors = calibrate_int8_layer(layer, lambda: nn.functional.cross_entropy(layer(x), labels), len(x))
    divergence = nn.functional.kl_div(layer(x).double().log_softmax(1), exact, log_target=True, reduction="batchmean")
    assert errors[layer, FORWARD].loss == pytest.approx(float(divergence), rel=0.2)


def test_least_accurate_passes_do_not_use_int8():
    errors = {"a": (0.01, 0.016), "nan": (0.01, math.nan), "b": (0.01, 0.008), "c": (0.01, 0.001), "large": (0.5, 0)}
    assert accurate_passes({name: PassError(*each) for name, each in errors.items()}) == {"b", "c"}


def test_projections_reuse_a_quantized_input_until_it_changes():
    quantize, x = InputQuantizer(torch.ones(64), users=3), torch.randn(1, 4, 64)
    first = quantize(x[0])
    assert quantize(x.view(4, 64)) is first
    assert torch.equal(quantize(x.neg_()[0]).codes.int(), 256 - first.codes.int())
    memory = torch.zeros(4, 64).numpy()  # Different tensors at one address.
    for value in (1, 2):
        memory[:] = value
        assert quantize(torch.from_numpy(memory)).scales[0] == pytest.approx(8 * value / 127)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Save a tiny bf16 Llama checkpoint with tied embeddings as the base model for fine-tuning."""
    folder = tmp_path_factory.mktemp("base")
    return tiny_checkpoint(folder, "llama", dtype=torch.bfloat16, tie_word_embeddings=True, **SIZES)


@contextmanager
def open_kit(folder, base, *settings):
    """Start a fine-tuning run with chunked loss, and yield its `Kit`."""
    kit, _ = Trainer("finetune", run_settings(folder, base, "memory.chunked_loss=on", *settings)).begin()
    with kit:
        yield kit


def compute_gradients(kit):
    model, ids = kit.model.train(), IDS.to(kit.session.device)
    compute = ComputePrecision(kit.session.compute, ids.device, model)
    torch.manual_seed(0)
    with compute.weights():
        with compute.forward():
            loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        found = torch.autograd.grad(loss, [each for each in model.parameters() if each.requires_grad])
    return torch.cat([each.flatten().cpu() for each in found])


def assert_near_exact_gradients(folder, base, *settings):
    with open_kit(folder / "exact", base, *settings) as kit:
        expected = compute_gradients(kit)
    with open_kit(folder, base, INT8, *settings) as kit:
        assert 1e-3 < relative_error(compute_gradients(kit), expected) < 0.3  # the life cycle's bound for lossy formats


@pytest.mark.parametrize("family", [pytest.param(f, marks=[] if f == "gpt2" else pytest.mark.slow) for f in FAMILIES])
def test_int8_gradients_are_close_to_unquantized_gradients_for_every_family(tmp_path, family):
    assert_near_exact_gradients(tmp_path, tiny_checkpoint(tmp_path / "base", family, initializer_range=0.05))


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting",
    [
        "run.fused_kernels=off",
        "lora.dropout=0.1",
        "lora.dora=true",
        "data.added_tokens=parcel",
        "precision.compute=fp16",
    ],
)
def test_int8_gradients_are_close_to_unquantized_gradients_across_settings(tmp_path, base, setting):
    assert_near_exact_gradients(tmp_path, base, setting)


@pytest.mark.parametrize("device", DEVICES)
def test_int8_takes_two_bytes_per_weight_and_streams_with_equal_gradients(tmp_path, base, device):
    with open_kit(tmp_path, base, INT8, f"run.device={device}") as kit:
        expected, stream = compute_gradients(kit), weight_stream(kit.model)
        memory = MemoryModel.of(kit.model, kit.config, ranks=1, on_gpu=device == "cuda", compute="fp32")
        frozen = sum(each.numel() for each in kit.model.parameters() if not each.requires_grad)
        assert memory.frozen == pytest.approx(2 * frozen, rel=0.01)
        before = torch.cuda.memory_allocated() if device == "cuda" else 0
        assert stream.release(1 << 40) > 0 and len(stream.streamed_blocks) == 6
        if device == "cuda":  # Scales and the allocator's rounding are large beside matrices this small.
            assert before - torch.cuda.memory_allocated() == pytest.approx(2 * frozen, rel=0.15)
        assert torch.equal(compute_gradients(kit), expected)


@pytest.mark.long
@pytest.mark.parametrize("device", DEVICES)
def test_resume_with_streamed_int8_weights_is_bitwise_exact(tmp_path, base, device):
    settings = (INT8, f"run.device={device}")
    expected = train(tmp_path / "whole", base, *settings, "run.steps=2")
    train(tmp_path, base, *settings)
    with mock.patch.object(MemoryModel, "frozen_room", return_value=0):
        assert torch.equal(train(tmp_path, base, *settings, "run.steps=2"), expected)


@pytest.mark.long
def test_a_run_requantizes_its_weights_and_resumes_identically(tmp_path, base):
    settings = (INT8, "optimizer.kind=sgd", "run.steps=5")
    less_often = train(tmp_path / "less_often", base, *settings)
    with mock.patch.dict(REQUANTIZE_STEPS, {FORWARD: 2, BACKWARD: 2}):
        expected = train(tmp_path / "whole", base, *settings)
        train(tmp_path, base, *settings, "run.steps=3")
        assert torch.equal(train(tmp_path, base, *settings), expected)
    assert 0 < relative_error(expected, less_often) < 0.01


def test_evaluation_state_dict_and_copies_use_the_original_weights(tmp_path, base):
    original = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    with open_kit(tmp_path, base, INT8) as kit:
        torch.testing.assert_close(logits(kit.model), logits(original))
        state = {name.replace(".base_layer", ""): each for name, each in kit.model.state_dict().items()}
        assert all(torch.equal(state[name], each) for name, each in original.state_dict().items())
        layer, x = kit.model.model.layers[0].mlp.up_proj.base_layer.train(), torch.randn(3, 64)
        assert frozen_matmul(layer).passes == {FORWARD, BACKWARD}
        for each in (copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
            torch.testing.assert_close(each(x), original.model.layers[0].mlp.up_proj(x))
        before = layer(x)
        layer.weight.data.copy_(-layer.weight)  # as when rank 0 has other weights
        torch.testing.assert_close(layer(x), -before)


def patch_int8_speedup(speedup, name="a CPU"):
    """Return a patch that fakes the CPU's name and int8 speedup, and removes the size thresholds of "auto"."""
    floors = {"MIN_WEIGHTS": 0, "MIN_SAMPLES": 0}
    winner = Winner(int8_base.CHOICE, "int8" if speedup > 1 else "exact")
    return mock.patch.multiple(int8_base, _choose_matmuls=lambda *_, **__: winner, cpu_name=lambda: name, **floors)


def train(folder, base, *settings):
    """Fine-tune with the `AUTO` setting, and return the logits of the reloaded model."""
    Trainer("finetune", run_settings(folder, base, "batch.global=2", AUTO, *settings)).fit()
    return logits(load_trained(folder / "run", deferred=True).model)


def test_a_new_run_uses_int8_by_default_where_it_is_faster(tmp_path, base):
    with patch_int8_speedup(2), open_kit(tmp_path, base, AUTO) as kit:
        assert any(map(frozen_matmul, kit.model.modules()))


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("instructions", "speedup", "uses_int8"),
    [
        ("amx_bf16", 1.4, True),
        ("amx_bf16", 1.05, False),
        ("avx512f", 1.0, True),
        ("avx2", 1.0, True),
        ("avx2", 0.7, False),
    ],
)
def test_block_trial_overrules_the_default_only_clearly_and_is_remembered(
    tmp_path, base, monkeypatch, instructions, speedup, uses_int8
):
    def seconds(block, install, option):
        install(option)
        with mock.patch.object(Int8Matmul, "in_int8", autospec=True, side_effect=Int8Matmul.in_int8) as multiply:
            block.step()
        return 1 / speedup if multiply.called else 1.0

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with mock.patch.multiple(int8_base, MIN_WEIGHTS=0, MIN_SAMPLES=0, matmul_instructions=lambda: [instructions]):
        for name, timing in (("first", seconds), ("cached", None)):
            with mock.patch.object(block_trial, "_time", timing), open_kit(tmp_path / name, base, AUTO) as kit:
                assert any(map(frozen_matmul, kit.model.modules())) == uses_int8
                assert "a block ran at" in str(kit.session.notes)


@pytest.mark.long
def test_block_trial_counts_requantization_against_a_small_batch(tmp_path, base, monkeypatch):
    def uses_int8(batch):
        with open_kit(tmp_path / str(batch), base, AUTO, f"batch.global={batch}") as kit:
            return any(map(frozen_matmul, kit.model.modules()))

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(block_trial, "_time", lambda *_: 1.0)
    monkeypatch.setattr(int8_base, "_time_requantization", lambda _: 0.2)
    with mock.patch.multiple(int8_base, MIN_WEIGHTS=0, MIN_SAMPLES=0, matmul_instructions=lambda: ["avx2"]):
        assert [uses_int8(batch) for batch in (2, 32)] == [False, True]


def test_auto_skips_int8_and_its_timing_for_a_small_model(tmp_path, base):
    with mock.patch.object(int8_base, "choose_by_block", None), open_kit(tmp_path, base, AUTO, "run.steps=999") as kit:
        assert not any(map(frozen_matmul, kit.model.modules()))


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("settings", "notice"),
    [
        (["precision.compute=fp32"], ""),
        (["precision.frozen=exact"], ""),
        (["precision.auto_int8=false"], ""),
        (["memory.budget=64GiB"], "could exceed memory.budget"),
        ([INT8, "lora.rank=0"], "no frozen pretrained linear layers"),
    ],
)
def test_incompatible_settings_disable_int8_with_a_notice(tmp_path, base, settings, notice):
    with patch_int8_speedup(2), open_kit(tmp_path, base, AUTO, *settings) as kit:
        assert not any(map(frozen_matmul, kit.model.modules())) and notice in str(kit.session.notes)


@pytest.mark.long
def test_int8_is_disabled_if_no_pass_is_accurate_enough(tmp_path, base, capsys):
    with mock.patch("trainingkit.precision.int8_calibration.MAX_RELATIVE_ERROR", -1):
        assert torch.equal(train(tmp_path, base, INT8), train(tmp_path / "exact", base))
    assert "its error is too large" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize(("first", "later"), [(2, 1), (1, 2)])
def test_resume_on_another_cpu_keeps_the_int8_decision(tmp_path, base, capsys, first, later):
    with patch_int8_speedup(first):
        expected = train(tmp_path / "whole", base, "run.steps=2")
        train(tmp_path, base)
    assert (USED in capsys.readouterr().out) == (first == 2)
    with patch_int8_speedup(later):
        assert torch.equal(train(tmp_path, base, "run.steps=2"), expected)


def train_on_mixed_cpus(context, settings):
    """Train with a simulated int8 speedup of 2 on rank 0 and none on rank 1."""
    with patch_int8_speedup(2 - context.rank, f"CPU {context.rank}"):
        Trainer("finetune", settings).fit()


@pytest.mark.long
def test_hosts_with_and_without_int8_train_and_resume_together(tmp_path, base, pool):
    shared = ("optimizer.kind=sgd", "sync.codec=none", "balance=off", "batch.global=2", AUTO)
    for name, steps in (("whole", 2), ("resumed", 1), ("resumed", 2)):
        pool.run(train_on_mixed_cpus, 2, run_settings(tmp_path / name, base, *shared, f"run.steps={steps}"))
    rows = json.loads((tmp_path / "resumed/run/choices.json").read_text()).values()
    chosen = {row["about"].get("device"): "1" in row["winner"]["taken"] for row in rows}
    assert chosen["CPU 0"] and not chosen["CPU 1"]
    whole, resumed = (
        logits(load_trained(tmp_path / each / "run", deferred=True).model) for each in ("whole", "resumed")
    )
    initial = logits(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32))
    assert torch.equal(whole, resumed)
    assert 1e-3 < relative_error(whole - initial, train(tmp_path, base, *shared, "run.steps=2") - initial) < 0.1
