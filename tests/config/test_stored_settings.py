"""A stored run keeps its samples per step, whatever layout it resumes in."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest

from trainingkit.config.changed_settings import resumed_recipe
from trainingkit.config.recipe import Recipe, inherits_global_batch, load_recipe, read_recipe, resolved_text
from trainingkit.config.saved import with_stored_defaults
from trainingkit.core.records import StartRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import start


def stored_run(folder: Path, text: str, *, ranks: int) -> RunFolder:
    (run := RunFolder(folder)).create()
    run.recipe.write_text(text)
    (run.snapshots / "step-00000001").mkdir(parents=True)
    record = StartRecord(1, 0.0, 0, ranks, "host", 1, 1, 0, None)
    run.metrics(0).write_text(json.dumps({"kind": "start", **vars(record)}) + "\n")
    return run


def as_stored_by_0_8(recipe: Recipe, ranks: int) -> str:
    """Return the recipe with one rank's micro-batches in place of `batch.global`, and without `parallel.context`."""
    derived = recipe.with_mesh_batches(recipe.degrees(ranks).data_ranks)
    return resolved_text(derived).replace("context = 1\n", "")


@pytest.mark.parametrize("layout", ["parallel.shard=2", "parallel.pipeline=2"])
@pytest.mark.parametrize("packing", ["auto", "off"])
def test_an_earlier_model_parallel_run_keeps_its_global_batch(tmp_path: Path, layout: str, packing: str) -> None:
    given = [f"model.path={tmp_path}", f"data.path={tmp_path}", f"run.folder={tmp_path / 'run'}", layout]
    given.append(f"batch.packing={packing}")
    run = stored_run(tmp_path / "run", as_stored_by_0_8(read_recipe("finetune", given), 2), ranks=2)
    inherits_batch = inherits_global_batch("finetune", given)
    repeated = with_stored_defaults(read_recipe("finetune", given), run, inherits_batch=inherits_batch)
    with mock.patch.object(start, "has_snapshots"), mock.patch.object(start, "resume_run") as resume_run:
        start.start_or_resume("finetune", given, None, mock.Mock())
    requeued, _ = resumed_recipe(run, resume_run.call_args.args[1])
    reshaped, _ = resumed_recipe(run, ["parallel.shard=1", "parallel.pipeline=1", "parallel.tensor=2"])
    for recipe in (repeated, requeued, reshaped):
        assert [recipe.samples_per_step(recipe.degrees(ranks).data_ranks) for ranks in (2, 4, 8)] == [16] * 3


@pytest.mark.parametrize(
    ("before", "changes", "samples"),
    [
        ([], ["parallel.tensor=2"], 64),
        (["parallel.pipeline=2"], ["parallel.pipeline=1", "parallel.shard=4"], 32),
        ([], ["parallel.tensor=2", "batch.size=4"], 16),
    ],
)
def test_a_batch_per_worker_keeps_its_total_in_another_layout_unless_it_is_set(
    tmp_path: Path, before: list[str], changes: list[str], samples: int
) -> None:
    stored = load_recipe("default", ["workers=4", "batch.size=8", "step.accumulate=2", *before])
    run = stored_run(tmp_path, resolved_text(stored), ranks=4)
    for _ in range(2):  # A requeued job repeats its command.
        recipe, _ = resumed_recipe(run, ["batch.size=8", *changes])
        assert recipe.samples_per_step(recipe.degrees(4).data_ranks) == samples
        run.recipe.write_text(resolved_text(recipe))
