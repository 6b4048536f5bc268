"""Retired recipe keys are accepted, and the recipes of all releases load with the model that they describe."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.config import schema
from trainingkit.config.local_settings import flatten
from trainingkit.config.recipe import load_kit_config, load_recipe, resolved_text
from trainingkit.core import toml
from trainingkit.upgrade.recipes import RETIRED_KEYS, upgrade_recipe

RELEASED = Path(__file__).parents[1] / "released"
STORED = sorted(RELEASED.glob("saved*/**/recipe.toml"))


@pytest.fixture(autouse=True)
def forget_notes() -> None:
    schema._note_retired_keys.cache_clear()


def test_retired_keys_change_nothing_and_get_one_note(capsys: pytest.CaptureFixture[str]) -> None:
    recipe = load_recipe("default", [f"{key}=1" for key in RETIRED_KEYS])
    assert resolved_text(recipe) == resolved_text(load_recipe("default"))
    (note,) = capsys.readouterr().err.splitlines()
    assert all(key in note for key in RETIRED_KEYS)


def test_a_script_may_set_a_retired_key(capsys: pytest.CaptureFixture[str]) -> None:
    assert load_kit_config({"run": {"fused_version": 3, "seed": 7}}) == load_kit_config({"run": {"seed": 7}})
    assert "run.fused_version" in capsys.readouterr().err


@pytest.mark.parametrize(("settings", "frozen"), [([], "exact"), (["precision.frozen=fp32"], "fp32")])
def test_a_recipe_that_ruled_out_int8_still_does(settings: list[str], frozen: str) -> None:
    assert load_recipe("default", ["precision.auto_int8=false", *settings]).precision.frozen == frozen


def test_a_recipe_of_today_stays_unchanged(tmp_path: Path) -> None:
    (path := tmp_path / "recipe.toml").write_text(resolved_text(load_recipe("default", ["optimizer.kind=muon"])))
    assert upgrade_recipe(toml.load(path)) == toml.load(path)


def test_stored_recipes_keep_their_values_and_need_only_one_upgrade() -> None:
    assert len(STORED) > 40
    for path in STORED:
        stored = toml.load(path)
        upgraded = upgrade_recipe(stored)
        changed = {key for key, value in flatten(stored).items() if flatten(upgraded).get(key) != value}
        assert changed <= {*RETIRED_KEYS, "precision.frozen", "sync.max_ratio", "sync.min_density"}, path
        assert upgrade_recipe(upgraded) == upgraded, path


@pytest.mark.parametrize(
    ("run", "expected"),
    [
        ("saved/plain", {"data.preprocessing": "plain", "data.raw": True, "sync.max_ratio": None}),
        ("saved/pipeline", {"parallel.boundary": "none", "parallel.tied_rows": False, "model.init": "eager"}),
        ("saved-2ec2c02/lora", {"precision.frozen": "exact", "lora.train_tokens": False}),
        ("saved-7e1015a/global-batch", {"precision.frozen": "exact"}),
        ("saved-83e14c14/pretrain", {"precision.frozen": "auto"}),
    ],
)
def test_a_stored_run_gets_no_other_model_and_no_lossy_default(run: str, expected: dict[str, object]) -> None:
    upgraded = flatten(upgrade_recipe(toml.load(RELEASED / run / "recipe.toml")))
    assert {key: upgraded.get(key) for key in expected} == expected
