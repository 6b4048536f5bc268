"""Plans for a pretrained LoRA recipe and from its real run folder. No assertion depends on the measured times."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import pytest

from ranks.cli import run_cli
from support.latest_steps import latest_steps
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.cli.recipe_options import plan_overrides
from trainingkit.config.recipe import load_recipe, read_recipe
from trainingkit.core import toml
from trainingkit.core.errors import RunFolderError
from trainingkit.core.records import StartRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.planner import plan
from trainingkit.planner.calibration import calibrate
from trainingkit.planner.cost.update import bytes_per_parameter
from trainingkit.planner.output import plan_table, train_options
from trainingkit.trainer.setup.planning import fixed_level, observe_run, plan_recipe

pytestmark = pytest.mark.long

INT4 = "sync.codec=all|int4"
SLOW = {"gpu": "t4", "nodes": 2, "per_node": 1, "node_gbit": 0.001}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    """Fine-tune for eight steps on two workers with int4 compression, and return the run folder."""
    folder = tmp_path_factory.mktemp("calibration")
    model, data = tiny_chat_model(folder / "model"), write_chats(folder / "chats.jsonl")
    words = ["train", "finetune", "--model", str(model), "--data", str(data), "--workers", "2"]
    for setting in ("run.steps=8", "run.folder=run", "run.device=cpu", "balance=off", "lora.rank=128", INT4):
        words += ["--set", setting]
    done = run_cli(words, cwd=folder, deadline_s=300)
    assert done.code == 0, done.stderr
    return RunFolder(folder / "run")


def test_planner_job_matches_the_recorded_parameter_count_and_traffic(run: RunFolder) -> None:
    observed, (records, _) = observe_run(run), read_records(run.metrics(0))
    trained = next(each for each in records if isinstance(each, StartRecord)).model["trainable"]
    assert observed.job.trainable.parameters == trained
    sent = trained * bytes_per_parameter(observed.job, observed.layout)
    assert sent == pytest.approx(latest_steps(records)[-1].wire_bytes, rel=0.05)
    assert [len(rank) for host in observed.hosts for rank in host.ranks] == [6, 6]


def test_calibrate_option_works_alone_and_preserves_recipe_settings(run: RunFolder, tmp_path: Path) -> None:
    done = run_cli(["plan", "--calibrate", str(run.root), "--json", "-o", "plan.toml"], cwd=tmp_path, deadline_s=300)
    assert done.code == 0, done.stderr
    assert any(line.startswith("Calibrated on 6 steps") for line in json.loads(done.stdout)["reasons"])
    before, after = (read_recipe(str(run.recipe), each) for each in ([], plan_overrides(str(tmp_path / "plan.toml"))))
    assert (after.sync, after.lora, after.workers) == (before.sync, before.lora, 2)


def test_calibration_accepts_metrics_of_one_rank_and_refuses_short_runs(run: RunFolder, tmp_path: Path) -> None:
    own = RunFolder(shutil.copytree(run.root, tmp_path / "run"))
    own.metrics(0).unlink()
    cluster = calibrate(observe_run(own))
    assert cluster.devices == 2
    assert "1 of 2 ranks" in cluster.calibration.notes[-1]
    for lines in (4, 0):
        own.metrics(1).write_text("".join(run.metrics(1).read_text().splitlines(keepends=True)[:lines]))
        with pytest.raises(RunFolderError, match="too short"):
            observe_run(own)


def test_a_recipe_is_planned_with_its_adapters_and_codec(run: RunFolder) -> None:
    def find_best_plan(*overrides: str):
        return plan_recipe(load_recipe(str(run.recipe), overrides), SLOW, fix="dp=2,shard=0").best

    full, lora, local = (
        find_best_plan("lora.rank=0"),
        find_best_plan("lora.rank=1"),
        find_best_plan("lora.rank=0", "sync.codec=every(8)"),
    )
    assert lora.time.exchange_s < full.time.exchange_s / 4
    assert local.time.exchange_s == pytest.approx(full.time.exchange_s / 8, rel=0.05)


def test_printed_options_and_plan_files_give_the_planned_recipe(run: RunFolder, tmp_path: Path) -> None:
    alternatives = plan("gpt2", "rtx4090:2x2", global_batch=64, link="10mbit").alternatives()
    assert len(alternatives) == 7
    for each in alternatives:
        layout, words = each.plan.layout, shlex.split(train_options(each.plan))
        printed = [value for option, value in zip(words[::2], words[1::2], strict=True) if option == "--set"]
        (tmp_path / "plan.toml").write_text(toml.dump(plan_table(each.plan)))
        stored = plan_overrides(str(tmp_path / "plan.toml"), each.plan.cluster.host_count)
        recipe = read_recipe(str(run.recipe), [f"workers={words[words.index('--workers') + 1]}", *printed])
        assert recipe == read_recipe(str(run.recipe), stored)
        mesh, level = recipe.degrees(recipe.workers * each.plan.cluster.host_count), fixed_level(recipe.sync.codec)
        assert recipe.batch.global_size == recipe.samples_per_step(mesh.data_ranks) == 64
        assert recipe.lora.rank == each.plan.job.lora_rank
        assert layout.codec == "none" or recipe.sync.compresses_embeddings == ("embeddings" in each.name)
        assert mesh.replicate == 1 or (level.codec, level.every, level.tau) == (layout.codec, layout.every, layout.tau)
