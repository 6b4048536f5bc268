"""Whole runs on task data: every parallel layout trains the same model, and older runs keep their preprocessing."""

import re

import pytest

from ranks.cli import run_cli
from support.pretrained import write_chats
from trainingkit.trainer.trained.load import evaluate_run
from trainingkit.trainer.trainer import Trainer

COMMON = ["run.steps=3", "run.device=cpu", "run.threads=1", "precision.compute=fp32", "lora.rank=0", "sync.codec=none"]
LAYOUTS = {
    "replicas": ["batch.size=4", "step.accumulate=2"],
    "shards": ["parallel.shard=2"],
    "pipeline": ["parallel.pipeline=2", "parallel.micro_batches=4"],
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_two_worker_chat_finetuning_matches_one_worker(layout, models, tmp_path) -> None:
    settings = [*COMMON, f"model.path={models['decoder']}", f"data.path={write_chats(tmp_path / 'chats.jsonl')}"]
    settings += ["optimizer.kind=sgd", "optimizer.lr=0.05", "step.clip_norm=0", "schedule.kind=constant"]
    alone = Trainer("finetune", [*settings, f"run.folder={tmp_path / 'alone'}"]).fit()
    options = [
        f"--set={each}" for each in (*settings, *LAYOUTS[layout], "workers=2", "run.folder=two", "eval.answers=0")
    ]
    result = run_cli(["train", "finetune", *options], cwd=tmp_path, deadline_s=180)
    assert result.code == 0, result.stderr
    assert evaluate_run(tmp_path / "two")["metrics"] == pytest.approx(alone.metrics, abs=1e-4)
    assert "24 read, 0 dropped, 0 truncated" in result.stdout and "[[It is on shelf" in result.stdout


def test_a_stored_run_without_the_preprocessing_key_still_uses_bytes(models, tmp_path) -> None:
    (tmp_path / "book.txt").write_text("".join(f"It is parcel {number}.\n" for number in range(100)))
    data = ["data.kind=text", f"data.path={tmp_path / 'book.txt'}", "data.seq_len=16", "data.preprocessing=plain"]
    result = Trainer(
        "finetune", [*COMMON, *data, f"model.path={models['decoder']}", f"run.folder={tmp_path}/run"]
    ).fit()
    older, removed = re.subn(r"(?m)^(# crc32|preprocessing =).*\n", "", result.run.recipe.read_text())
    result.run.recipe.write_text(older)
    assert removed == 2 and evaluate_run(result.run.root)["metrics"] == pytest.approx(result.metrics)


@pytest.mark.slow
def test_a_dry_run_shows_the_rows_and_the_loss_tokens(models, tmp_path) -> None:
    options = ["--model", str(models["decoder"]), "--data", str(write_chats(tmp_path / "chats.jsonl")), "--dry-run"]
    result = run_cli(["train", "finetune", *options], cwd=tmp_path, deadline_s=180)
    assert result.code == 0, result.stderr
    for shown in ("columns used: 'messages'; ignored: 'id'", "24 read", "[[It is on shelf", "5 steps"):
        assert shown in result.stdout
