"""`train pretrain` on masked language models and on images: the derived settings, resuming, and the exports."""

import json
import random
import shutil
import tomllib
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file

import trainingkit
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import DataError
from trainingkit.trainer.setup.open_data import open_data

SHAPE = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
COLORS = {"red": (200, 0, 0), "blue": (0, 0, 200)}
EXACT = ("--no-tune", "--set", "run.deterministic=true", "--set", "run.fused_kernels=off")


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    pick = random.Random(0).randrange
    Path("corpus.txt").write_text("".join(f"Parcel {pick(999)} is on shelf {pick(9)}.\n" for _ in range(1500)))
    for name, color in COLORS.items():
        Path("pictures", name).mkdir(parents=True)
        for number in range(40):
            noise = np.random.default_rng(number).integers(0, 50, (24, 30, 3))
            Image.fromarray((noise + color).astype(np.uint8)).save(f"pictures/{name}/{number}.png")
    for model_type, changes in {"bert": {}, "roberta": {"max_position_embeddings": 34}}.items():
        Path(f"{model_type}.json").write_text(
            json.dumps({"model_type": model_type, "vocab_size": 280} | SHAPE | changes)
        )
    Path("vit.json").write_text(json.dumps({"model_type": "vit", "image_size": 224, "patch_size": 16} | SHAPE))


def pretrain(command, *words, folder="run"):
    ended = command("train", "pretrain", *words, *EXACT, "--set", f"run.folder={folder}")
    assert ended.code == 0, ended.stderr
    return ended.stdout


def export(command, folder):
    ended = command("export", folder, f"{folder}-model")
    assert ended.code == 0, ended.stderr
    return f"{folder}-model"


@pytest.mark.parametrize("model", ["bert.json", "roberta.json"])
def test_encoder_learns_from_masked_tokens_that_fit_its_embeddings(model):
    recipe = load_recipe("pretrain", [f"model.path={model}", "data.path=corpus.txt"])
    corpus = open_data(recipe)
    sample = {name: torch.tensor(values)[None] for name, values in corpus.train.sample(0).items()}
    is_target = sample["labels"] != -100

    assert 0 < is_target.float().mean() < 0.4
    assert set(is_target[sample["input_ids"] == corpus.preprocessor.mask_token_id].tolist()) == {True}
    built = recipe.build_model(corpus.info)
    assert type(built).__name__.endswith("ForMaskedLM") and all(weight.requires_grad for weight in built.parameters())
    assert built(**sample).loss.item() == pytest.approx(np.log(281), rel=0.1)


@pytest.mark.long
def test_masked_model_fills_masks_after_a_resume_with_an_empty_cache(command, tmp_path):
    pretrain(command, "--model", "bert.json", "--data", "corpus.txt", "--tokens", "10k", "--set", "batch.global=8")
    shutil.rmtree(tmp_path / "cache")
    longer = command("resume", "run", "--tokens", "50k")
    assert longer.code == 0 and "Training a tokenizer" not in longer.stderr, longer.stderr

    fill = transformers.pipeline("fill-mask", export(command, "run"), device="cpu")
    guesses = [guess["token_str"] for guess in fill("Parcel 12 is<mask> shelf 3.\n", top_k=12)]
    assert " on" in guesses


@pytest.mark.long
@pytest.mark.parametrize("model", [(), ("--model", "vit.json")], ids=["resnet", "vit"])
def test_image_model_resumes_exactly_and_its_export_classifies_files(command, model):
    words = (*model, "--data", "pictures", "--set", "run.steps=24", "--set", "snapshot.every=8", "--resume")
    words += ("--set", "snapshot.keep=5", "--set", "batch.global=8")
    assert "3 x 24 x 24, in 2 classes" in pretrain(command, *words)
    whole = export(command, "run")
    shutil.copytree("run", "again")
    assert command("recover", "again", "--to-step", "8").code == 0
    pretrain(command, *words, folder="again")

    resumed = load_file(f"{export(command, 'again')}/model.safetensors")
    torch.testing.assert_close(resumed, load_file(f"{whole}/model.safetensors"), rtol=0, atol=0)
    classify = transformers.pipeline("image-classification", whole, device="cpu")
    assert [classify(f"pictures/{name}/0.png")[0]["label"] for name in COLORS] == list(COLORS)


