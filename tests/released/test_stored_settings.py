"""A repeated command or script keeps the settings that its stored run has derived or implies."""

from __future__ import annotations

import re
from pathlib import Path
from unittest import mock

import pytest

from ranks import Context, Pool
from trainingkit.config.changed_settings import script_setting_changes
from trainingkit.config.recipe import KitConfig, inherited_settings, load_kit_config, read_recipe
from trainingkit.config.saved import save_recipe, with_stored_defaults
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import start
from trainingkit.trainer.loop.topology import agree_on_owners
from trainingkit.trainer.session.agreement import settings_fingerprint


def stored_run(folder: Path, config: KitConfig) -> RunFolder:
    (run := RunFolder(folder)).create()
    save_recipe(run, config)
    (run.snapshots / "step-00000001").mkdir(parents=True)
    return run


@pytest.mark.parametrize(("layout", "data_ranks"), [("parallel.shard=2", 2), ("parallel.pipeline=2", 1)])
def test_a_model_parallel_run_keeps_its_global_batch(tmp_path: Path, layout: str, data_ranks: int) -> None:
    given = [f"model.path={tmp_path}", f"data.path={tmp_path}", f"run.folder={tmp_path / 'run'}", layout]
    stored = read_recipe("finetune", [*given, "parallel.fast_step=false"]).with_mesh_batches(data_ranks)
    assert stored.step.accumulate > 1
    run = stored_run(tmp_path / "run", stored)
    recipe = with_stored_defaults(read_recipe("finetune", given), run, inherited=inherited_settings("finetune", given))
    assert recipe.samples_per_step(data_ranks) == 16
    with mock.patch.object(start, "has_snapshots"), mock.patch.object(start, "resume_run") as resume_run:
        start.start_or_resume("finetune", given, None, mock.Mock())
    assert read_recipe(str(run.recipe), resume_run.call_args.args[1]).samples_per_step(data_ranks) == 16


@pytest.mark.parametrize(("fused", "expected"), [("on", (1, False)), ("off", (5, True))])
def test_resumed_script_keeps_the_stored_fused_kernel_version(
    tmp_path: Path, fused: str, expected: tuple[int, bool]
) -> None:
    settings = {"folder": str(tmp_path / "run"), "fused_kernels": fused}
    run = stored_run(tmp_path / "run", load_kit_config({"run": settings}))
    run.recipe.write_text(re.sub(r"(?m)^(# crc32|fused_version =|fused_sampling =).*\n", "", run.recipe.read_text()))
    resumed = load_kit_config({"run": settings})
    assert (resumed.run.fused_version, resumed.precision.fused_sampling) == expected
    assert not script_setting_changes(run, resumed)
    assert load_kit_config({"run": settings | {"fused_version": 2}}).run.fused_version == 2


def agreed_owners(context: Context, folders: list[str]) -> str:
    config = load_kit_config({"run": {"folder": folders[context.rank]}})
    session = mock.Mock(world_size=context.world_size, control_group=context.group)
    return agree_on_owners(config, session, mock.Mock()).sync.owners


def test_resumed_script_keeps_equal_shards_even_on_hosts_with_empty_folders(pool: Pool, tmp_path: Path) -> None:
    old, new, empty = (str(tmp_path / name) for name in ("old", "new", "empty"))
    run, _ = (stored_run(Path(each), load_kit_config({"run": {"folder": each}})) for each in (old, new))
    run.recipe.write_text(re.sub(r"(?m)^(# crc32|owners =).*\n", "", run.recipe.read_text()))
    resumed, fresh = (load_kit_config({"run": {"folder": each}}) for each in (old, empty))
    assert not script_setting_changes(run, resumed)
    assert settings_fingerprint(resumed) == settings_fingerprint(fresh)
    assert pool.run(agreed_owners, 3, [empty, old, empty]) == ["all"] * 3
    assert pool.run(agreed_owners, 3, [empty, new, empty]) == ["auto"] * 3
    assert load_kit_config({"run": {"folder": old}, "sync": {"owners": "auto"}}).sync.owners == "auto"
