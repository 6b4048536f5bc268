"""LoRA and freezing train the intended parameters, and adapters reload through peft and transformers."""

import copy

import peft
import pytest
import torch
import transformers

from support.pretrained import tiny_chat_model, tiny_encoder, tiny_image_model, tiny_seq2seq_model
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.models.export import ADAPTER_MODEL_CONFIG, save_adapter
from trainingkit.models.lora import remove_adapters


def tiny_resnet(folder):
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], layer_type="basic", num_labels=5)
    transformers.ResNetForImageClassification(config).save_pretrained(folder)
    return folder


def tiny_gpt2(folder):
    config = transformers.GPT2Config(vocab_size=64, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


def build_model(folder, *overrides, **info):
    recipe = load_recipe("default", [*source_overrides("default", model=str(folder)), *overrides])
    return recipe.build_model(DataInfo("test", "language", "", "", 8, 8, **info))


def trainable_names(model):
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


@pytest.mark.parametrize(
    ("make", "objective", "head"),
    [
        (tiny_chat_model, "sft", "CausalLM"),
        (tiny_gpt2, "causal_lm", "CausalLM"),
        (tiny_encoder, "masked_lm", "MaskedLM"),
        (tiny_seq2seq_model, "seq2seq", "Seq2SeqLM"),
        (tiny_encoder, "text_classification", "SequenceClassification"),
        (tiny_chat_model, "text_classification", "SequenceClassification"),
        (tiny_image_model, "image_classification", "ImageClassification"),
        (tiny_resnet, "image_classification", "ImageClassification"),
    ],
)
def test_the_adapter_and_the_merged_model_reproduce_the_trained_logits(tmp_path, make, objective, head):
    torch.manual_seed(0)
    base, auto = make(tmp_path / "base"), getattr(transformers, f"AutoModelFor{head}")
    classifies = "classification" in objective
    labels = {"classes": 3, "label_names": ("a", "b", "c"), "pad_token_id": 0} if classifies else {}
    model = build_model(base, "lora.rank=2", objective=objective, model_class=auto.__name__, **labels)
    assert any("lora_" not in name for name in trainable_names(model)) == classifies
    ids = torch.randint(4, 60, (3, 6))
    batch = {"pixel_values": torch.randn(3, 3, 16, 16)} if "image" in objective else {"input_ids": ids}
    batch["labels"] = torch.arange(3) if classifies else ids
    initial = model.eval()(**batch).logits
    model.train()(**batch).loss.backward()
    assert all(model.get_parameter(name).grad is not None for name in trainable_names(model))
    torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0.05).step()
    expected = model.eval()(**batch).logits
    assert not torch.allclose(initial, expected, atol=1e-2)

    merged = copy.deepcopy(model)
    remove_adapters(merged, merge=True)
    merged.save_pretrained(tmp_path / "merged")
    adapter = tmp_path / "adapter"
    save_adapter(model, adapter, base_name=str(base), revision=None)
    config = transformers.AutoConfig.from_pretrained(adapter / ADAPTER_MODEL_CONFIG)
    through_peft = peft.PeftModel.from_pretrained(
        auto.from_pretrained(base, config=config, ignore_mismatched_sizes=True), str(adapter)
    )
    direct = [] if classifies else [auto.from_pretrained(adapter)]
    for loaded in (auto.from_pretrained(tmp_path / "merged"), through_peft, *direct):
        torch.testing.assert_close(loaded.eval()(**batch).logits, expected, atol=1e-4, rtol=1e-4)
        assert not classifies or loaded.config.id2label == {0: "a", 1: "b", 2: "c"}


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    """Return the folder of a tiny Llama with 11 layers and tied embeddings."""
    return tiny_chat_model(tmp_path_factory.mktemp("llama"), num_hidden_layers=11, tie_word_embeddings=True)


def test_rank_alpha_targets_and_freeze_combine(llama):
    model = build_model(
        llama, "lora.rank=3", "lora.alpha=12", "lora.targets=[q_proj,v_proj]", "model.freeze=layers.[0-9]"
    )
    names = {f"model.layers.10.self_attn.{p}_proj.lora_{side}.default.weight" for p in "qv" for side in "AB"}
    assert trainable_names(model) == names
    layer = model.model.layers[10].self_attn.q_proj
    assert (layer.r["default"], layer.scaling["default"]) == (3, 4)


def test_freezing_matches_whole_name_components_and_tied_names(llama):
    model = build_model(llama, 'model.freeze=["layers.1", "lm_head"]')
    frozen = ("model.layers.1.", "model.embed_tokens.")
    assert trainable_names(model) == {name for name, _ in model.named_parameters() if not name.startswith(frozen)}


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("lora.targets=q_proj,v_porj", "Did you mean 'v_proj'"),
        ("lora.targets=lm_head", "not frozen, tied"),
        ("model.freeze=embed_token", "Did you mean 'embed_tokens'"),
        ("model.freeze=*", "nothing to train"),
    ],
)
def test_patterns_that_cannot_take_effect_are_refused(llama, override, message):
    with pytest.raises(ModelError, match=message):
        build_model(llama, override)
