"""A repeated command keeps the settings that its stored run has derived."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from trainingkit.config.recipe import KitConfig, inherits_global_batch, read_recipe
from trainingkit.config.saved import save_recipe, with_stored_defaults
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import start


def stored_run(folder: Path, config: KitConfig) -> RunFolder:
    (run := RunFolder(folder)).create()
    save_recipe(run, config)
    (run.snapshots / "step-00000001").mkdir(parents=True)
    return run


@pytest.mark.parametrize(("layout", "data_ranks"), [("parallel.shard=2", 2), ("parallel.pipeline=2", 1)])
def test_a_model_parallel_run_keeps_its_global_batch(tmp_path: Path, layout: str, data_ranks: int) -> None:
    given = [f"model.path={tmp_path}", f"data.path={tmp_path}", f"run.folder={tmp_path / 'run'}", layout]
    stored = read_recipe("finetune", [*given, "batch.packing=off"]).with_mesh_batches(data_ranks)
    assert stored.step.accumulate > 1
    run = stored_run(tmp_path / "run", stored)
    recipe = with_stored_defaults(
        read_recipe("finetune", given), run, inherits_batch=inherits_global_batch("finetune", given)
    )
    assert recipe.samples_per_step(data_ranks) == 16
    with mock.patch.object(start, "has_snapshots"), mock.patch.object(start, "resume_run") as resume_run:
        start.start_or_resume("finetune", given, None, mock.Mock())
    assert read_recipe(str(run.recipe), resume_run.call_args.args[1]).samples_per_step(data_ranks) == 16
