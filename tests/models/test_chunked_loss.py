"""The chunked loss equals the model's own loss, without allocating the full logits."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
import transformers
from peft import LoraConfig, inject_adapter_in_model
from torch import nn

from support.tensor_meter import TensorMeter, allocator_peak
from trainingkit.core.datainfo import DataInfo
from trainingkit.device import keep_host_values
from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss import LazyLogits, chunk_loss, chunked_heads, one_pass, sliced
from trainingkit.models.chunked_loss.softmax import softmax_gradient
from trainingkit.models.lora import LoraSection, add_adapters
from trainingkit.models.token_rows import add_token_rows, avoid_merged_weights
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.updates import cast_weights
from trainingkit.trainer.evaluate import evaluate
from trainingkit.trainer.loss import loss_weight

CPU, VOCABULARY = torch.device("cpu"), 601
SIZES = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
FAMILIES: dict[str, dict[str, Any]] = {
    "LlamaForCausalLM": {"tie_word_embeddings": True},
    "Gemma2ForCausalLM": {"final_logit_softcapping": 1.5, "head_dim": 8},
    "CohereForCausalLM": {"logit_scale": 0.3, "eos_token_id": 1},
    "GraniteForCausalLM": {"logits_scaling": 3.0},
    "MixtralForCausalLM": {"output_router_logits": True, "router_aux_loss_coef": 0.5, "num_local_experts": 4},
    "BertForMaskedLM": {},
}


@pytest.fixture(autouse=True)
def narrow_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    """Minimize the chunk size, so that even a tiny model's loss takes several chunks."""
    for module in (one_pass, sliced):
        monkeypatch.setattr(module, "CPU_CHUNK", 1)
        monkeypatch.setattr(module, "GPU_CHUNK", 1)


def build_model(family: str = "LlamaForCausalLM", vocabulary: int = VOCABULARY) -> Any:
    kind = getattr(transformers, family)
    sizes = {**SIZES, "vocab_size": vocabulary, "num_key_value_heads": 2, "initializer_range": 0.3}
    return kind(kind.config_class(**sizes, **FAMILIES[family])).eval()


def chunked_copy(model: nn.Module, mode: str = "on") -> Any:
    other = copy.deepcopy(model)
    assert chunk_loss(other, mode) is None
    return other


def make_batch(rows: int = 3, length: int = 12) -> dict[str, torch.Tensor]:
    ids, labels = torch.randint(VOCABULARY, (2, rows, length))
    labels[0, 1:8] = torch.tensor([0, 255, 256, VOCABULARY - 1, -100, -100, -100])
    return {"input_ids": ids, "labels": labels}


def compare(model: nn.Module, *, compute: str = "fp32", weights: str | None = None, tolerance: float = 1e-5) -> Any:
    """Check that chunking keeps the loss, its denominator and the gradients. Return the chunked model's logits."""
    device = next(model.parameters()).device
    inputs, results, logits = {name: value.to(device) for name, value in make_batch().items()}, [], None
    for each in (model, chunked_copy(model)):
        precision = ComputePrecision(compute, device, each, weights=weights)
        with precision.weights():
            with precision.forward():
                output = each(**inputs)
            denominator = torch.tensor(loss_weight(output["loss"], inputs))
            (output["loss"] * 1024).backward()
        gradient = torch.cat([p.grad.float().flatten() for p in each.parameters() if p.requires_grad])
        results.append((output["loss"].detach(), denominator, gradient))
        logits = output["logits"]
    for expected, found in zip(*results, strict=True):
        assert (found - expected).norm() <= tolerance * expected.norm()
    return logits


@pytest.mark.parametrize("family", FAMILIES)
def test_loss_and_gradients_match_transformers(family: str) -> None:
    assert compare(build_model(family)).call.full is None


@pytest.mark.parametrize(("compute", "weights"), [("bf16", None), ("fp16", None), ("fp32", "bf16"), ("bf16", "bf16")])
def test_mixed_precision_differs_by_rounding_only(compute: str, weights: str | None) -> None:
    model = build_model()
    cast_weights(model, weights)
    tolerance = 4 * torch.finfo(torch.float16 if compute == "fp16" else torch.bfloat16).eps
    assert compare(model, compute=compute, weights=weights, tolerance=tolerance).call.full is None


