"""`eval`, `export` and `report` of one small run, and training with one process through the command line."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from cli_inside import Command
from cli_runs import TINY, losses

from trainingkit.core.outcome import read as read_outcomes
from trainingkit.core.records import EvalRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trained.load import evaluate_run

ALONE = ("--workers", "1", "--set", "run.threads=1", "--set", "precision.compute=fp32", "--set", "eval.samples=0")


@pytest.fixture
def run(command: Command, tmp_path: Path) -> RunFolder:
    """Train for six steps, and return the run folder."""
    folder = RunFolder(tmp_path / "run")
    ended = command("train", TINY, *ALONE, "--set", "run.steps=6", "--set", f"run.folder={folder.root}", *SMALL)
    assert ended.code == 0, ended.stderr
    assert ended.stdout.splitlines()[-2:] == ["Run:  run", "Page: run/report.html"]
    assert ended.stdout.index("  trainingkit watch run\n") < ended.stdout.index("step 1/6")
    return folder


SMALL = ("--set", "data.kind=text", "--set", "data.path=words.txt", "--set", "data.seq_len=32")


@pytest.fixture(autouse=True)
def words(tmp_path: Path) -> None:
    """Write the training text to `words.txt`."""
    (tmp_path / "words.txt").write_text("".join(f"the number {n} and its square {n * n}\n" for n in range(300)))


def test_an_evaluation_reports_its_progress(run: RunFolder) -> None:
    updates = []
    count = evaluate_run(run.root, samples=9, show=updates.append)["samples"]
    assert {update.part for update in updates} == {f"Evaluating {count} samples (--samples N takes fewer)"}
    fractions = [update.done for update in updates]
    assert fractions == sorted(set(fractions)) and fractions[0] == 0 < fractions[-1] < 1


def test_eval_export_and_report_agree_with_training(command: Command, run: RunFolder, tmp_path: Path) -> None:
    assert sorted(losses(run.root)) == [1, 2, 3, 4, 5, 6]
    assert read_outcomes(run)[0].status == "done"
    during = [r for r in read_records(run.metrics(0))[0] if isinstance(r, EvalRecord)][-1]

    shown = json.loads(command("eval", run.root, "--json").stdout)
    assert shown["step"] == 6 and shown["samples"] == during.samples
    assert shown["metrics"] == during.metrics
    line = command("eval", run.root).stdout
    assert line.startswith(f"step 6  loss {during.metrics['loss']:.4f}")
    assert json.loads(command("eval", run.root, "--json", "--step", 4).stdout)["metrics"] != shown["metrics"]
    assert json.loads(command("eval", run.root, "--json", "--samples", 3).stdout)["samples"] == 3

    exported = command("export", run.root, tmp_path / "model")
    assert exported.stdout == f"Model of step 6: {tmp_path / 'model'}\n"
    assert exported_loss(tmp_path / "model", run) == pytest.approx(during.metrics["loss"], rel=1e-6)
    again = command("export", run.root, tmp_path / "model")
    assert again.code == 2 and "The output folder is not empty" in again.stderr
    onto_file = command("export", run.root, tmp_path / "model/config.json")
    assert onto_file.code == 2 and "existing file" in onto_file.stderr and "remove" not in onto_file.stderr

    page = command("report", run.root, "--output", tmp_path / "page.html")
    assert page.stdout == f"The page is {tmp_path / 'page.html'}\n"
    assert (tmp_path / "page.html").read_text().lstrip().lower().startswith("<!doctype html>")


def exported_loss(folder: Path, run: RunFolder) -> float:
    """Return the exported model's mean loss per token over all validation windows."""
    from transformers import AutoModelForCausalLM

    from trainingkit.config.recipe import load_run_recipe
    from trainingkit.data.batch import eval_batches

    model = AutoModelForCausalLM.from_pretrained(folder)
    model.eval()
    total = weight = 0.0
    with torch.no_grad():
        for batch in eval_batches(load_run_recipe(run).data_section().open().validation, 2):
            total += float(model(**batch).loss) * batch["labels"].numel()
            weight += batch["labels"].numel()
    return total / weight


def test_resuming_a_finished_run_changes_nothing(command: Command, run: RunFolder) -> None:
    before = losses(run.root)
    ended = command("resume", run.root)
    assert ended.code == 0, ended.stderr
    assert "Nothing left to do: step 6 is done, and run.steps is 6. Raise it to train further." in ended.stdout
    assert losses(run.root) == before


def test_early_stop_persists_across_resume(command: Command, tmp_path: Path) -> None:
    stop = (
        "--set",
        "eval.every=1",
        "--set",
        "eval.patience=2",
        "--set",
        "optimizer.lr=1e-30",
        "--set",
        "run.folder=run",
    )
    ended = command("train", TINY, *ALONE, *SMALL, *stop)
    assert ended.code == 0, ended.stderr
    assert "No better loss in 2 evaluations: stopping here." in ended.stdout
    steps = losses(tmp_path / "run")
    assert len(steps) < 12
    again = command("resume", "run")
    assert again.code == 0
    assert "Nothing left to do: no better loss in 2 evaluations before." in again.stdout
    assert losses(tmp_path / "run") == steps
