"""Jobs that train into a bucket, on machines that are folders. A new job gets new machines, which have nothing."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from safetensors.torch import load

from ranks import failpoints, until
from ranks.cli import CliRun, Finished, start_cli
from support.buckets import Bucket
from support.elastic_runs import DEADLINE_S, own_gpus, settings
from support.ports import reserve_port
from trainingkit.core.records import StartRecord, read_records
from trainingkit.core.runfolder import RunFolder

RECIPE = """
name = "job"
workers = 1
balance = "off"
run = { steps = 8, log_every = 1, threads = 1, tune = false, device = "cpu" }
model = { kind = "llama", layers = 2, hidden = 32, feed_forward = 64, heads = 2, kv_heads = 2 }
data = { kind = "text", path = "../text.txt", seq_len = 16 }
precision = { compute = "fp32" }
batch = { size = 2 }
eval = { every = 0, samples = 4 }
snapshot = { every = 2 }
sync = { codec = "none" }
"""
UPLOAD_FAILPOINTS = tuple(f"upload.{name}" for name in ("published", "begin", "file", "written", "pruning", "pruned"))
TEXT = "".join(f"{n:05d} {n * n % 9973:04d}\n" for n in range(3000))


class Machines:
    """Starts commands on new machines below `root`, and reads the run `key` in the bucket."""

    def __init__(self, root: Path, bucket: Bucket, stack: contextlib.ExitStack, key: str = "lab/run") -> None:
        self.bucket = bucket
        self.key = key
        self.url = f"{bucket.url}/{key}"
        self._root = root
        self._stack = stack
        self._numbers = itertools.count()
        (root / "text.txt").write_text(TEXT)

    def new(self) -> Path:
        folder = self._root / f"{self.key.replace('/', '-')}-machine-{next(self._numbers)}"
        folder.mkdir()
        (folder / "job.toml").write_text(RECIPE)
        return folder

    def run_folder(self, machine: Path) -> RunFolder:
        return RunFolder(machine / "runs/@s3" / self.bucket.name / self.key)

    def points(self, machine: Path) -> failpoints.Failpoints:
        return failpoints.Failpoints(machine / "failpoints")

    def start(self, machine: Path, *words: str, env: Mapping[str, str] = {}, script: bool = False) -> CliRun:
        variables = {"XDG_CACHE_HOME": str(machine / "cache"), failpoints.VARIABLE: str(machine / "failpoints"), **env}
        options = {"command": [sys.executable]} if script else {}
        command = start_cli(words, cwd=machine, env=variables, **options)
        self._stack.callback(command.kill)
        return command

    def call(self, machine: Path, *words: str, code: int = 0) -> Finished:
        return finish(self.start(machine, *words), code)

    def train_words(self, *overrides: str, resume: bool = True) -> list[str]:
        return ["train", "job.toml", "--output_dir", self.url, *settings(*overrides), *(["--resume"] if resume else [])]

    def train(self, machine: Path, *overrides: str, code: int = 0, resume: bool = True) -> Finished:
        return self.call(machine, *self.train_words(*overrides, resume=resume), code=code)

    def start_ranks(self, hosts: Sequence[Path], per_host: int, *overrides: str) -> list[CliRun]:
        """Start the same command for each rank, as srun or torchrun does."""
        shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_port(), "WORLD_SIZE": len(hosts) * per_host}
        commands = []
        for rank in range(len(hosts) * per_host):
            place = shared | {"RANK": rank, "LOCAL_RANK": rank % per_host, "LOCAL_WORLD_SIZE": per_host}
            variables = {name: str(value) for name, value in place.items()}
            if "run.device=cuda" in overrides:
                variables |= own_gpus(rank // per_host, per_host)
            commands.append(self.start(hosts[rank // per_host], *self.train_words(*overrides), env=variables))
        return commands

    def wait_at(self, name: str, hosts: Sequence[Path], commands: Sequence[CliRun]) -> None:
        """Wait until some process is held at an armed failpoint."""

        def is_reached() -> bool:
            ended = [command for command in commands if command.process.poll() is not None]
            assert not ended, f"{name} was not reached:\n{ended[0].stdout()}\n{ended[0].stderr()}"
            return any(self.points(host).waiting_pid(name) for host in hosts)

        until(is_reached, deadline_s=DEADLINE_S, what=name)

    def manifests(self) -> dict[str, int]:
        """Return the step of each snapshot in the bucket, by the name of its upload."""
        matches = (re.search(r"(step-(\d+)-.*)\.json", key) for key in self.bucket.sizes(f"{self.key}/manifests/"))
        return {match[1]: int(match[2]) for match in matches if match}

    def steps(self) -> list[int]:
        return sorted(self.manifests().values())

    def weights(self) -> dict[tuple[str, str], torch.Tensor]:
        """Read the newest snapshot's shards by name and offsets, with safetensors alone."""
        shards = {}
        for key in self.bucket.sizes(f"{self.key}/snapshots/{max(self.manifests())}/model-"):
            raw = self.bucket.get(key)
            metadata = json.loads(raw[8 : 8 + int.from_bytes(raw[:8], "little")]).get("__metadata__", {})
            offsets = json.loads(metadata.get("DCP_SHARDING_INFO", "{}"))
            shards |= {(name, str(offsets.get(name))): tensor for name, tensor in load(raw).items()}
        assert shards
        return shards


def finish(command: CliRun, code: int = 0) -> Finished:
    finished = command.wait(DEADLINE_S)
    assert finished.code == code, f"{finished.stdout}\n{finished.stderr}"
    return finished


def destroy(commands: Sequence[CliRun], hosts: Sequence[Path]) -> None:
    """Kill all processes, and wipe their disks."""
    for command in commands:
        command.kill()
    for host in hosts:
        shutil.rmtree(host)


def first_step(run: RunFolder) -> int:
    """Return the step from which the folder's latest job has started."""
    records, _ = read_records(run.metrics(0))
    return [record.start_step for record in records if isinstance(record, StartRecord)][-1]


def assert_same_weights(first: Machines, second: Machines) -> None:
    torch.testing.assert_close(first.weights(), second.weights(), rtol=0, atol=0)
