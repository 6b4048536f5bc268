"""Mixed images, soft labels and averaged weights match a plain PyTorch loop, in each layout and after a kill."""

import json
import signal
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from torch.nn.functional import cross_entropy

from ranks import failpoints, until
from ranks.cli import run_cli, start_cli
from support.pretrained import tiny_image_model
from support.small_runs import events
from trainingkit.config.recipe import load_recipe
from trainingkit.data.batch import eval_batches
from trainingkit.data.loader import Loader
from trainingkit.models.deferred import materialize
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model
from trainingkit.trainer.trained.load import evaluate_run, load_trained
from trainingkit.trainer.trainer import Trainer

STEPS, BATCH, LR = 30, 8, 0.05
VIT = {
    "model_type": "vit",
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "intermediate_size": 16,
}
RECIPE = f"""
workers = 1
balance = "off"
run = {{ steps = {STEPS}, threads = 1, tune = false, device = "cpu", log_every = 10 }}
model = {{ kind = "hf", path = "vit", from_scratch = true }}
optimizer = {{ kind = "sgd", lr = {LR}, momentum = 0.9, weight_decay = 0.0 }}
schedule = {{ kind = "constant", warmup_steps = 0, average_weights = true }}
step = {{ clip_norm = 0.0 }}
precision = {{ compute = "fp32" }}
batch = {{ global = {BATCH} }}
eval = {{ every = 0, first_step = "off" }}
sync = {{ codec = "none" }}

[data]
kind = "images"
path = "pictures"
validation_share = 0.3
augment = ["flip", "mixup", "cutmix"]
label_smoothing = 0.1
"""


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    generator = np.random.default_rng(0)
    for number in range(96):
        Path("pictures", str(number % 8)).mkdir(parents=True, exist_ok=True)
        pixels = generator.integers(0, 150, (8, 8, 3)) + 100 * np.array([number & 1, number >> 1 & 1, number >> 2 & 1])
        Image.fromarray(pixels.astype(np.uint8)).save(f"pictures/{number % 8}/{number}.png")
    Path("vit").mkdir()
    Path("vit/config.json").write_text(json.dumps(VIT | {"image_size": 8, "patch_size": 4}))
    Path("job.toml").write_text(RECIPE)


def plain_training():
    """Return the averaged model and the data."""
    recipe = load_recipe("job.toml")
    corpus = open_data(recipe)
    model = build_initial_model(recipe, corpus.with_info(has_soft_labels=None).info)
    materialize(model)
    average = torch.optim.swa_utils.AveragedModel(
        model, avg_fn=lambda old, new, count: old.lerp(new, 20 / (count + 20))
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9)
    loader = Loader(corpus.train, BATCH, recipe.run.seed, threads=0)
    for _ in range(STEPS):
        batch = next(loader)
        cross_entropy(model(batch["pixel_values"]).logits, batch["labels"]).backward()
        optimizer.step()
        optimizer.zero_grad()
        average.update_parameters(model)
    assert not torch.allclose(average.module.classifier.weight, model.classifier.weight, atol=1e-3)
    return average.module, corpus


def assert_matches(expected, folder="run"):
    trained = load_trained(Path(folder)).model
    torch.testing.assert_close(
        dict(trained.named_parameters()), dict(expected.named_parameters()), atol=1e-4, rtol=1e-3
    )


def test_a_run_ends_with_the_average_of_a_plain_loop_and_reports_top_5(capsys):
    expected, corpus = plain_training()
    metrics = Trainer("job.toml", ["run.folder=run"]).fit().metrics
    assert_matches(expected)

    (batch,) = eval_batches(corpus.validation, 100)
    logits = expected(batch["pixel_values"]).logits
    ranks = (logits > logits.gather(1, batch["labels"][:, None])).sum(1)
    assert metrics["accuracy"] == pytest.approx((ranks == 0).float().mean().item())
    assert metrics["top5_accuracy"] == pytest.approx((ranks < 5).float().mean().item())
    assert metrics["loss"] == pytest.approx(cross_entropy(logits, batch["labels"]).item(), abs=1e-3)
    assert "images/s" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("axis", ["shard", "pipeline", "replicate"])
