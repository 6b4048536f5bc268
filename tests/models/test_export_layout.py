"""An untrained model is saved as the tensors of its checkpoint, however transformers renames, fuses or skips them."""

import json

import pytest
import torch
import transformers
from safetensors.torch import save_file

from support.exports import tensors_in
from support.families import FAMILIES, VISION_FAMILIES, auto_class, tiny_checkpoint
from support.pretrained import tiny_encoder
from trainingkit.models import export_shards
from trainingkit.models.export_shards import match_checkpoint, save_weights

QUICK = ("mixtral", "gemma3", "qwen3_5")


def edit_checkpoint(folder, change):
    tensors = {name: tensor.clone() for name, tensor in tensors_in(folder).items()}
    save_file(change(tensors), folder / "model.safetensors", metadata={"format": "pt"})


def export_tensors(model, base, out):
    """Save the model's weights in the layout of the `base` checkpoint, and return the saved tensors."""
    out.mkdir()
    layout = match_checkpoint(model, base, json.loads((base / "config.json").read_text()))
    save_weights(model, out, layout, len)
    return tensors_in(out)


def assert_round_trip(loader, base, tmp_path):
    """Check that exporting reproduces `base`, for a loaded model (LoRA) and one built from its config (full run)."""
    loaded = loader.from_pretrained(base)
    built = loader.from_config(transformers.AutoConfig.from_pretrained(base))
    built.load_state_dict(loaded.state_dict())
    for name, model in (("loaded", loaded), ("built", built)):
        torch.testing.assert_close(export_tensors(model, base, tmp_path / name), tensors_in(base), rtol=0, atol=0)


@pytest.mark.parametrize(
    "family",
    [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES + VISION_FAMILIES],
)
@pytest.mark.filterwarnings("ignore:Casting complex values")  # Llama 4 has a complex buffer, which is not saved.
def test_export_preserves_checkpoint_tensors_for_every_model_family(tmp_path, monkeypatch, family):
    monkeypatch.setattr(export_shards, "SHARD_BYTES", 20_000)
    base = tiny_checkpoint(tmp_path / "base", family)
    edit_checkpoint(
        base, lambda tensors: tensors | {"mtp.fc.weight": torch.rand(3, 4).half(), "mtp.ids": torch.arange(3)}
    )
    assert_round_trip(auto_class(family), base, tmp_path)


def test_export_of_a_text_only_model_class_keeps_the_vision_tower(tmp_path):
    assert_round_trip(transformers.AutoModelForCausalLM, tiny_checkpoint(tmp_path / "base", "qwen3_5"), tmp_path)


def test_export_preserves_tensor_names_without_the_base_model_prefix(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "gpt2")
    edit_checkpoint(
        base, lambda tensors: {name.removeprefix("transformer."): tensor for name, tensor in tensors.items()}
    )
    assert_round_trip(transformers.AutoModelForCausalLM, base, tmp_path)


def test_tied_weights_that_are_stored_twice_are_kept(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "qwen3", tie_word_embeddings=True)
    edit_checkpoint(base, lambda tensors: tensors | {"lm_head.weight": tensors["model.embed_tokens.weight"].clone()})
    assert_round_trip(transformers.AutoModelForCausalLM, base, tmp_path)


def test_export_preserves_legacy_tensor_names_and_replaces_the_task_head(tmp_path):
    base = tiny_encoder(tmp_path / "base")
    edit_checkpoint(
        base, lambda tensors: {name.replace("Norm.weight", "Norm.gamma"): tensor for name, tensor in tensors.items()}
    )
    assert_round_trip(transformers.AutoModelForMaskedLM, base, tmp_path)
    classifier = transformers.AutoModelForSequenceClassification.from_pretrained(base)
    names = set(export_tensors(classifier, base, tmp_path / "classifier"))
    head = {f"{layer}.{kind}" for layer in ("classifier", "bert.pooler.dense") for kind in ("weight", "bias")}
    assert names == head | {name for name in tensors_in(base) if name.startswith("bert.")}
