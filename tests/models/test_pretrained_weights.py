"""The weights in a transformers folder are loaded, or the user is told why not."""

import json
import logging
from dataclasses import replace
from functools import partial

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import ViTConfig, ViTForImageClassification

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, tiny_encoder, write_chats
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.models.kinds.hf import HfSection
from trainingkit.models.kinds.llama import LlamaSection
from trainingkit.models.new_tensors import NEW_TENSORS, restoring_snapshot

TEXT = DataInfo("text", "language", "", "", 10, 10, vocab_size=32, seq_len=8)


@pytest.fixture
def folder(tmp_path):
    """Return a folder that holds a tiny Llama checkpoint."""
    LlamaSection(layers=1, hidden=8, feed_forward=8, heads=1, kv_heads=1).build(TEXT).save_pretrained(tmp_path)
    return tmp_path


def test_pickled_weights_are_refused_not_ignored(folder):
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    with pytest.raises(ModelError, match="weights are pickled") as caught:
        HfSection(path=folder).build(TEXT)
    assert "model.from_scratch" in str(caught.value.next_step)
    assert HfSection(path=folder, from_scratch=True).build(TEXT) is not None


def remove_tensors(folder, part):
    weights = load_file(folder / "model.safetensors")
    kept = {name: tensor for name, tensor in weights.items() if part not in name}
    assert len(kept) < len(weights)
    save_file(kept, folder / "model.safetensors", metadata={"format": "pt"})


@pytest.mark.parametrize("name", ["model.norm.weight", "model.layers.0.mlp.up_proj.weight", "lm_head.weight"])
def test_missing_tensors_are_refused_unless_a_snapshot_replaces_them(tmp_path, name):
    section = HfSection(path=tiny_chat_model(tmp_path, tie_word_embeddings=False))
    remove_tensors(tmp_path, name)
    for build in (section.build, partial(section.build_deferred, weights=True)):
        with pytest.raises(ModelError) as caught:
            build(TEXT)
        assert name in str(caught.value.found)
    with restoring_snapshot():
        assert getattr(section.build(TEXT), NEW_TENSORS) == [name]


def test_only_a_new_head_and_its_pooler_are_initialized_randomly(tmp_path):
    section = HfSection(path=tiny_encoder(tmp_path))
    info = replace(TEXT, classes=3, model_class="AutoModelForSequenceClassification")
    modules = {name.rpartition(".")[0] for name in getattr(section.build(info), NEW_TENSORS)}
    assert modules == {"classifier", "bert.pooler.dense"}
    remove_tensors(tmp_path, "position_embeddings")
    with pytest.raises(ModelError, match="position_embeddings"):
        section.build(info)


def rename(name):
    """Return a function that renames a checkpoint's weights file to `name`."""
    return lambda folder: (folder / "model.safetensors").rename(folder / name)


def omit_second_shard(folder):
    (folder / "model.safetensors").rename(folder / "model-00001-of-00002.safetensors")
    names = {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": names}))


def write_lfs_pointer(folder):
    text = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 548105171\n"
    (folder / "model.safetensors").write_text(text)


def truncate_weights(folder):
    path = folder / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-100])


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (rename("model-00001-of-00002.safetensors"), "model-00001-of-00002.safetensors, without"),
        (rename("gpt2.safetensors"), "gpt2.safetensors, without"),
        (rename("model.safetensors.incomplete"), "incomplete, without"),
        (rename("tf_model.h5"), "tf_model.h5, without"),
        (rename("adapter_model.safetensors"), "merge_and_unload"),
        (lambda folder: (folder / "model.safetensors").unlink(), "has no weights"),
        (omit_second_shard, "model-00002-of-00002.safetensors"),
        (write_lfs_pointer, "git lfs pull"),
        (truncate_weights, "cut off"),
    ],
)
def test_incomplete_weights_are_refused_before_launch(folder, damage, said):
    damage(folder)
    for use in (lambda _: HfSection(path=folder).check_local_weights(), HfSection(path=folder).build):
        with pytest.raises(ModelError) as caught:
            use(TEXT)
        assert said in str(caught.value) and "from_scratch = true" in str(caught.value)
    assert HfSection(path=folder, from_scratch=True).build(TEXT) is not None
    assert HfSection(path=folder).without_weights().build(TEXT) is not None


@pytest.mark.long
def test_finetune_refuses_an_interrupted_download(tmp_path):
    base = tiny_chat_model(tmp_path / "base")
    (base / ".cache").mkdir()
    (base / "model.safetensors").rename(base / ".cache/weights.incomplete")
    write_chats(tmp_path / "chats.jsonl")
    done = run_cli(["train", "finetune", "--model=base", "--data=chats.jsonl", "--output_dir=run"], cwd=tmp_path)
    assert done.code == 2 and "model.from_scratch" in done.stderr
    assert not (tmp_path / "run/snapshots").exists()


def test_classifier_head_is_resized_to_the_data(tmp_path, caplog):
    shape = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    config = ViTConfig(image_size=8, patch_size=4, num_labels=5, **shape)
    old = ViTForImageClassification(config)
    old.save_pretrained(tmp_path)
    images = DataInfo("images", "images", "", "", 10, 10, classes=3, image_shape=(3, 8, 8))
    with caplog.at_level(logging.WARNING, logger="trainingkit"):
        model = HfSection(path=tmp_path).build(images)
    assert model.classifier.out_features == 3 and "2 tensors do not match the data's 3 classes" in caplog.text
    assert torch.equal(model.vit.embeddings.cls_token, old.vit.embeddings.cls_token)
    config.hidden_size = 16
    config.save_pretrained(tmp_path)
    with pytest.raises(ModelError, match=r"do not fit config\.json"):
        HfSection(path=tmp_path).build(images)


def test_non_model_class_is_refused(folder):
    with pytest.raises(ModelError, match="LlamaConfig is not a model"):
        HfSection(path=folder, architecture="LlamaConfig").build(TEXT)
