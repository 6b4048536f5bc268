"""A stored run keeps the length, the random base and the sizes that its release gave it."""

import json

import pytest

from trainingkit.config.changed_settings import script_setting_changes
from trainingkit.config.recipe import load_recipe, save_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import parse_bytes
from trainingkit.upgrade.inputs import upgrade_inputs
from trainingkit.upgrade.recipes import upgrade_recipe


def write_json(path, value):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))


def stored_recipe(base):
    return {"model": {"kind": "hf", "path": str(base)}, "data": {"kind": "auto"}, "lora": {"rank": 8}}


@pytest.mark.parametrize(
    ("notes", "seq_len"), [(["Truncated 20 rows to 1024 tokens (data.seq_len)."], 1024), ([], None)]
)
def test_a_stored_run_keeps_its_length_and_may_cut_rows(tmp_path, notes, seq_len):
    run = RunFolder(tmp_path / "run")
    write_json(run.root / "preprocessing/data_info.json", {"notes": notes})
    recipe = upgrade_recipe(upgrade_inputs(stored_recipe(tmp_path), run))
    assert recipe["data"].get("seq_len") == seq_len and recipe["data"]["truncate"]
    assert upgrade_inputs(recipe, run) == recipe


@pytest.mark.parametrize("kind", ["auto", "text", "hf"])
def test_a_recipe_without_a_length_resumes_with_the_stored_one(tmp_path, kind):
    run = RunFolder(tmp_path / "run")
    (run.snapshots / "step-00000001").mkdir(parents=True)
    settings = [f"model.path={tmp_path}", f"data.kind={kind}", f"data.path={tmp_path}", f"run.folder={run.root}"]
    save_recipe(run, load_recipe("finetune", [*settings, "data.seq_len=256"]))
    recipe = load_recipe("finetune", settings)
    assert recipe.data_section().seq_len == 256
    assert script_setting_changes(run, recipe) == []


def test_a_stored_run_on_bytes_keeps_them(tmp_path):
    run = RunFolder(tmp_path / "run")
    notes = ["base has no tokenizer, so bytes are used as token ids."]
    write_json(run.root / "preprocessing/data_info.json", {"notes": notes})
    recipe = stored_recipe(tmp_path) | {"data": {"kind": "text", "preprocessing": "model"}}
    assert upgrade_inputs(recipe, run)["data"]["preprocessing"] == "plain"


@pytest.mark.parametrize(("omitted", "from_scratch"), [({}, True), ({"lm_head.weight": "digest"}, False)])
def test_a_base_without_weights_is_random_only_if_the_snapshot_holds_it(tmp_path, omitted, from_scratch):
    run = RunFolder(tmp_path / "run")
    write_json(run.snapshots / "step-000001/shared.json", {"step": 1, "pretrained": omitted})
    assert upgrade_inputs(stored_recipe(tmp_path), run)["model"].get("from_scratch", False) == from_scratch


@pytest.mark.parametrize(
    ("size", "n_bytes"),
    [("1,5 gigabytes", 1.5e9), ("64,000 kB", 64e6), ("0,125GB", 125e6), ("1'000'000", 1e6), ("2GiB", 2**31)],
)
def test_loosely_written_sizes_keep_their_value(tmp_path, size, n_bytes):
    recipe = upgrade_inputs({"memory": {"budget": size}}, RunFolder(tmp_path))
    assert parse_bytes(recipe["memory"]["budget"], field="budget") == n_bytes
