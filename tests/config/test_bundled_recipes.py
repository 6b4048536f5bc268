"""Every bundled recipe loads, and those for slow links have the settings that their comments describe."""

from __future__ import annotations

import pytest

from trainingkit.cli.train import train
from trainingkit.config.recipe import bundled_recipes, load_kit_config, load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import parse_every


def test_the_help_names_every_bundled_recipe():
    assert all(name in (train.__doc__ or "") for name in bundled_recipes())


@pytest.mark.parametrize("name", sorted(bundled_recipes()))
def test_bundled_recipe_loads_and_starts_with_a_comment(name, tmp_path):
    (tmp_path / "text.txt").write_text("one line of text\n" * 200)
    inputs = {"finetune": ("model", "data"), "pretrain": ("data",), "cluster": ("data",)}.get(name, ())
    recipe = load_recipe(name, [f"{section}.path={tmp_path}" for section in inputs])
    assert recipe.name == name
    text = bundled_recipes()[name].read_text(encoding="utf-8")
    assert text.startswith("# ")
    assert max(len(line) for line in text.splitlines()) <= 130


def test_slow_link_recipe_ends_on_a_round_boundary():
    recipe = load_recipe("wan-10mbit")
    assert recipe.run.steps is not None
    assert recipe.run.steps % parse_every(recipe.sync.codec).every.steps == 0
    assert recipe.optimizer["kind"] == "muon"


def test_datacentre_recipe_limits_compression_and_lan_recipe_does_not():
    datacentre, lan = load_recipe("datacentre"), load_recipe("lan-100mbit")
    assert datacentre.sync.codec == lan.sync.codec == "auto"
    assert datacentre.sync.max_ratio == 2.0 and lan.sync.max_ratio is None
    assert datacentre.sync.timeout_s < lan.sync.timeout_s


def test_attach_settings_can_extend_a_bundled_recipe(tmp_path):
    """Tables that `attach` does not support are ignored in the bundled recipe, but refused in the user's file."""
    config = tmp_path / "kit.toml"
    config.write_text('extends = "wan-10mbit"\n[run]\nsteps = 16\n')
    found, recipe = load_kit_config(config), load_recipe("wan-10mbit")
    assert (found.sync, found.snapshot, found.run.steps) == (recipe.sync, recipe.snapshot, 16)
    assert found.step.clip_norm == 0.0, "what nobody asks for stays as the script has it"
    assert load_kit_config({"extends": "wan-10mbit", "run": {"steps": 16}}) == found
    config.write_text('extends = "wan-10mbit"\n[optimizer]\nlr = 0.1\n')
    with pytest.raises(ConfigError) as caught:
        load_kit_config(config)
    assert caught.value.field == "optimizer"
    config.write_text('extends = "wan-10mbot"\n')
    with pytest.raises(ConfigError) as caught:
        load_kit_config(config)
    assert caught.value.next_step == 'Did you mean extends = "wan-10mbit"?'


def test_attach_inherits_the_global_batch_of_settings_but_not_of_a_recipe(tmp_path):
    (tmp_path / "base.toml").write_text("[batch]\nglobal = 6\n")
    for text, expected in [('"base.toml"', 6), ('"finetune"', None), ('"wan-10mbit"\nbatch.global = 5', 5)]:
        (tmp_path / "kit.toml").write_text(f"extends = {text}\n")
        assert load_kit_config(tmp_path / "kit.toml").batch.global_size == expected
