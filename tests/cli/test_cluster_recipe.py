"""The bundled recipe `cluster` trains the four workloads, says what it chose, and keeps that when it resumes."""

from __future__ import annotations

import json
import random
import re
import tomllib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from parallel.mesh_runs import last_metrics
from ranks import Context, Pool
from ranks.cli import run_cli
from trainingkit.config.recipe import read_recipe
from trainingkit.trainer.trainer import Trainer

SHAPE = {"hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 2, "intermediate_size": 32}
NO_DROPOUT = dict.fromkeys(
    ["attn_pdrop", "embd_pdrop", "resid_pdrop", "hidden_dropout_prob", "attention_probs_dropout_prob"], 0.0
)
MODELS = {
    "gpt2": {"vocab_size": 280, "n_embd": 32, "n_layer": 4, "n_head": 2, "n_positions": 32} | NO_DROPOUT,
    "bert": {"vocab_size": 280, "max_position_embeddings": 32} | SHAPE | NO_DROPOUT,
    "vit": {"patch_size": 4} | SHAPE,
    "resnet": {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1], "layer_type": "basic"},
}
EVERYTHING_ON = (
    "a slow link streams.",
    "Batch shares: by each replica's measured speed.",
    "Journal: records",
    "After a failure: the other replicas continue.",
)


def write_inputs(folder: Path, model: str) -> list[str]:
    """Write a model's configuration and its data, and return the options that name them."""
    (folder / "model.json").write_text(json.dumps({"model_type": model} | MODELS[model]))
    if model in ("gpt2", "bert"):
        pick = random.Random(0).randrange
        (folder / "data.txt").write_text("".join(f"Parcel {pick(999)} is on shelf {pick(9)}.\n" for _ in range(1500)))
        return ["--model", "model.json", "--data", "data.txt"]
    for name, color in {"red": (200, 0, 0), "blue": (0, 0, 200)}.items():
        (folder / "data" / name).mkdir(parents=True)
        for number in range(40):
            noise = np.random.default_rng(number).integers(0, 50, (16, 16, 3))
            Image.fromarray((noise + color).astype(np.uint8)).save(folder / "data" / name / f"{number}.png")
    return ["--model", "model.json", "--data", "data"]


def train(folder: Path, inputs: list[str], *settings: str) -> str:
    words = [word for setting in settings for word in ("--set", setting)]
    done = run_cli(["train", "cluster", *inputs, "--resume", "--no-tune", *words], cwd=folder, deadline_s=150)
    assert done.code == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("settings", "is_auto", "is_adaptive"),
    [
        ("", True, False),
        ("parallel.shard=2 sync.codec=topk(0.05)|int4", False, True),
        ("parallel.shard=1 sync.codec=all|int4 sync.normalise=false", False, False),
        ("parallel.recompute=full sync.codec=every(4)|all|int4", True, False),
        ("sync.codec=hidden|all|int4", True, False),
    ],
)
def test_automatic_settings_give_way_to_explicit_ones(settings: str, is_auto: bool, is_adaptive: bool) -> None:
    recipe = read_recipe("cluster", settings.split(), derive=False)
    assert recipe.parallel.auto is is_auto
    assert recipe.sync.adaptive is recipe.sync.normalise is is_adaptive


@pytest.mark.long
def test_repeated_command_keeps_the_chosen_layout(tmp_path: Path) -> None:
    inputs = write_inputs(tmp_path, "gpt2")
    first = train(tmp_path, inputs, "workers=2", "run.steps=2")
    assert "Parallel: 2 x replicate: the fastest of" in first
    assert "This run uses:\n  Layout: 2 x replicate.\n" in first
    stored = tomllib.loads((tmp_path / "runs/cluster/recipe.toml").read_text())
    assert "replicate" not in stored["parallel"]
    again = train(tmp_path, inputs, "workers=2", "run.steps=3")
    assert "Parallel:" not in again
    assert re.findall(r"Changed: (\S+):", again) == ["run.steps"]


@pytest.mark.parametrize(
    ("model", "layout"),
    [
        pytest.param("resnet", "shard", marks=pytest.mark.long),
        pytest.param("bert", "tensor", marks=pytest.mark.slow),
        pytest.param("gpt2", "shard", marks=pytest.mark.slow),
        pytest.param("gpt2", "context", marks=pytest.mark.slow),
        pytest.param("vit", "tensor", marks=pytest.mark.slow),
    ],
)
def test_workload_trains_on_two_split_replicas(tmp_path: Path, model: str, layout: str) -> None:
    output = train(tmp_path, write_inputs(tmp_path, model), f"parallel.{layout}=2", "run.steps=3")
    assert f"  Layout: 2 x replicate, 2 x {layout}.\n" in output
    assert "Parallel:" not in output
    for choice in EVERYTHING_ON:
        assert choice in output


@pytest.mark.slow
def test_model_that_the_planner_does_not_know_gets_whole_replicas(tmp_path: Path) -> None:
    output = train(tmp_path, write_inputs(tmp_path, "resnet"), "workers=2", "run.steps=2")
    for choice in ("and the model fits each worker", "Layout: 2 x replicate.", *EVERYTHING_ON):
        assert choice in output


def fit(_context: Context, settings: list[str]) -> None:
    Trainer("cluster", settings).fit()


def final_loss(pool: Pool, folder: Path, inputs: list[str], workers: int, layout: str) -> float:
    """Train three uncompressed steps with the recipe's own optimizer, and return the validation loss."""
    run = folder / f"run-{len(list(folder.glob('run-*')))}"
    settings = [f"model.path={folder / inputs[1]}", f"data.path={folder / inputs[3]}", f"run.folder={run}"]
    settings += [f"workers={workers}", f"run.min_workers={workers}", "run.steps=3", "run.tune=false", "run.device=cpu"]
    settings += ["batch.global=16", "eval.every=0", "eval.samples=8", "sync.codec=none", "precision.compute=fp32"]
    pool.run(fit, workers, [*settings, *(f"parallel.{each}" for each in layout.split())])
    return last_metrics(run)["loss"]


TRANSFORMER_LAYOUTS = ["shard=2 tensor=2", "pipeline=2 tensor=2", "pipeline=2 shard=2 schedule=interleaved"]


@pytest.mark.parametrize(
    ("model", "layouts"),
    [
        pytest.param("gpt2", TRANSFORMER_LAYOUTS, marks=pytest.mark.long),
        pytest.param("bert", [*TRANSFORMER_LAYOUTS, "auto=true"], marks=pytest.mark.slow),
        pytest.param("vit", [*TRANSFORMER_LAYOUTS, "pipeline=2 schedule=zbv", "auto=true"], marks=pytest.mark.slow),
        pytest.param("gpt2", ["shard=2 context=2", "pipeline=2 context=2"], marks=pytest.mark.long, id="gpt2-context"),
    ],
)
def test_default_optimizer_matches_plain_replicas_in_each_layout(
    pool: Pool, tmp_path: Path, model: str, layouts: list[str]
) -> None:
    """ResNet is missing because its BatchNorm depends on which rank gets a sample. `test_parity.py` covers it."""
    inputs = write_inputs(tmp_path, model)
    expected = final_loss(pool, tmp_path, inputs, 4, "replicate=4")
    found = {layout: final_loss(pool, tmp_path, inputs, 4, layout) for layout in layouts}
    assert found == pytest.approx(dict.fromkeys(layouts, expected), rel=1e-4)