def test_each_layout_ends_with_the_same_average(tmp_path, axis):
    ended = run_cli(
        ["train", "job.toml", "--workers=2", f"--set=parallel.{axis}=2", "--set=run.folder=run"], cwd=tmp_path
    )
    assert ended.code == 0, ended.stderr
    assert_matches(plain_training()[0])


@pytest.mark.long
def test_a_resumed_run_continues_its_average_exactly():
    class Interrupt(Callback):
        def on_step_end(self, kit, metrics):
            if metrics.step == STEPS - 3:
                signal.raise_signal(signal.SIGTERM)

    Trainer("job.toml", ["run.folder=whole"]).fit()
    assert Trainer("job.toml", ["run.folder=run"], callbacks=[Interrupt()]).fit().steps < STEPS
    Trainer("job.toml", ["run.folder=run", "batch.threads=3"]).fit()
    whole, resumed = (load_trained(Path(folder)).model.state_dict() for folder in ("whole", "run"))
    torch.testing.assert_close(resumed, whole, atol=0, rtol=0)


@pytest.mark.long
def test_photos_with_torchvision_fine_tune_a_model_that_exports_as_a_plain_classifier(command, tmp_path):
    pytest.importorskip("torchvision")
    base = tiny_image_model(tmp_path / "base")
    settings = ("data.augment=photos", "run.steps=4", "run.folder=run")
    ended = command(
        "train", "finetune", "--model", str(base), "--data", "pictures", *(f"--set={each}" for each in settings)
    )
    assert ended.code == 0 and "top-5 accuracy" in ended.stdout, ended.stdout + ended.stderr
    assert load_trained(Path("run")).recipe.averages_weights
    assert command("export", "run", "model", "--merge").code == 0
    assert transformers.AutoConfig.from_pretrained("model").problem_type != "multi_label_classification"


def assert_is_trained():
    expected, corpus = plain_training()
    (batch,) = eval_batches(corpus.validation, 100)
    assert load_trained(Path("run")).model(**batch).loss.item() < 1.2 * expected(**batch).loss.item()


@pytest.mark.long
@pytest.mark.parametrize("codec", ["every(3)|all|int8", "all|int8"])
def test_the_average_outlasts_a_kill_and_a_replay_of_the_journal(tmp_path, codec):
    settings = (f"sync.codec={codec}", "journal.steps=squeezed", "snapshot.every=18", "run.folder=run")
    words = ["train", "job.toml", "--workers", "2", *(f"--set={each}" for each in settings)]
    points = failpoints.Failpoints(tmp_path / "points")
    points.arm("step.begin", STEPS - 2)
    first = start_cli(words, cwd=tmp_path, env={failpoints.VARIABLE: str(points.folder)})
    try:
        until(lambda: points.waiting_pid("step.begin"), deadline_s=120, what="the last steps")
    finally:
        first.kill()
    ended = run_cli(["resume", "run"], cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    assert "replay" in [event for _, event, _ in events(Path("run"))]
    assert_is_trained()


@pytest.mark.long
def test_hidden_steps_end_with_a_trained_average(tmp_path):
    words = ["train", "job.toml", "--workers", "2", "--set=sync.codec=hidden|all|int8", "--set=run.folder=run"]
    ended = run_cli(words, cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    assert_is_trained()


@pytest.mark.long
def test_pretraining_a_resnet_with_torchvision_on_photos(command):
    pytest.importorskip("torchvision")
    words = ("--data", "pictures", "--no-tune", "--set", "data.augment=photos", "--set", "run.steps=60")
    ended = command("train", "pretrain", *words, "--set", "data.validation_share=0.3", "--set", "run.folder=run")
    assert ended.code == 0 and "averaged weights" in ended.stdout, ended.stdout + ended.stderr
    assert evaluate_run(Path("run"))["metrics"]["accuracy"] > 0.5
