"""Run `trainingkit train` on a mesh and read its results."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch

from ranks.cli import Finished, run_cli
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import newest_good
from trainingkit_lab.whole_snapshots import load_new

SAMPLES = 8
"""Of a step, on all ranks together."""


DECODER = 'kind = "llama", layers = 4, hidden = 16, feed_forward = 32, heads = 4, kv_heads = 2'


def write_recipe(folder: Path, *, steps: int, model: str | None = None) -> Path:
    """Write a text file and a recipe that trains a four-block decoder on it, or `model` (FILE.py:NAME)."""
    text = "".join(f"line {number} of {number * number % 97} words, then another\n" for number in range(400))
    (folder / "text.txt").write_text(text)
    path = folder / "recipe.toml"
    path.write_text(
        f"""
name = "mesh"
run = {{ steps = {steps}, threads = 1, log_every = 1 }}
model = {{ {DECODER if model is None else f'kind = "python", ref = "{model}"'} }}
data = {{ kind = "text", path = "{folder / "text.txt"}", seq_len = 16 }}
eval = {{ every = 0, samples = 9 }}
snapshot = {{ every = 2, keep = 9 }}
sync = {{ codec = "none" }}
precision = {{ compute = "fp32" }}  # the default is bf16 on CPUs that have it
"""
    )
    return path


def train(recipe: Path, name: str, workers: int, settings: Mapping[str, object]) -> tuple[Path, Finished]:
    """Run `trainingkit train` in the run folder `name` beside the recipe. Return the folder and the result."""
    folder = recipe.parent / name
    degrees = {key.removeprefix("parallel."): value for key, value in settings.items()}
    model = int(str(degrees.get("tensor", 1))) * int(str(degrees.get("pipeline", 1)))
    chosen = {"workers": workers, "run.folder": folder, "batch.size": SAMPLES * model // workers, **settings}
    return folder, run_cli(["train", str(recipe), *overrides(chosen)], cwd=recipe.parent, deadline_s=110)


def overrides(settings: Mapping[str, object]) -> list[str]:
    """Format settings as command-line options."""
    return [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]


def model_of(folder: Path) -> dict[str, torch.Tensor]:
    """Load the full model weights from the newest snapshot."""
    good, damaged = newest_good(RunFolder(folder).snapshots)
    assert good is not None
    assert not damaged
    return load_new(good.path, only="model/")[0]


def last_metrics(folder: Path) -> dict[str, float]:
    """Return the metrics of the last evaluation."""
    found, _ = read_records(RunFolder(folder).metrics(0))
    return [record for record in found if isinstance(record, EvalRecord)][-1].metrics


def losses(folder: Path, *, attempt: int = 1) -> list[float]:
    """Return the loss of each step of an attempt, averaged over all samples."""
    rows = [read_records(path)[0] for path in (folder / "metrics").iterdir()]
    own = [[each for each in found if isinstance(each, StepRecord) and each.attempt == attempt] for found in rows]
    steps = zip(*filter(None, own), strict=True)
    return [sum(s.loss * s.tokens for s in ranks) / sum(s.tokens for s in ranks) for ranks in steps]  # pyright: ignore[reportOptionalOperand]


def max_error(one: Mapping[str, torch.Tensor], other: Mapping[str, torch.Tensor]) -> float:
    """Return the largest parameter difference, relative to that parameter's largest magnitude."""
    assert one.keys() == other.keys()
    return max(float((one[name] - other[name]).abs().max() / one[name].abs().max()) for name in one)