@pytest.mark.gpu
def test_chunked_loss_matches_the_full_loss_on_gpu() -> None:
    assert compare(build_model().cuda()).call.full is None


def with_trained_rows(model: Any) -> Any:
    """Train unsorted rows at the edges of the vocabulary's slices, including the padding row, and change them."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    layers = [embedding] if head.weight is embedding.weight else [embedding, head]
    rows = {name: [256, 0, VOCABULARY - 1, 255] for name, each in model.named_modules() if each in layers}
    inject_adapter_in_model(LoraConfig(r=2, target_modules=".*(q_proj|query)", trainable_token_indices=rows), model)
    for parameter in filter(lambda each: each.requires_grad, model.parameters()):
        nn.init.normal_(parameter, std=0.3)
    return model


@pytest.mark.parametrize("loss", ["full", "chunked", "fused", "materialized"])
@pytest.mark.parametrize("family", ["LlamaForCausalLM", "Gemma2ForCausalLM", "GraniteForCausalLM", "BertForMaskedLM"])
def test_trained_token_rows_give_the_loss_and_gradients_of_peft(family: str, loss: str) -> None:
    reference, batch = with_trained_rows(build_model(family)), make_batch()
    batch["input_ids"][1, :5] = torch.tensor([0, 255, 256, VOCABULARY - 1, 256])
    avoid_merged_weights(model := copy.deepcopy(reference))
    assert chunk_loss(model, "off" if loss == "full" else "on", fused=loss == "fused") is None
    results = []
    for each in (reference, model):
        output = each(**batch)
        value = output.logits.square().mean() if loss == "materialized" else output.loss
        results.append((value, torch.autograd.grad(value, [p for p in each.parameters() if p.requires_grad])))
    torch.testing.assert_close(results[1], results[0], atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("compute", ["fp32", "bf16", "fp16"])
def test_a_trained_token_row_does_not_copy_the_head(compute: str) -> None:
    peaks, ids = [], torch.arange(4)[None]
    for added in ([], [2]):
        sizes = SIZES | {"vocab_size": 8192, "hidden_size": 128}
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
        add_token_rows(model, DataInfo("", "language", "", "", 1, 1, listed_token_ids=tuple(added)), has_weights=False)
        add_adapters(model, LoraSection(rank=2))
        assert any("trainable_tokens" in name for name, _ in model.named_parameters()) == bool(added)
        chunk_loss(model, "on", fused=True)

        def step(model: Any = model) -> None:
            with ComputePrecision(compute, CPU).forward():
                loss = model(input_ids=ids, labels=ids).loss
            loss.backward()

        peaks.append(allocator_peak(step))
    assert peaks[1] - peaks[0] < 0.1 * 8192 * 128 * 2


def test_chunked_loss_supports_lora_except_on_the_lm_head() -> None:
    model, adapted_head = build_model(), build_model("GraniteForCausalLM")
    add_adapters(model, LoraSection(rank=2))
    add_adapters(adapted_head, LoraSection(rank=2, targets=["lm_head"]))
    assert compare(model).call.full is None
    assert "has an adapter" in str(chunk_loss(adapted_head, "on"))
    assert "get_output_embeddings" in str(chunk_loss(nn.Linear(2, 2), "on"))


def z_loss(logits: Any, labels: torch.Tensor, **_: Any) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.view(-1, VOCABULARY), labels.view(-1)) + logits.logsumexp(-1).mean()


def label_smoothed_loss(logits: Any, labels: torch.Tensor, **_: Any) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.view(-1, VOCABULARY), labels.view(-1), label_smoothing=0.2)


def masked_logits_loss(logits: Any, labels: torch.Tensor, **_: Any) -> torch.Tensor:
    logits = logits * 2
    logits[..., :100] = -3.0
    return nn.functional.cross_entropy(logits.view(-1, VOCABULARY), labels.view(-1))


@pytest.mark.parametrize(
    ("loss", "name"), [(z_loss, "logsumexp"), (label_smoothed_loss, "cross_entropy"), (masked_logits_loss, "setitem")]
)
def test_custom_loss_falls_back_to_full_logits_with_one_notice(loss: Any, name: str) -> None:
    model = build_model()
    model.loss_function = loss
    compare(model)
    model = chunked_copy(model)
    model(**make_batch())
    (head,) = chunked_heads(model)
    assert f"`{name}`" in str(head.take_notice())
    assert isinstance(model(**make_batch()).logits, torch.Tensor) and head.take_notice() is None


def test_callers_can_still_read_the_logits() -> None:
    model, inputs = build_model("Gemma2ForCausalLM"), make_batch()
    expected, model = model(**inputs).logits, chunked_copy(model)
    torch.testing.assert_close(model(**inputs).logits[:, -1], expected[:, -1])
    torch.testing.assert_close(model(inputs["input_ids"]).logits, expected)


def test_invalid_labels_fail_and_ignored_labels_give_no_gradient() -> None:
    model, ids = chunked_copy(build_model()), make_batch()["input_ids"]
    with pytest.raises(IndexError, match=f"{VOCABULARY} is out of bounds"):
        model(ids, labels=torch.full_like(ids, VOCABULARY))
    model(ids, labels=torch.full_like(ids, -100)).loss.backward()
    assert not model.lm_head.weight.grad.any()


@pytest.mark.parametrize("family", ["LlamaForCausalLM", "BertForMaskedLM"])
def test_evaluation_weighs_batches_as_with_full_logits(family: str) -> None:
    model, batches = build_model(family), [make_batch(1, 8), make_batch(3, 12)]
    expected, found = (
        evaluate(each, batches, info=None, group=None, compute=ComputePrecision("fp32", CPU), device=CPU)[0]
        for each in (model, chunked_copy(model))
    )
    assert found == pytest.approx(expected, rel=1e-5)


def test_auto_chunks_only_large_logits_of_large_vocabularies() -> None:
    assert not chunked_heads(chunked_copy(build_model(), "auto"))
    model = chunked_copy(build_model(vocabulary=1 << 14), "auto")
    assert isinstance(model(**make_batch()).logits, torch.Tensor)
    with TensorMeter() as meter:
        output = model(**make_batch(32, 32))
        output.loss.backward()
    assert isinstance(output.logits, LazyLogits)
    assert meter.peak_bytes() < 4 * output.logits.shape.numel() / 4


def compare_fused(family: str, compute: str, device: str) -> None:
    """Check the fused loss on a batch whose first target is one of a few ignored ones."""
    model = build_model(family, vocabulary=608).to(device)
    fused = copy.deepcopy(model)
    chunk_loss(fused, "on", fused=True)
    batch = make_batch(length=30)
    batch["labels"][0, :2] = -100
    inputs = {name: value.to(device) for name, value in batch.items()}
    keep_host_values(inputs["labels"], batch["labels"])
    results = []
    for each in (model, fused):
        with torch.autocast(device, torch.bfloat16, enabled=compute == "bf16"):
            output = each(**inputs)
        output["loss"].backward()
        results.append((output["loss"].detach(), torch.cat([p.grad.flatten() for p in each.parameters()])))
    for expected, found in zip(*results, strict=True):
        assert (found - expected).norm() <= (0.02 if compute == "bf16" else 1e-5) * expected.norm()
    assert output["logits"].call.selects_rows == (device == "cpu")


@pytest.mark.parametrize("family", ["LlamaForCausalLM", "Gemma2ForCausalLM"])
def test_fused_loss_in_bf16_matches_transformers_with_numba(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "MIN_WIDTH", 0)
    compare_fused(family, "bf16", "cpu")


@pytest.mark.gpu
@pytest.mark.parametrize("compute", ["fp32", "bf16"])
@pytest.mark.parametrize("family", ["LlamaForCausalLM", "Gemma2ForCausalLM", "BertForMaskedLM"])
def test_a_gpu_masks_a_few_ignored_targets_instead_of_dropping_them(family: str, compute: str) -> None:
    compare_fused(family, compute, "cuda")


def test_the_cpu_softmax_does_not_copy_bf16_logits() -> None:
    logits = torch.randn(64, 4096).bfloat16()
    target = torch.randint(4096, (64, 1))
    expected = logits.float().softmax(1) - nn.functional.one_hot(target.squeeze(1), 4096)
    peak = allocator_peak(lambda: softmax_gradient(logits, target, None, uses_numba=True, compiler=None))
    assert peak < logits.nbytes / 10
    torch.testing.assert_close(logits.float(), expected, atol=1e-6, rtol=1e-2)