def test_resnet_has_the_requested_size_and_images_are_flipped_only_on_request(command):
    words = ("train", "pretrain", "--data", "pictures", "--size", "2M", "--dry-run")
    flipping = command(*words, "--set", 'data.augment=["crop", "flip"]').stdout
    assert tomllib.loads(flipping)["data"]["augment"] == ["crop", "flip"]
    output = command(*words).stdout
    assert "augment" not in tomllib.loads(output)["data"]

    config = transformers.AutoConfig.for_model(**json.loads(tomllib.loads(output)["model"]["config"]))
    with torch.device("meta"):
        assert transformers.ResNetModel(config).num_parameters() == pytest.approx(2e6, rel=0.1)


def test_images_get_muon_unless_the_recipe_chooses_adamw():
    settings = ["data.path=pictures", "model.path=vit.json", "batch.global=128"]
    assert load_recipe("pretrain", settings).optimizer["kind"] == "muon"
    chosen = load_recipe("pretrain", [*settings, "optimizer.kind=adamw"]).optimizer
    assert (chosen["kind"], chosen["lr"]) == ("adamw", 1e-3)


def test_trainer_resumes_with_the_stored_optimizer_if_the_default_has_changed():
    settings = {"data.path": "pictures", "model.path": "vit.json", "batch.global": 8, "run.tune": False}
    settings |= {"snapshot.keep_stable": False}
    # Images had this optimizer by default in 0.8.0.
    first = trainingkit.Trainer("pretrain", settings | {"run.steps": 1, "optimizer.kind": "adamw"}, run="run")
    first.fit()

    second = trainingkit.Trainer("pretrain", settings | {"run.steps": 2}, run="run")
    assert second.recipe.optimizer_section() == first.recipe.optimizer_section()
    assert second.fit().steps == 2
    slower = trainingkit.Trainer("pretrain", settings | {"optimizer.lr": 1e-5}, run="run").recipe.optimizer
    assert (slower["kind"], slower["lr"]) == ("adamw", 1e-5)


def test_encoder_gets_a_lower_adamw_rate_than_a_decoder_of_its_width():
    Path("llama.json").write_text(json.dumps({"model_type": "llama", "vocab_size": 280} | SHAPE))
    encoder, decoder = (
        load_recipe("pretrain", ["data.path=corpus.txt", f"model.path={model}", "run.steps=100"]).optimizer
        for model in ("bert.json", "llama.json")
    )
    assert encoder["muon_lr"] == decoder["muon_lr"]
    assert encoder["lr"] < decoder["lr"] / 2


def test_images_of_mixed_sizes_get_the_median_size():
    for number, path in enumerate(sorted(Path("pictures").glob("*/*.png"))):
        Image.new("RGB", (20 + 2 * number, 200)).save(path)
    assert load_recipe("pretrain", ["data.path=pictures"]).data["image_size"] in (80, 96, 112)


def test_documents_with_many_pictures_are_still_a_text_corpus():
    for number in range(10):
        shutil.copy("corpus.txt", f"pictures/page-{number}.txt")
    with pytest.raises(DataError, match=r"data\.skip_unusable"):  # Training would leave out the pictures.
        load_recipe("pretrain", ["data.path=pictures"])
    assert load_recipe("pretrain", ["data.path=pictures", "data.skip_unusable=true"]).data["kind"] == "corpus"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--data", "pictures", "--model", "vit.json", "--tokens", "1M"), "does not apply to images"),
        (("--data", "pictures/red"), "class"),
        (("--data", "pictures", "--model", "bert.json"), "cannot classify images"),
        (("--data", "corpus.txt", "--model", "vit.json"), "data.path"),
    ],
)
def test_unsuitable_input_is_refused(command, words, message):
    ended = command("train", "pretrain", *words, "--dry-run")
    assert ended.code == 2 and message in ended.stderr, ended.stderr
