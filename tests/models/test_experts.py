"""Balancing a mixture of experts. The oracles read the routers' outputs of one unpadded sample at a time."""

from __future__ import annotations

import copy
import pickle
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from support.families import VOCAB_SIZE, tiny_config, tiny_model
from trainingkit.core.datainfo import DataInfo
from trainingkit.models.experts import balancing_warning, prepare_experts
from trainingkit.models.experts.balancing_loss import PRETRAINING_WEIGHT
from trainingkit.models.experts.layers import find_expert_layers
from trainingkit.models.experts.load import MAX_BIAS_RATE, PUBLISHED_BIAS_RATE, expert_loads
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.packing import Form, remove_padding
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.trainer.loss import loss_weight
from trainingkit.trainer.tuning.compiled_forward import compile_blocks

LENGTHS = (12, 5, 9, 3)
EXPERTS, TOP_K = 4, 2


def padded_batch() -> dict[str, torch.Tensor]:
    tokens = torch.randint(3, VOCAB_SIZE, (len(LENGTHS), max(LENGTHS)), generator=torch.Generator().manual_seed(0))
    is_real = torch.arange(max(LENGTHS)) < torch.tensor(LENGTHS)[:, None]
    return {"input_ids": tokens, "attention_mask": is_real.long(), "labels": tokens.masked_fill(~is_real, -100)}


def samples() -> list[torch.Tensor]:
    return [row[None, :length] for row, length in zip(padded_batch()["input_ids"], LENGTHS, strict=True)]


def prepared(family: str, *, is_pretraining: bool = True, **settings: Any) -> Any:
    model = tiny_model(family, use_cache=False, **settings).train()
    prepare_experts(model, balances=True, is_pretraining=is_pretraining)
    return model


def count_plainly(model: Any) -> torch.Tensor:
    """Return the tokens of each layer's experts [layers, experts]."""
    routers = [layer.router for layer in find_expert_layers(model)]
    counts = torch.zeros(len(routers), EXPERTS)
    for router, row in zip(routers, counts, strict=True):

        def add(_router: Any, _args: Any, output: Any, row: torch.Tensor = row) -> None:
            row += output[2].flatten().bincount(minlength=EXPERTS)

        router.register_forward_hook(add)
    for sample in samples():
        model(sample)
    return counts


def count_step(model: Any) -> torch.Tensor:
    loads = expert_loads(model)
    for load in loads:
        load.begin()
    model(**padded_batch()).loss.backward()
    return torch.stack([load.end() for load in loads]).float()


@pytest.mark.parametrize(
    "form", ["padded", "checkpointed", "packed", "sorted", "pickled", pytest.param("compiled", marks=pytest.mark.long)]
)
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # Dynamo hides this warning unless it is an error.
def test_each_real_token_is_counted_once(form: str) -> None:
    model = prepared("deepseek_v3", first_k_dense_replace=0)
    if form in ("packed", "sorted"):
        result = remove_padding(model, padded_batch(), sort_only=form == "sorted")
        assert result.form is (Form.SORTED if form == "sorted" else Form.PACKED)
    if form in ("checkpointed", "compiled"):
        checkpoint_blocks(model, model.model.layers, "full")
    compiled = compile_blocks(model.model.layers, backend="aot_eager") if form == "compiled" else []
    if form == "pickled":
        model = pickle.loads(pickle.dumps(model))
    expected = count_plainly(tiny_model("deepseek_v3", first_k_dense_replace=0))
    assert expected.sum() == 2 * TOP_K * sum(LENGTHS)
    for _ in range(2):
        model(**padded_batch())  # A pass outside a step, such as an evaluation, is not counted.
        torch.testing.assert_close(count_step(model), expected)
    assert all(block.code.is_whole and not block.code.failure for block in compiled)


