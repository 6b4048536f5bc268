"""Models, adapters and recipes at URLs, and the Python functions with a run at a URL."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path

import pytest
import torch

import trainingkit as tk
from support.bucket_runs import RECIPE, TEXT
from support.buckets import Bucket
from support.pretrained import tiny_chat_model
from trainingkit.cluster.disks import Disks
from trainingkit.config.recipe import load_recipe
from trainingkit.core import toml, url_files
from trainingkit.core.bucket_state import run_url
from trainingkit.core.errors import ConfigError, StorageError
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import Snapshots
from trainingkit.recovery.bucket import KeptSteps, Uploads, download_snapshot, open_run
from trainingkit.recovery.journal.rollback import History, write_history
from trainingkit.recovery.reading import open_tensors


@pytest.fixture(autouse=True)
def on_empty_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "machine").mkdir()
    monkeypatch.chdir(tmp_path / "machine")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "machine" / "cache"))


def wipe() -> None:
    for name in ("runs", "cache"):
        shutil.rmtree(name, ignore_errors=True)


def test_recipe_at_a_url_extends_its_neighbor(bucket: Bucket) -> None:
    bucket.put("recipes/base.toml", 'extends = "default"\nrun.steps = 7\n')
    url = bucket.put("recipes/big/run.toml", 'extends = "../base.toml"\nname = "remote"\n')
    recipe = load_recipe(url)
    assert (recipe.name, recipe.run.steps) == ("remote", 7)
    with pytest.raises(ConfigError, match="nothing at this URL"):
        load_recipe(f"{bucket.url}/absent.toml")


def test_cached_folder_follows_its_objects_and_outlasts_an_outage(bucket: Bucket) -> None:
    def read_in_new_process(*patterns: str) -> dict[str, str]:
        url_files._list_once.cache_clear()
        folder = url_files.cached_copy(f"{bucket.url}/model", patterns, field="model.path")
        return {path.name: path.read_text() for path in folder.iterdir()}

    for name in ("a.json", "b.json", "weights", "sub/c.json"):
        bucket.put(f"model/{name}", "old")
    assert read_in_new_process("*.json") == {"a.json": "old", "b.json": "old"}
    bucket.put("model/a.json", "new")
    bucket.delete("model/b.json")
    assert read_in_new_process("*.json") == {"a.json": "new"}
    bucket.fault = lambda _: 500
    assert read_in_new_process("*.json") == {"a.json": "new"}
    with pytest.raises(StorageError):
        read_in_new_process("weights")


def test_failed_export_leaves_no_objects(bucket: Bucket) -> None:
    bucket.fault = lambda request: 403 if request[:2] == ("PUT", "model/config.json") else None
    with pytest.raises(StorageError), url_files.uploaded_folder(f"{bucket.url}/model", field="--output") as folder:
        folder.mkdir()
        for name in ("config.json", "model.safetensors"):
            (folder / name).write_text("content")
    assert not bucket.sizes()


def test_frozen_weights_are_uploaded_once_and_the_best_snapshot_stays(bucket: Bucket) -> None:
    run = RunFolder(Path("runs/@s3", bucket.name, "run").absolute())
    run.create()
    write_history(run, History("id"))
    frozen = torch.randn(100)
    with Snapshots(run.snapshots, keep=1, disks=Disks.single()) as snapshots:
        uploads = Uploads(run, snapshots.target, lambda _event, _text: None)
        for step in (1, 2, 3):
            tensors = {"model/frozen": frozen, "model/trained": torch.full((4,), float(step))}
            snapshots.save(step, tensors, {}, frozen=["model/frozen"], best_steps=[1], wait=True)
            kept = KeptSteps(1, best=[1])
            assert uploads.finish(step, kept, patience_s=100, time_left_s=lambda: math.inf, notify=str) is None
        uploads.close(has_ended=True)
    assert sum(request.method == "PUT" and "frozen" in request.key for request in bucket.requests) == 1
    view = open_run(run_url(run))
    assert sorted(path.name for path in view.snapshots.iterdir()) == ["step-00000001", "step-00000003"]
    download_snapshot(view, 1)
    tensors = open_tensors(lambda: view.snapshots / "step-00000001")
    assert torch.equal(tensors["model/frozen"].clone(), frozen) and tensors["model/trained"].clone().tolist() == [1] * 4


@pytest.mark.long
def test_fine_tune_of_a_remote_model_and_adapter(bucket: Bucket, tmp_path: Path) -> None:
    model = bucket.put_folder("base", tiny_chat_model(tmp_path / "base"))
    messages = [[{"role": "user", "content": f"{n}"}, {"role": "assistant", "content": f"{n + 1}"}] for n in range(40)]
    (data := tmp_path / "chats.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in messages))
    settings = {"run.steps": 2, "eval.answers": 0}
    run = tk.train("finetune", model=model, data=data, folder=f"{bucket.url}/run", settings=settings)
    assert toml.read(run.folder / "recipe.toml")["model"]["path"] == model
    wipe()
    remote = tk.open_run(f"{bucket.url}/run")
    assert remote.status.state == "finished" and remote.metrics[-1]["step"] == 2
    adapter = remote.export(best=True)
    assert json.loads(bucket.get("run/export/adapter_config.json"))["base_model_name_or_path"] == model
    run = tk.train("finetune", model=model, data=data, settings=settings | {"lora.adapter": adapter})
    assert toml.read(run.folder / "recipe.toml")["lora"]["adapter"] == f"{bucket.url}/run/export"


@pytest.mark.long
def test_pretraining_with_a_remote_config_continues_in_a_phase(bucket: Bucket, tmp_path: Path) -> None:
    base = tiny_chat_model(tmp_path / "base")
    config = bucket.put("configs/tiny.json", (base / "config.json").read_bytes())
    (data := tmp_path / "text.txt").write_text(TEXT)
    options = {"data": data, "workers": 1, "resume": True, "tune": False}
    first = {"model": config, "tokenizer": bucket.put_folder("tokenizer", base), "folder": f"{bucket.url}/first"}
    settings = {"run.steps": 3, "data.seq_len": 16}
    for _ in ("start", "resume"):
        wipe()
        run = tk.train("pretrain", **first, **options, settings=settings)
    assert [record["step"] for record in run.metrics if "loss" in record] == [1, 2, 3]
    before = bucket.sizes("first/snapshots")
    for _ in ("start", "resume"):
        wipe()
        run = tk.train(from_run=first["folder"], folder=f"{bucket.url}/second", **options, settings={"run.steps": 2})
    assert run.status.safe_step == 2 and bucket.sizes("first/snapshots") == before


@pytest.mark.long
def test_trainer_resumes_from_a_url(bucket: Bucket, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text(TEXT)
    Path("job.toml").write_text(RECIPE)
    for steps in (2, 4):
        wipe()
        result = tk.Trainer("job.toml", {"run.steps": steps}, run=f"{bucket.url}/run").fit()
    assert [record["step"] for record in tk.open_run(result.run.root).metrics if "loss" in record] == [1, 2, 3, 4]
