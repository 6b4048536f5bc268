"""Worker settings and models of the parallelism benchmark."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.config.recipe import Recipe, load_recipe
from trainingkit.core.files import write_atomic
from trainingkit.core.section import Section

RANKS = 4
SAMPLES, SEQ = 16, 64
"""The global batch size and sequence length for timing layouts."""
DECODER = {"layers": 4, "hidden": 256, "feed_forward": 704, "heads": 4, "kv_heads": 4}
LARGE = {"layers": 10, "hidden": 640, "feed_forward": 1728, "heads": 10, "kv_heads": 10}
"""50 million parameters."""


class Task(Section):
    """Describes one launch of the workers."""

    part: str = Field(description="what is measured: a name in `worker.PARTS`")
    most_s: float = Field(default=120.0, description="seconds after which no new trial starts")
    settings: dict[str, Any] = Field(default={}, description="recipe overrides, by dotted name")


def recipe_for(folder: Path, name: str, settings: dict[str, Any], *, model: dict[str, Any], seq: int = SEQ) -> Recipe:
    """Build a recipe that trains a decoder on generated text, without snapshots.

    Args:
        folder: Holds the text and the run.
        settings: Overrides by dotted key.
    """
    text = folder / "text.txt"
    if not text.exists():
        lines = (f"line {number} of {number * number % 9973} words, then another\n" for number in range(20_000))
        write_atomic(text, "".join(lines))
    values = {
        **{f"model.{key}": value for key, value in model.items()},
        "model.kind": "llama",
        "data.kind": "text",
        "data.path": str(text),
        "data.seq_len": seq,
        "run.folder": str(folder / name),
        "run.steps": 1_000_000,
        "run.log_every": 0,
        "run.threads": 1,
        "run.device": "cpu",
        "snapshot.every": 0,
        "sync.codec": "none",
        **settings,
    }
    return load_recipe("default", [f"{key}={value}" for key, value in values.items()])
