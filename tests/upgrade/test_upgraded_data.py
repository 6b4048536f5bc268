"""A stored run continues on today's samples of its own data, and still refuses other data."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from trainingkit import Trainer
from trainingkit.config.recipe import load_run_recipe, save_recipe
from trainingkit.core.datainfo import UNUSED_TEST_SPLIT, DataInfo
from trainingkit.core.errors import DataError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import check_resumed_data
from trainingkit.recovery.reading import best_snapshot
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.run_data import open_run_data
from trainingkit.upgrade.data_position import EarlierData, upgrade_loop_state

RELEASED = Path(__file__).parents[1] / "released"


@pytest.fixture
def stored_run(tmp_path, monkeypatch):
    """Return a function that copies a stored run with its inputs. The cache is empty."""

    def copy(release, name):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "empty-cache"))
        monkeypatch.chdir(shutil.copytree(RELEASED / f"saved-{release}", tmp_path / "saved"))
        return RunFolder(Path(name).absolute())

    return copy


def newest_state(run):
    return json.loads((max(run.snapshots.glob("step-*")) / "rank-0.json").read_text())


@pytest.mark.parametrize(
    ("release", "name", "file"),
    [
        ("2ec2c02", "lora", "chats.jsonl"),
        ("2ec2c02", "lora-reasoning", "tools.jsonl"),
        ("2ec2c02", "lowrank", "text.txt"),
        ("7e1015a", "blank-questions", "questions.jsonl"),
        ("7e1015a", "tool-calls", "tools.jsonl"),
        ("83e14c14", "pretrain", "text.txt"),
        ("2ec7229a", "lora-defaults", "chats.jsonl"),
    ],
)
def test_a_stored_run_accepts_its_own_data_and_refuses_more_or_less(stored_run, release, name, file):
    run = stored_run(release, name)
    recipe = load_run_recipe(run)
    check_resumed_data(recipe, run)
    save_recipe(run, recipe)  # `resume --set` does this before it trains.
    check_resumed_data(recipe, run)
    lines = Path(file).read_text().splitlines(keepends=True)
    count = 1 if file.endswith(".jsonl") else len(lines) // 4
    for changed in (lines + lines[1 : 1 + count], lines[:1] + lines[1 + count :]):
        Path(file).write_text("".join(changed))
        with pytest.raises(DataError) as caught:
            check_resumed_data(recipe, run)
        assert caught.value.field == "data.path"


@pytest.mark.long
def test_a_run_with_more_samples_continues_at_the_same_fraction_of_its_epoch(stored_run):
    run = stored_run("2ec2c02", "lora-reasoning")
    before = newest_state(run)["feed"]["loader"]
    assert (before["samples"], before["length"]) == (16, 23)

    def resume():
        save_recipe(run, load_run_recipe(run))
        Trainer(str(run.recipe), [f"run.folder={run.root}", "run.epochs=1", "snapshot.keep=3"]).fit()
        loader = newest_state(run)["feed"]["loader"]
        return max(run.snapshots.glob("step-*")), loader["samples"], loader["length"]

    # Two steps of 4 samples complete the epoch of 23 that the schedule has planned.
    snapshot, samples, length = resume()
    assert (snapshot.name, samples, length) == ("step-00000006", 16 * 31 // 23 + 8, 31)
    shutil.rmtree(snapshot)  # The stored snapshot still fits, although the folder now describes today's samples.
    shutil.rmtree(run.journal, ignore_errors=True)
    assert resume() == (snapshot, samples, length)


def test_the_tokenizer_of_a_corpus_comes_from_the_run_folder(stored_run):
    run = stored_run("83e14c14", "pretrain")
    recipe = load_run_recipe(run)
    stored = json.loads((run.root / "preprocessing/tokenizer.json").read_text())
    unpinned = recipe.model_copy(update={"data": recipe.data | {"vocab_digest": None}})
    assert open_data(unpinned).info.tokenizer_sha256 != recipe.data["vocab_digest"]
    for each in (unpinned, recipe):
        tokenizer = json.loads(open_run_data(each, run).preprocessor.backend_tokenizer.to_str())
        assert (tokenizer["model"], tokenizer["pre_tokenizer"]) == (stored["model"], stored["pre_tokenizer"])


def test_the_chat_template_comes_from_the_run_folder(stored_run):
    run = stored_run("2ec2c02", "lora")
    recipe = load_run_recipe(run)
    samples = open_data(recipe).train
    template = Path("llama/chat_template.jinja")
    template.write_text("Another template. " + template.read_text())
    corpus = open_run_data(recipe, run)
    assert corpus.preprocessor.chat_template == (run.root / "preprocessing/chat_template.jinja").read_text()
    assert corpus.train.sample(0)["input_ids"].tolist() == samples.sample(0)["input_ids"].tolist()


def test_a_run_that_validated_on_its_test_split_accepts_only_the_same_training_rows():
    earlier = EarlierData(
        {"kind": "auto", "path": "rows", "preparation": 6},
        {"sha256": "earlier", "train_samples": 100, "validation_samples": 30},
    )
    today = DataInfo("rows", "language", "today", "", 95, 5, notes=(UNUSED_TEST_SPLIT,), rows_read=100)
    assert earlier.is_source_of(today)
    assert not earlier.is_source_of(replace(today, train_samples=96))
    assert not earlier.is_source_of(replace(today, notes=()))
    assert not replace(earlier, upgraded_sha256="accepted").is_source_of(today)


def test_the_position_keeps_whole_epochs_and_the_best_loss_is_reset():
    state = {"feed": {"loader": {"samples": 250, "length": 100}}, "kept": {"judge": {"best": 1.0, "worse": 1}}}
    info = DataInfo("rows", "language", "today", "", 40, 2)
    upgraded = upgrade_loop_state(state, info)
    assert upgraded["feed"]["loader"] == {"samples": 100, "length": 40}
    assert upgraded["kept"]["judge"]["best"] is None
    assert upgrade_loop_state(upgraded, info) == upgraded


@pytest.mark.long
def test_the_best_snapshot_outlives_a_reset_of_the_best_loss(stored_run):
    run = stored_run("2ec2c02", "lora")

    def resume(*settings):
        save_recipe(run, load_run_recipe(run))
        kept = ["snapshot.keep=1", "snapshot.keep_best=true", "eval.every=1"]
        Trainer(str(run.recipe), [f"run.folder={run.root}", *kept, *settings]).fit()
        best = best_snapshot(run.snapshots)
        assert best is not None
        return best[0].path

    earlier_best = resume("run.epochs=1")
    later_best = resume("run.epochs=2", "eval.samples=7")
    assert later_best != earlier_best and earlier_best.is_dir()