@pytest.mark.parametrize("family", ["deepseek_v3", "glm4_moe"])
@pytest.mark.parametrize(("is_pretraining", "rate"), [(True, MAX_BIAS_RATE), (False, PUBLISHED_BIAS_RATE)])
def test_the_bias_moves_against_the_excess(family: str, is_pretraining: bool, rate: float) -> None:
    model = prepared(family, is_pretraining=is_pretraining)
    assert not getattr(model.config, "output_router_logits", False)
    (load,) = expert_loads(model)
    load.apply(torch.zeros(EXPERTS, dtype=torch.float64))
    load.apply(torch.tensor([0, 5, 10, 25], dtype=torch.float64))
    # An equal share is 10. The excess of the last expert is limited to one share.
    shortfall = torch.tensor([1, 0.5, 0, -1])
    bias = model.model.layers[1].mlp.gate.e_score_correction_bias
    torch.testing.assert_close(bias, rate * (shortfall - shortfall.mean()))
    assert load.take_tokens() == [0, 5, 10, 25] and load.take_tokens() == [0] * EXPERTS


def plain_loss(model: Any, coefficient: float, weight: float) -> torch.Tensor:
    """Return the mean over all targets of the cross-entropy and of their sample's balancing loss."""
    total = torch.zeros(())
    for sample in samples():
        output = model(sample, output_router_logits=True)
        loss = torch.nn.functional.cross_entropy(output.logits[0, :-1], sample[0, 1:]) + coefficient * TOP_K
        for logits in output.router_logits:
            fractions = logits.topk(TOP_K).indices.flatten().bincount(minlength=EXPERTS) / (TOP_K * len(logits))
            loss = loss + weight * (EXPERTS * fractions @ logits.softmax(1).mean(0) - 1)
        total = total + loss * (sample.numel() - 1)
    return total / (sum(LENGTHS) - len(LENGTHS))


@pytest.mark.parametrize(
    ("family", "coefficient", "is_pretraining", "weight"),
    [
        ("qwen3_moe", 0.001, True, PRETRAINING_WEIGHT),
        ("qwen3_moe", 0.001, False, 0.001),
        ("mixtral", 0.5, True, 0.5),
        ("gpt_oss", 0.5, False, 0.5),
    ],
)
@pytest.mark.long_variants
def test_the_loss_balances_each_layer_and_sample(
    family: str, coefficient: float, is_pretraining: bool, weight: float
) -> None:
    plain = tiny_model(family, router_aux_loss_coef=coefficient).train()
    model = prepared(family, is_pretraining=is_pretraining, router_aux_loss_coef=coefficient)
    expected = plain_loss(plain, coefficient, weight)
    expected.backward()
    loss = model(**padded_batch()).loss
    assert loss_weight(loss, {}) == sum(LENGTHS) - len(LENGTHS)
    loss.backward()
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close([p.grad for p in model.parameters()], [p.grad for p in plain.parameters()])
    torch.testing.assert_close(model.eval()(**padded_batch()).loss, plain.eval()(**padded_batch()).loss)


@pytest.mark.long
@pytest.mark.parametrize(
    "family",
    [
        "qwen2_moe",
        "olmoe",
        "granitemoe",
        "deepseek_v2",
        "llama4_text",
        "minimax_m2",
        "hunyuan_v1_moe",
        "ernie4_5_moe",
        "laguna",
        "afmoe",
    ],
)
def test_other_families_are_balanced_by_a_bias_or_a_loss(family: str) -> None:
    plain = tiny_model(family).train()
    model = copy.deepcopy(plain)
    prepare_experts(model, balances=True, is_pretraining=True)
    assert balancing_warning(plain) is None
    has_loss = model(**padded_batch()).loss != plain(**padded_batch()).loss
    assert has_loss != any(load.buffers() for load in expert_loads(model))
    assert (count_step(model).sum(1) % sum(LENGTHS) == 0).all()


