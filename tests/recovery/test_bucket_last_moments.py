"""What an empty machine finds in the bucket after a rollback, a preemption, a refused resume or damage."""

from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import trainingkit as tk
from support.bucket_runs import RECIPE, TEXT, first_step
from support.buckets import Bucket
from trainingkit.cluster.disks import Disks
from trainingkit.config.recipe import Recipe, save_recipe
from trainingkit.core import exitcodes, toml
from trainingkit.core.bucket_state import BucketState, run_url
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch import extension, start
from trainingkit.recovery import Snapshots
from trainingkit.recovery.bucket import KeptSteps, Uploads, refresh, uploading
from trainingkit.recovery.bucket.objects import RemoteRun, new_job_name
from trainingkit.recovery.bucket.records import Reporter
from trainingkit.recovery.journal.rollback import History, RollbackPoint, write_history

KEPT = KeptSteps(2)


@pytest.fixture
def run(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    (tmp_path / "machine").mkdir()
    monkeypatch.chdir(tmp_path / "machine")
    return RunFolder(Path("runs/@s3", bucket.name, "run").absolute())


@pytest.fixture
def snapshots(run: RunFolder) -> Iterator[Snapshots]:
    """Steps 1 and 2, which are only on the disk."""
    run.create()
    write_history(run, History("id"))
    with Snapshots(run.snapshots, keep=2, disks=Disks.single()) as opened:
        for step in (1, 2):
            opened.save(step, {"model/weight": torch.full((4,), float(step))}, {}, wait=True)
        yield opened


def new_job(run: RunFolder, snapshots: Snapshots) -> Uploads:
    return Uploads(run, snapshots.target, lambda _event, _text: None)


def end_job(uploads: Uploads, step: int, time_left_s: Callable[[], float] = lambda: math.inf) -> None:
    try:
        assert uploads.finish(step, KEPT, patience_s=100, time_left_s=time_left_s, notify=str) is None
    finally:
        uploads.close(has_ended=True)


def report_new_job(run: RunFolder) -> None:
    """Upload the records as a job does when it starts."""
    job = new_job_name()
    BucketState.update(run, job=job, commits=True)
    Reporter(run, RemoteRun(run_url(run)), job).report()


def on_empty_machine(bucket: Bucket) -> RunFolder:
    shutil.rmtree("empty", ignore_errors=True)
    run = RunFolder(Path("empty/runs/@s3", bucket.name, "run").absolute())
    refresh(run)
    return run


def safe_steps(bucket: Bucket) -> list[int]:
    return sorted(step for step, _ in BucketState.read(on_empty_machine(bucket)).snapshots)


def test_a_rollback_counts_once_its_target_is_uploaded(bucket: Bucket, run: RunFolder, snapshots: Snapshots) -> None:
    end_job(new_job(run, snapshots), 2)
    shutil.rmtree(run.snapshots / "step-00000002")
    write_history(run, History("id", (RollbackPoint(1, 1, 0),)))
    report_new_job(run)
    assert safe_steps(bucket) == [2]
    end_job(new_job(run, snapshots), 1)
    assert safe_steps(bucket) == [1]


@pytest.mark.parametrize("last_fits", [True, False])
def test_an_older_upload_gives_way_if_the_last_one_fits_into_the_grace(
    bucket: Bucket, run: RunFolder, snapshots: Snapshots, monkeypatch: pytest.MonkeyPatch, last_fits: bool
) -> None:
    if not last_fits:
        monkeypatch.setattr(uploading, "ESTIMATE_MARGIN", 1e12)
    bucket.fault = lambda request: 403 if "step-00000001" in request.key else None
    calls = itertools.count()

    def time_left_s() -> float:
        if next(calls):  # The decision has been made, so the older upload may proceed.
            bucket.fault = lambda _: None
        return 1000.0

    uploads = new_job(run, snapshots)
    uploads.after_save(1, KEPT)
    end_job(uploads, 2, time_left_s)
    assert safe_steps(bucket) == ([2] if last_fits else [1, 2])


def train(bucket: Bucket, steps: int) -> None:
    Path("../text.txt").write_text(TEXT)
    Path("job.toml").write_text(RECIPE)
    tk.Trainer("job.toml", {"run.steps": steps}, run=f"{bucket.url}/run").fit()


@pytest.mark.long
def test_a_refused_setting_is_not_inherited(bucket: Bucket, run: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_after_reporting(recipe: Recipe, folder: RunFolder, *_: Any, **__: Any) -> int:
        save_recipe(folder, recipe)
        report_new_job(folder)
        assert toml.read(on_empty_machine(bucket).recipe)["optimizer"]["lr"] == 0.5
        return exitcodes.BAD_INPUT

    train(bucket, 2)
    before = toml.read(run.recipe)
    monkeypatch.setattr(start, "preload_workers", lambda *_, **__: None)
    monkeypatch.setattr(start, "_start_training", refuse_after_reporting)
    assert start.resume_run(run, ["optimizer.lr=0.5"], None, lambda *_: 0) == exitcodes.BAD_INPUT
    assert toml.read(on_empty_machine(bucket).recipe) == before


@pytest.mark.long
def test_a_run_resumes_without_its_damaged_records(bucket: Bucket, run: RunFolder) -> None:
    train(bucket, 2)
    [key] = (key for key in bucket.sizes("run/jobs/") if key.endswith("/records.zip"))
    bucket.put(key, bucket.get(key)[:100])
    assert on_empty_machine(bucket).recipe.read_text() == run.recipe.read_text()
    shutil.rmtree("runs")
    train(bucket, 4)
    assert first_step(run) == 2 and safe_steps(bucket) == [2, 4]


@pytest.mark.parametrize("copies_left", [1, 0])
def test_a_damaged_tokenizer_does_not_stop_a_resume(
    bucket: Bucket, run: RunFolder, snapshots: Snapshots, copies_left: int
) -> None:
    (run.root / "preprocessing").mkdir()
    (run.root / "preprocessing/tokenizer.json").write_text("{}")
    end_job(new_job(run, snapshots), 2)
    for name in ("preprocessing.zip", "preprocessing-copy.zip")[: 2 - copies_left]:
        [key] = (key for key in bucket.sizes("run/jobs/") if key.endswith(f"/{name}"))
        bucket.put(key, bucket.get(key)[:20])
    assert safe_steps(bucket) == [2]
    assert (on_empty_machine(bucket).root / "preprocessing/tokenizer.json").is_file() == bool(copies_left)


def test_the_advice_to_train_longer_names_the_url(bucket: Bucket, run: RunFolder, snapshots: Snapshots) -> None:
    data = {"kind": "corpus", "path": "text.txt", "seq_len": 16}
    table = {"run": {"steps": 2}, "model": {"kind": "llama"}, "batch": {"global": 4}, "data": data}
    save_recipe(run, Recipe.model_validate(table))
    assert extension.extension_command(run) == f"trainingkit resume s3://{bucket.name}/run --tokens 256"
