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

from ranks.cli import run_cli
from trainingkit.config.recipe import read_recipe

SHAPE = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
MODELS = {
    "gpt2": {"vocab_size": 280, "n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 32},
    "bert": {"vocab_size": 280, "max_position_embeddings": 32} | SHAPE,
    "vit": {"patch_size": 4} | SHAPE,
    "resnet": {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1], "layer_type": "basic"},
}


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
        pytest.param("vit", "tensor", marks=pytest.mark.slow),
    ],
)
def test_workload_trains_on_two_split_replicas(tmp_path: Path, model: str, layout: str) -> None:
    output = train(tmp_path, write_inputs(tmp_path, model), f"parallel.{layout}=2", "run.steps=3")
    assert f"  Layout: 2 x replicate, 2 x {layout}.\n" in output
    assert "Parallel:" not in output