def test_the_load_of_llama_4_is_counted() -> None:
    plain = tiny_model("llama4_text")
    expected = torch.zeros(2, EXPERTS)
    for layer, row in zip(find_expert_layers(plain), expected, strict=True):

        def add(_router: Any, _args: Any, output: Any, row: torch.Tensor = row) -> None:
            row += (output[0] > 0).sum(0)  # Only a chosen expert has a score above zero.

        layer.router.register_forward_hook(add)
    for sample in samples():
        plain(sample)
    assert expected.sum() == 2 * TOP_K * sum(LENGTHS)
    torch.testing.assert_close(count_step(prepared("llama4_text")), expected)


def test_a_published_configuration_does_not_select_the_pooled_loss() -> None:
    settings = {"router_aux_loss_coef": 0.5}
    model = prepared("mixtral", is_pretraining=False, output_router_logits=True, **settings)
    expected = plain_loss(tiny_model("mixtral", **settings).train(), 0.5, 0.5)
    torch.testing.assert_close(model(**padded_batch()).loss, expected)


@pytest.mark.parametrize("family", ["laguna", "ernie4_5_moe", "afmoe"])
@pytest.mark.long_variants
def test_the_loss_does_not_work_against_a_published_bias_parameter(family: str) -> None:
    plain = tiny_model(family).train()
    model = prepared(family, is_pretraining=False)
    torch.testing.assert_close(model(**padded_batch()).loss, plain(**padded_batch()).loss)
    assert count_step(model).sum() == len(find_expert_layers(plain)) * TOP_K * sum(LENGTHS) > 0


def test_a_loaded_bias_parameter_does_not_make_a_frozen_router_train() -> None:
    model = tiny_model("laguna").requires_grad_(True)  # `from_pretrained` does this.
    for layer in find_expert_layers(model):
        layer.router.get_parameter("weight").requires_grad_(False)
    prepare_experts(model, balances=True, is_pretraining=True)
    assert find_expert_layers(model) and not expert_loads(model)


def test_a_model_that_routes_only_by_a_table_trains_without_the_loss() -> None:
    plain = tiny_model("deepseek_v4", use_cache=False).train()
    torch.testing.assert_close(prepared("deepseek_v4")(**padded_batch()).loss, plain(**padded_batch()).loss)
    assert balancing_warning(plain)


@pytest.mark.parametrize("init", ["eager", "deferred"])
def test_a_new_routing_table_spreads_the_tokens_over_all_experts(tmp_path, init: str) -> None:
    tiny_config("deepseek_v4").save_pretrained(tmp_path)
    info = DataInfo("text", "language", "", "", 10, 10, vocab_size=VOCAB_SIZE, seq_len=16)
    model = HfSection(path=tmp_path, from_scratch=True, init=init).build(info)
    tables = [table for name, table in model.state_dict().items() if name.endswith("tid2eid")]
    assert tables
    for table in tables:
        assert all(len(set(row)) == TOP_K for row in table.tolist())
        assert table.flatten().bincount(minlength=EXPERTS).min() > table.numel() / EXPERTS / 2


def test_a_classifier_is_not_advised_to_use_the_loss() -> None:
    classifier = AutoModelForSequenceClassification.from_config(tiny_config("qwen3_moe"))
    warning = balancing_warning(classifier)
    assert warning and "router_aux_loss_coef" not in warning


@pytest.mark.parametrize("family", ["qwen3_moe", "deepseek_v3"])
def test_frozen_routers_are_left_alone(family: str) -> None:
    model = tiny_model(family).train()
    expected = model(**padded_batch()).loss
    for layer in find_expert_layers(model):
        layer.router.requires_grad_(False)
    prepare_experts(model, balances=True, is_pretraining=True)
    assert not expert_loads(model) and model(**padded_batch()).loss == expected


def test_experts_train_with_grouped_matmuls() -> None:
    model = prepared("qwen3_moe")
    with torch.profiler.profile() as profile:
        model(**padded_batch()).loss.backward()
    calls = {event.key: event.count for event in profile.key_averages()}
    assert calls["aten::_grouped_mm"] == 2 * 2 * 3  # Two layers have two weights, with three matmuls each.
