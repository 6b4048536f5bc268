"""A plan is a file that `trainingkit train --plan` runs."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from parallel.mesh_runs import write_recipe
from ranks.cli import run_cli
from trainingkit.cli.recipe_options import plan_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.parallel.section import ParallelSection
from trainingkit.planner.launch import obstacle, recipe_settings

PLAN = "plan --model gpt2 --cluster h100:1x4 --seq 16 --global-batch 8 -o plan.toml --fix"


@given(
    tp=st.sampled_from([1, 2, 4]),
    pp=st.sampled_from([1, 2, 4]),
    dp=st.sampled_from([1, 2, 4, 8]),
    micro=st.sampled_from([1, 2, 4]),
    shard=st.sampled_from([0, 1, 3]),
    cp=st.sampled_from([1, 2]),
)
def test_plan_settings_preserve_world_size_and_global_batch(
    tp: int, pp: int, dp: int, micro: int, shard: int, cp: int
) -> None:
    degrees = {"tp": tp, "pp": pp, "dp": dp, "cp": cp, "ep": 1, "micro_batch": micro, "shard": shard, "shard_group": 0}
    rest = {"schedule": "1f1b", "virtual": 1, "recompute": "none", "codec": "none", "every": 1}
    batch = dp * micro * 4
    assert obstacle({**degrees, **rest}) is None
    settings = recipe_settings({"layout": {**degrees, **rest}, "job": {"global_batch": batch}})
    mesh = check(ParallelSection, settings["parallel"]).degrees(settings["workers"])
    assert mesh.ranks == tp * pp * dp * cp
    assert mesh.data_ranks * settings["batch"]["size"] * settings["step"]["accumulate"] == batch


@pytest.mark.parametrize("layout", ["tp=1,pp=2,dp=2,schedule=1f1b,shard=0,micro_batch=2"])
def test_train_runs_a_plan_file(tmp_path: Path, layout: str) -> None:
    recipe = write_recipe(tmp_path, steps=2)
    planned = run_cli([*PLAN.split(), layout], cwd=tmp_path, deadline_s=60)
    assert planned.code == 0, planned.stderr
    assert "`trainingkit train RECIPE --plan FILE` runs this layout." in planned.stdout
    words = ["train", str(recipe), "--plan", "plan.toml", "--set", 'run.folder="run"']
    trained = run_cli(words, cwd=tmp_path, deadline_s=110)
    assert trained.code == 0, trained.stderr
    kept = tomllib.loads((tmp_path / "run" / "recipe.toml").read_text())
    assert kept["workers"] == 4
    assert kept["batch"]["global"] == 8
    assert kept["parallel"]["pipeline"] == 2
    assert (tmp_path / "run" / "report.html").exists()


def test_a_missing_plan_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="The plan cannot be read: No such file"):
        plan_overrides(str(tmp_path / "plan.toml"))
