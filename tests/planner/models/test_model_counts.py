"""Parameters and flops by formula against transformers' own counts (on the meta device) and the papers' formulas."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from trainingkit.core.errors import ModelError
from trainingkit.core.units import listen_for_readings
from trainingkit.planner.models import ConvNet, Transformer, find_model, preset_names
from trainingkit.planner.models.huggingface import MODEL_TYPES, from_config

SIZES = {"num_hidden_layers": 5, "hidden_size": 96, "intermediate_size": 200, "num_attention_heads": 6}
PLAIN = {**SIZES, "vocab_size": 517, "max_position_embeddings": 130, "pad_token_id": 0}
GROUPED = {**PLAIN, "num_key_value_heads": 2}
WIDE = {**GROUPED, "head_dim": 24}
ROUTED = {"moe_intermediate_size": 56, "num_experts_per_tok": 2}
QWEN = {**WIDE, **ROUTED, "num_experts": 6}
LLAMA4 = {**WIDE, "num_local_experts": 4, "intermediate_size_mlp": 152}
GLM = {**WIDE, **ROUTED, "n_routed_experts": 6}
LATENT = {"kv_lora_rank": 20, "q_lora_rank": 28, "qk_rope_head_dim": 8, "qk_nope_head_dim": 12, "v_head_dim": 18}
DEEPSEEK = {**PLAIN, **ROUTED, **LATENT, "n_routed_experts": 6, "n_shared_experts": 2}
GPT2 = {"n_layer": 3, "n_embd": 60, "n_head": 4, "vocab_size": 517, "n_positions": 130}
OPT = {**PLAIN, "ffn_dim": 200}
VIT = {**SIZES, "image_size": 40, "patch_size": 8}
CASES: dict[str, tuple[dict[str, Any], ...]] = {  # settings that change what is counted; without any, the type's own
    "llama": (GROUPED, {**WIDE, "attention_bias": True, "mlp_bias": True, "tie_word_embeddings": True}),
    "granite": ({**GROUPED, "attention_bias": True},),
    "mistral": (GROUPED,),
    "ministral": (WIDE,),
    "phi3": (GROUPED,),
    "qwen2": (GROUPED,),
    "qwen3": (WIDE, {**WIDE, "attention_bias": True}),
    "gemma": (WIDE,),
    "gemma2": (WIDE,),
    "gemma3_text": (WIDE,),
    "olmo2": (GROUPED,),
    "olmo3": ({**GROUPED, "attention_bias": True},),
    "mixtral": ({**GROUPED, "num_local_experts": 4},),
    "olmoe": ({**GROUPED, "num_experts": 4, "num_experts_per_tok": 2},),
    "gpt_oss": ({**WIDE, "num_local_experts": 4, "num_experts_per_tok": 2},),
    "qwen2_moe": (
        {**QWEN, "shared_expert_intermediate_size": 72, "mlp_only_layers": [1, 4], "qkv_bias": False},
        {**QWEN, "shared_expert_intermediate_size": 72, "decoder_sparse_step": 9},
    ),
    "qwen3_moe": (QWEN, {**QWEN, "decoder_sparse_step": 2}, {**QWEN, "decoder_sparse_step": 3, "mlp_only_layers": [2]}),
    "llama4_text": (LLAMA4, {**LLAMA4, "interleave_moe_layer_step": 2}, {**LLAMA4, "moe_layers": [0, 3]}),
    "glm4_moe": (GLM, {**GLM, "first_k_dense_replace": 2, "use_qk_norm": True, "attention_bias": True}),
    "deepseek_v2": (DEEPSEEK, {**DEEPSEEK, "first_k_dense_replace": 1, "q_lora_rank": None, "mlp_bias": True}),
    "deepseek_v3": (DEEPSEEK, {**DEEPSEEK, "first_k_dense_replace": 1, "attention_bias": True}),
    "gpt2": (GPT2, {**GPT2, "n_inner": 100, "tie_word_embeddings": False}),
    "gpt_neox": (PLAIN, {**PLAIN, "attention_bias": False, "tie_word_embeddings": True}),
    "opt": (OPT, {**OPT, "word_embed_proj_dim": 40, "do_layer_norm_before": False}, {**OPT, "enable_bias": False}),
    "bloom": ({"n_layer": 3, "hidden_size": 64, "n_head": 4, "vocab_size": 517},),
    "starcoder2": (GROUPED, {**GROUPED, "use_bias": False}),
    "bert": (PLAIN,),
    "roberta": (PLAIN,),
    "xlm-roberta": (PLAIN,),
    "camembert": ({**PLAIN, "tie_word_embeddings": False},),
    "distilbert": ({"n_layers": 3, "dim": 60, "hidden_dim": 100, "n_heads": 4, "vocab_size": 517},),
    "vit": (VIT, {**VIT, "num_labels": 7, "num_channels": 1, "qkv_bias": False}),
    "resnet": ({"num_labels": 7},),
}
AUTO = (
    transformers.AutoModelForMaskedLM,
    transformers.AutoModelForCausalLM,
    transformers.AutoModelForImageClassification,
)


def count_parameters(model: torch.nn.Module) -> int:
    return sum(p.numel() for p in model.parameters())


@pytest.mark.parametrize("kind", MODEL_TYPES.names())
def test_parameter_counts_match_transformers(kind: str, tmp_path: Path) -> None:
    """Covers every registered model type, read from its config file and from the built model."""
    for number, sizes in enumerate(CASES.get(kind, ({},))):
        config = transformers.AutoConfig.for_model(kind, **sizes)
        auto = next(one for one in AUTO if type(config) in one._model_mapping)
        with torch.device("meta"):
            model = auto.from_config(config)
        config.save_pretrained(tmp_path / str(number))
        assert find_model(tmp_path / str(number)).params() == find_model(model).params() == count_parameters(model)


@pytest.mark.parametrize(
    "name",
    [
        *("LlamaModel", "LlamaForSequenceClassification", "GPT2ForTokenClassification", "Qwen3MoeForQuestionAnswering"),
        *("BertModel", "BertForSequenceClassification", "BertForPreTraining", "RobertaForTokenClassification"),
        *("DistilBertForMultipleChoice", "ViTModel", "ResNetModel"),
    ],
)
def test_head_is_chosen_from_the_architectures_field(name: str, tmp_path: Path) -> None:
    kind = getattr(transformers, name)
    config = kind.config_class(**CASES[kind.config_class.model_type][0])
    with torch.device("meta"):
        model = kind(config)
    config.architectures = [name]
    config.save_pretrained(tmp_path)
    assert find_model(tmp_path).params() == count_parameters(model)


PUBLISHED_B = {
    "gpt2": 0.124,
    "gpt3-175b": 174.6,
    "mt-nlg-530b": 529.6,
    "gpt-1t": 1008.0,
    "llama3-8b": 8.03,
    "llama3-70b": 70.6,
    "llama3-405b": 405.9,
    "mixtral-8x7b": 46.7,
    "bert-large": 0.335,
    "vit-large": 0.304,
    "resnet-50": 0.02556,
    "resnet-152": 0.0602,
}


def test_presets_have_their_published_sizes() -> None:
    for name, billions in PUBLISHED_B.items():
        assert find_model(name).params() / 1e9 == pytest.approx(billions, rel=0.005), name
    assert set(PUBLISHED_B) <= set(preset_names())


PUBLISHED = {
    "openai-community/gpt2-medium": 354_823_168,
    "meta-llama/Llama-3.1-8B": 8_030_261_248,
    "https://huggingface.co/meta-llama/Llama-3.2-1B-Instruct": 1_235_814_400,
    "mistralai/Mistral-7B-v0.1": 7_241_732_096,
    "Qwen/Qwen2.5-7B": 7_615_616_512,
    "Qwen/Qwen3-30B-A3B": 30_532_122_624,
    "google/gemma-2-9b-it": 9_241_705_984,
    "microsoft/phi-4": 14_659_507_200,
    "EleutherAI/pythia-1.4b-deduped": 1_414_647_808,
    "google-bert/bert-large-uncased": 335_174_458,
    "GPT2-XL": 1_557_611_200,
    "resnet50": 25_557_032,
}


@pytest.mark.parametrize("name", PUBLISHED)
def test_hub_name_resolves_to_the_published_parameter_count(name: str) -> None:
    said: list[str] = []
    with listen_for_readings(said.append):
        model = find_model(name)
    assert model.params() == PUBLISHED[name]
    assert said == [f"{name}: {model.name}"]


@pytest.mark.parametrize(
    "name", ["gpt2-tiny", "llama3-7b", "bert-base-multilingual-cased", "facebook/opt-125m", "albert-base", "resnet18"]
)
def test_name_suggestions_exclude_models_of_another_size_or_type(name: str) -> None:
    with pytest.raises(ModelError, match="hf download") as caught:
        find_model(name)
    assert "Did you mean" not in str(caught.value)


def test_flops_match_the_megatron_formula() -> None:
    """Narayanan et al. 2021: 96 B s l h^2 (1 + s / 6h + V / 16lh) with recompute, of which forward is a quarter."""
    model = find_model("gpt3-175b")
    assert isinstance(model, Transformer)
    s, layers, h, vocab, batch = 2048, 96, 12288, 51200, 3
    whole = 96 * batch * s * layers * h**2 * (1 + s / (6 * h) + vocab / (16 * layers * h))
    assert model.forward_flops(batch * s, s) == pytest.approx(whole / 4, rel=1e-3)


def test_resnet_flops_match_the_published_count() -> None:
    """4.1 billion multiply-adds (He et al. with v1.5 strides), two flops each."""
    model = find_model("resnet-50")
    assert isinstance(model, ConvNet)
    assert model.forward_flops(1) == pytest.approx(2 * 4.09e9, rel=0.01)


def test_moe_active_parameters_match_the_published_count() -> None:
    model = find_model("mixtral-8x7b")
    assert isinstance(model, Transformer)
    assert model.params(active=True) / 1e9 == pytest.approx(12.9, rel=0.01)


def test_model_is_read_from_a_config_file_or_folder(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", **GROUPED}))
    assert find_model(str(tmp_path)).params() == find_model(str(tmp_path / "config.json")).params()


def test_unknown_model_name_gets_a_suggestion() -> None:
    with pytest.raises(ModelError) as caught:
        find_model("lama3-70b")
    assert "Did you mean 'llama3-70b'?" in str(caught.value)


def test_config_errors_name_an_unknown_model_type_or_missing_size(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"model\.model_type"):
        from_config("x", {"model_type": "lstm"})
    with pytest.raises(ModelError, match=r"model\.num_hidden_layers"):
        from_config("x", {"model_type": "llama", "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1})
    broken = tmp_path / "config.json"
    broken.write_text("[1, 2]")
    with pytest.raises(ModelError, match="not a model's configuration"):
        find_model(str(broken))
