"""A resume with another layout keeps the global batch, and seeds each rank by its place in the mesh."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path

import pytest
import torch

from parallel.mesh_runs import max_error, model_of
from ranks import Pool
from ranks.cli import run_cli
from trainingkit.config.changed_settings import resumed_recipe
from trainingkit.config.chosen_layout import AUTO_CHOICE
from trainingkit.config.recipe import load_recipe, load_run_recipe
from trainingkit.core import decisions
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer

# GPT-2 has a dropout of 0.1 by default.
GPT2 = {"model_type": "gpt2", "vocab_size": 300, "n_embd": 32, "n_layer": 2, "n_head": 4, "n_positions": 16}
SETTINGS = ["batch.global=8", "schedule.kind=constant", "run.tune=false", "precision.compute=fp32", "sync.codec=none"]


def write_inputs(folder: Path) -> list[str]:
    pick = random.Random(0).randrange
    (folder / "text.txt").write_text("".join(f"Parcel {pick(999)} is on shelf {pick(9)}.\n" for _ in range(400)))
    (folder / "gpt2.json").write_text(json.dumps(GPT2))
    return [f"model.path={folder / 'gpt2.json'}", f"data.path={folder / 'text.txt'}", *SETTINGS]


def train_or_resume(_context: object, folder: Path, settings: list[str]) -> float:
    """Train up to `run.steps`, and return the next number of this rank's generator."""
    run = RunFolder(folder)
    recipe = resumed_recipe(run, settings)[0] if run.recipe.exists() else load_recipe("pretrain", settings)
    Trainer(recipe, run=run).fit()
    return torch.rand(()).item()


def step_records(folder: Path, rank: int) -> dict[int, StepRecord]:
    records, _ = read_records(RunFolder(folder).metrics(rank))
    return {record.step: record for record in records if isinstance(record, StepRecord)}


@pytest.mark.long
def test_other_layouts_keep_the_batch_and_share_dropout_only_within_a_tensor_group(pool: Pool, tmp_path: Path) -> None:
    run = tmp_path / "run"

    def train(folder: Path, *settings: str) -> list[float]:
        return pool.run(train_or_resume, 2, folder, list(settings), env={"XDG_CACHE_HOME": str(tmp_path / "cache")})

    train(run, *write_inputs(tmp_path), "run.steps=1", "parallel.shard=2")
    stored = load_run_recipe(RunFolder(run))
    assert (stored.batch.global_size, stored.batch.has_size, stored.step.accumulate) == (8, False, 1)

    undisturbed = Path(shutil.copytree(run, tmp_path / "undisturbed"))
    train(undisturbed, "run.steps=3", "parallel.shard=1", "parallel.tensor=2")
    train(run, "run.steps=2", "parallel.shard=1", "parallel.tensor=2")
    train(run, "run.steps=3")
    assert max_error(model_of(run), model_of(undisturbed)) == 0
    for step in (2, 3):
        assert step_records(run, 0)[step].loss == step_records(run, 1)[step].loss

    first, second = train(run, "run.steps=4", "parallel.tensor=1", "balance=off")
    assert first != second
    train(run, "run.steps=5", "parallel.pipeline=2")
    tokens = [sum(step_records(run, rank)[step].tokens or 0 for rank in (0, 1)) for step in range(1, 6)]
    assert tokens == [8 * 16] * 5


@pytest.mark.long
def test_an_automatic_layout_is_chosen_again_if_the_new_workers_cannot_form_it(tmp_path: Path) -> None:
    run = RunFolder(tmp_path / "run")
    settings = [*write_inputs(tmp_path), "run.folder=run", "run.steps=1", "workers=2", "parallel.shard=2"]
    first = run_cli(["train", "cluster", *(f"--set={each}" for each in settings)], cwd=tmp_path, deadline_s=200)
    assert first.code == 0, first.stderr
    resume = ["resume", "run", "--workers", "3", "--steps", "2"]
    assert run_cli(resume, cwd=tmp_path, deadline_s=200).code == 2  # The user has set this layout.

    decisions.record(run.decisions, step=0, choice=AUTO_CHOICE, value="2 x shard", reason="as if nothing else fitted")
    resumed = run_cli(resume, cwd=tmp_path, deadline_s=200)
    assert resumed.code == 0, resumed.stdout + resumed.stderr
    assert not load_run_recipe(run).parallel.auto
    assert sum(step_records(run.root, rank)[2].tokens or 0 for rank in range(3)) == 8 * 16
