"""Render the memory model's estimates for common models and GPUs."""

from __future__ import annotations

import json
import tempfile
import tomllib
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import torch

from trainingkit.config.recipe import read_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.trainer.memory_model import GPU_SHARE, MemoryModel
from trainingkit.trainer.setup.prepare_model import cast_for_prediction

MODELS = ("qwen3-1.7b", "qwen3-4b", "qwen3-8b", "qwen3-14b", "qwen3-32b", "qwen2.5-72b")
GPU_GIB = (8, 12, 16, 24, 48)
TOKENS = 1024
BASES = {"bf16": [], "nf4": ["model.quantization=nf4"]}


def render() -> str:
    """Return a table with a row for each model and format of its base."""
    presets = tomllib.loads((files("trainingkit.planner.models") / "presets.toml").read_text())
    rows = [["Model", "Base", "Weights", "Minimum", *(f"{size} GiB" for size in GPU_GIB)]]
    rows.append(["---"] * len(rows[0]))
    for name in MODELS:
        for base, settings in BASES.items():
            memory = _extrapolate(presets[name], settings)
            sizes = [f"{size / 1e9:.1f} GB" for size in (memory.frozen, memory.minimum(TOKENS))]
            rows.append([name, base, *sizes, *(_fit(memory, size << 30) for size in GPU_GIB)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _extrapolate(config: dict, settings: list[str]) -> MemoryModel:
    """Count a model from its versions with two and three blocks, which are much faster to build."""
    two, three = (_count(config | {"num_hidden_layers": blocks}, settings) for blocks in (2, 3))
    blocks = config["num_hidden_layers"]

    def grown(small: object, large: object, *names: str) -> dict[str, int]:
        return {name: (blocks - 2) * getattr(large, name) - (blocks - 3) * getattr(small, name) for name in names}

    activations = replace(two.activations, **grown(two.activations, three.activations, "blocks", "fixed"))
    sizes = grown(two, three, "frozen", "trained", "gradients", "states", "streamed_minimum")
    return replace(two, activations=activations, **sizes)


def _count(config: dict, settings: list[str]) -> MemoryModel:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(config | {"dtype": "bfloat16"}))
        Path(folder, "model.safetensors").touch()  # Only a pretrained base is streamed.
        recipe = read_recipe("finetune", [f"model.path={folder}", *settings])
        with torch.device("meta"):
            model = recipe.build_model(DataInfo("chats", "language", "", "", 1, 1), weights=False)
        cast_for_prediction(model, recipe, on_gpu=True)
        return MemoryModel.of(model, recipe, ranks=1, on_gpu=True, compute="bf16")


def _fit(memory: MemoryModel, size: int) -> str:
    capacity = int(GPU_SHARE * size)
    if memory.minimum(TOKENS) > size:
        return "refused"
    if streamed := memory.streamed(capacity, TOKENS):
        return f"{streamed / 1e9:.1f} GB"
    plain = memory.frozen + memory.training_state + memory.activations.peak(TOKENS, 0)
    return "resident" if plain <= capacity else "checkpoints"
