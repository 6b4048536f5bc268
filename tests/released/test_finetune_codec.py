"""Commands that were written when the finetune recipe had a fixed codec still get that codec."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from trainingkit.config.recipe import (
    inherited_settings,
    load_kit_config,
    read_recipe,
    save_recipe,
    with_stored_defaults,
)
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import start

INT4 = "all|int4(block=64)"


@pytest.mark.parametrize(
    ("name", "settings", "codec"),
    [
        ("finetune", "", "auto"),
        ("finetune", "sync.normalise=true", INT4),
        ("finetune", "sync.warmup_steps=0", INT4),
        ("finetune", "sync.normalise=true sync.codec=auto", "auto"),
        ("lan-100mbit", "sync.normalise=true", "auto"),
    ],
)
def test_codec_specific_settings_select_a_fixed_codec(name: str, settings: str, codec: str) -> None:
    assert read_recipe(name, settings.split()).sync.codec == codec


def test_extending_finetune_with_codec_specific_settings_selects_int4(tmp_path: Path) -> None:
    (tmp_path / "base.toml").write_text('extends = "finetune"\n[sync]\nnormalise = true\n')
    (own := tmp_path / "own.toml").write_text('extends = "base.toml"\n')
    assert read_recipe(str(own)).sync.codec == load_kit_config(own).sync.codec == INT4
    assert load_kit_config({"extends": "finetune", "sync": {"warmup_steps": 5}}).sync.codec == INT4


@pytest.mark.parametrize(("settings", "codec"), [([], INT4), (["sync.codec=auto"], "auto")])
def test_a_stored_run_keeps_its_codec(tmp_path: Path, settings: list[str], codec: str) -> None:
    (run := RunFolder(tmp_path / "run")).create()
    given = [f"model.path={tmp_path}", f"data.path={tmp_path}", f"run.folder={run.root}"]
    save_recipe(run, read_recipe("finetune", [*given, "sync.codec=all|int4"]))
    (run.snapshots / "step-00000001").mkdir(parents=True)
    given += settings
    recipe = with_stored_defaults(read_recipe("finetune", given), run, inherited=inherited_settings("finetune", given))
    assert recipe.sync.codec == codec
    with mock.patch.object(start, "has_snapshots"), mock.patch.object(start, "resume_run") as resume_run:
        start.start_or_resume("finetune", given, None, mock.Mock())
    assert read_recipe(str(run.recipe), resume_run.call_args.args[1]).sync.codec == codec
