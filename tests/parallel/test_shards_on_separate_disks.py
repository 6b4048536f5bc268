"""A model that spans disks resumes from each disk's shards, and can be exported after `recover --collect`."""

from __future__ import annotations

import contextlib
import shutil
import sys
from pathlib import Path

import pytest
from mesh_runs import max_error, model_of, overrides, write_recipe
from safetensors.torch import load_file

from ranks.cli import run_cli, start_cli
from support.ports import reserve_port
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.recovery import layout
from trainingkit.recovery.manifest import STATE, absent_shards
from trainingkit_lab.whole_snapshots import load_new

pytestmark = pytest.mark.slow

HOST_SCRIPT = """
import os, runpy
from trainingkit.trainer.session import session

session.host_key = os.getcwd  # ranks on one host would agree on one run folder
runpy.run_module("trainingkit", run_name="__main__")
"""
NO_ROOM_FOR_COPIES = """
from trainingkit.recovery import locate, writing

locate.begin_partial = lambda folder, step, size: writing.begin_partial(folder, step, size + 2**60)
"""


def on_hosts(root: Path, hosts: str, *arguments: str, prelude: str = "") -> str:
    """Run one rank per character of `hosts`, in the working folder of that name. Return the output of rank 0."""
    port = reserve_port()
    job = {"WORLD_SIZE": str(len(hosts)), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    (root / "host.py").write_text(prelude + HOST_SCRIPT)
    command = [sys.executable, str(root / "host.py")]
    with contextlib.ExitStack() as cleanup:
        runs = []
        for rank, host in enumerate(hosts):
            (root / host).mkdir(exist_ok=True)
            runs.append(start_cli(arguments, command=command, cwd=root / host, env={**job, "RANK": str(rank)}))
            cleanup.callback(runs[-1].kill)
        ended = [run.wait(110) for run in runs]
    assert all(each.code == 0 for each in ended), [each.stdout + each.stderr for each in ended]
    return ended[0].stdout


@pytest.mark.parametrize("axis", ["shard", "pipeline"])
def test_sharded_run_resumes_collects_its_shards_and_exports(tmp_path: Path, axis: str) -> None:
    settings = {"workers": 2, f"parallel.{axis}": 2, "run.folder": "run", "batch.size": 4, "balance": "off"}
    on_hosts(tmp_path, "ab", "train", str(write_recipe(tmp_path, steps=4)), *overrides(settings))
    for host in "ab":
        shutil.copytree(tmp_path / host / "run", tmp_path / f"uninterrupted-{host}")
    assert run_cli(["recover", "b/run", "--to-step", "2"], cwd=tmp_path).code == 0
    resumed = on_hosts(tmp_path, "ab", "resume", "run")
    assert "step 3/4" in resumed and "from a peer" not in resumed
    refused = run_cli(["export", "b/run", "model"], cwd=tmp_path)
    assert refused.code == 1 and "--collect COPY" in refused.stderr, refused.stderr
    assert run_cli(["export", "a/run", "model"], cwd=tmp_path).code == 0
    assert absent_shards(layout.published_path(tmp_path / "a/run/snapshots", 4), STATE)
    for run, other in (("a/run", "b/run"), ("uninterrupted-a", "uninterrupted-b")):
        collected = run_cli(["recover", run, "--collect", other], cwd=tmp_path)
        assert collected.stdout.count(", complete.") == 2, collected.stderr
    exported = {f"model/{name}": tensor for name, tensor in load_file(tmp_path / "model/model.safetensors").items()}
    assert max_error(exported, model_of(tmp_path / "uninterrupted-a")) == 0


@pytest.mark.parametrize("collect", ["true", "false"], ids=["no_room", "turned_off"])
def test_suggested_shard_collection_command_enables_export(tmp_path: Path, collect: str) -> None:
    settings = {"workers": 2, "parallel.pipeline": 2, "run.folder": "run", "batch.size": 4}
    train = ["train", str(write_recipe(tmp_path, steps=2)), *overrides(settings), f"--set=snapshot.collect={collect}"]
    shown = on_hosts(tmp_path, "ab", *train, prelude=NO_ROOM_FOR_COPIES)
    assert ("could not take the other hosts' shards" in shown) == (collect == "true")
    assert "trainingkit recover FIRST --collect OTHER" in shown and "trainingkit export" not in shown
    for command in (["recover", "a/run", "--collect", "b/run"], ["export", "a/run", "model"]):
        assert run_cli(command, cwd=tmp_path).code == 0


def test_run_resumes_from_the_disk_of_one_sharded_replica(tmp_path: Path) -> None:
    settings = {"workers": 4, "parallel.shard": 2, "run.folder": "run", "batch.size": 2, "balance": "off"}
    train = ["train", str(write_recipe(tmp_path, steps=4)), *overrides(settings | {"sync.codec": "every(2)|all|int4"})]
    on_hosts(tmp_path, "aabb", *train)
    lost = load_new(layout.published_path(tmp_path / "a/run/snapshots", 2), only="model/")[0]
    assert run_cli(["recover", "b/run", "--to-step", "2"], cwd=tmp_path).code == 0
    resumed = on_hosts(tmp_path, "nnbb", *train, "--resume")
    assert "per-rank tensors of rank 0, 1" in resumed and "step 3/4" in resumed
    assert max_error(load_new(layout.published_path(tmp_path / "n/run/snapshots", 2), only="model/")[0], lost) == 0
    assert max_error(model_of(tmp_path / "n/run"), model_of(tmp_path / "b/run")) == 0


@pytest.mark.parametrize("axis", ["shard", "pipeline"])
def test_lora_shards_omit_the_base_model(tmp_path: Path, axis: str) -> None:
    sources = ["--model", str(tiny_chat_model(tmp_path / "base")), "--data", str(write_chats(tmp_path / "chats.jsonl"))]
    settings = {"workers": 2, f"parallel.{axis}": 2, "run.folder": "run", "run.steps": 2, "batch.size": 4}
    on_hosts(tmp_path, "ab", "train", "finetune", *sources, *overrides(settings))
    assert "step 3/3" in on_hosts(tmp_path, "ab", "resume", "run", "--set", "run.steps=3", "--set", "run.log_every=1")
    ended = run_cli(["export", "b/run", "model", "--merge"], cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    assert {"lora_" in name for name in model_of(tmp_path / "b/run")} == {True}
