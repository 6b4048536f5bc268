"""Six small recipes that differ in what fills their memory, and three whole runs of a pretrained model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core.files import write_atomic

CLASSES, SIDE = 10, 64
COMMON = (
    "run.steps=1000000",
    "run.log_every=0",
    "run.threads=1",
    "snapshot.every=0",
    "precision.compute='fp32'",
    "journal.steps='off'",
)
IMAGES = ("data={kind='python', ref='trainingkit.bench.memory.recipes:images', classes=10}",)
GPT2 = {"model_type": "gpt2", "n_embd": 128, "n_layer": 6, "n_head": 4, "vocab_size": 256, "n_positions": 256}
VIT = {
    "model_type": "vit",
    "image_size": SIDE,
    "patch_size": 8,
    "hidden_size": 128,
    "intermediate_size": 512,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "hidden_dropout_prob": 0.1,
}
RESNET = {
    "model_type": "resnet",
    "embedding_size": 16,
    "hidden_sizes": [32, 64, 128, 256],
    "depths": [3, 4, 6, 3],
    "layer_type": "basic",
}
RECIPES: dict[str, tuple[dict[str, Any] | None, tuple[str, ...]]] = {
    "decoder, AdamW": (None, ("model.hidden=128", "model.feed_forward=352", "batch.size=12")),
    "decoder, bf16 weights": (
        None,
        ("precision.weights='bf16'", "model.hidden=192", "model.feed_forward=512"),
    ),
    "decoder, two workers, int4": (None, ("workers=2", "sync.codec='all|int4(block=64)'", "batch.size=4")),
    "GPT-2 with dropout, 8-bit states": (GPT2, ("optimizer.states='8bit'", "data.seq_len=256", "batch.size=4")),
    "ViT with dropout, AdamW": (VIT, (*IMAGES, "batch.size=48")),
    "ResNet, SGD": (RESNET, (*IMAGES, "batch.size=96", "optimizer={kind='sgd'}")),
}
"""Each recipe's transformers `config.json`, if any, and its overrides of the default recipe."""


class WholeRun(NamedTuple):
    """A run of `PRETRAINED`, with the name of its check and its goal in bytes per parameter."""

    codec: str
    check: str
    goal: int


PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
WHOLE_RUNS = {
    "SmolLM2, plain": WholeRun("none", "peak_bytes@plain", 22),
    "SmolLM2, int4": WholeRun("all|int4", "peak_bytes@int4", 30),
    "SmolLM2, local": WholeRun("every(4)|all|int4", "peak_bytes@local", 32),
}
WHOLE_RUN = (
    f"model.path='{PRETRAINED}'",
    "workers=2",
    "lora.rank=0",
    "run.steps=5",
    "run.device='cpu'",
    "batch.size=2",
    "data.seq_len=64",
    "eval.samples=4",
    "eval.every=3",
    "snapshot.every=4",
    "snapshot.keep_best=false",
)
"""Overrides of the `finetune` recipe."""
NAMES = (*RECIPES, *WHOLE_RUNS)

BUDGET, STAGES_BUDGET, WHOLE_RUN_BUDGET = 0.85, 0.92, 0.98
"""Memory budgets as fractions of the unconstrained peak."""
BUDGETS = {"ResNet, SGD": STAGES_BUDGET} | dict.fromkeys(WHOLE_RUNS, WHOLE_RUN_BUDGET)
"""Looser budgets for models whose largest block holds most of the activations, or that have few activations."""


def make_recipe(name: str, folder: Path, more: tuple[str, ...] = ()) -> Recipe:
    """Build a benchmark recipe, writing its model configuration or data to `folder`."""
    if name in WHOLE_RUNS:
        text = folder / "text.txt"
        write_atomic(text, "".join(f"The square of {n} is {n * n}.\n" for n in range(2000)))
        own = (f"data.path='{text}'", f"sync.codec='{WHOLE_RUNS[name].codec}'")
        return load_recipe("finetune", [*COMMON, *WHOLE_RUN, *own, *more])
    config, settings = RECIPES[name]
    if config is not None:
        place = folder / config["model_type"]
        place.mkdir(parents=True, exist_ok=True)
        (place / "config.json").write_text(json.dumps(config), encoding="utf-8")
        settings = (f"model={{kind='hf', path='{place}', from_scratch=true}}", *settings)
    return load_recipe("default", ["workers=1", *COMMON, *settings, *more])


def result_file_name(rank: int) -> str:
    """Return the name of a rank's result file."""
    return f"found-{rank}.json"


def images() -> tuple[list[dict[str, np.ndarray]], list[dict[str, np.ndarray]]]:
    """Generate random images, since memory use does not depend on their content."""
    rng = np.random.default_rng(0)
    pictures = [
        {
            "pixel_values": rng.standard_normal((3, SIDE, SIDE), dtype=np.float32),
            "labels": np.array(number % CLASSES),
        }
        for number in range(256)
    ]
    return pictures[64:], pictures[:64]
