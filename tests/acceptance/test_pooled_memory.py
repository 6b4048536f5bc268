"""Two invited hosts behind NAT fine-tune all weights of a model whose training state fits on neither.

They run the installed wheel with separate disks, unequal memory and no layout setting. The lab needs root and nft.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import until
from simulated_cuda.build import build_library
from support.elastic_runs import settings
from support.small_runs import losses
from support.system import require_program
from trainingkit.core.hub import METADATA_FILES, WEIGHT_FILES, resolve
from trainingkit_lab.netlab import Lab, LabSpec, PortMapping

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(1500), pytest.mark.usefixtures("can_lab")]

TESTS = Path(__file__).parents[1]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MEGABYTES = {"cpu": (1800, 2100), "cuda": (1400, 1900)}
"""Weights, gradients and AdamW's moments take 2,152 MB."""
STEPS, SAVED_STEP, PUBLIC_PORT, DEADLINE_S = 5, 3, 40123, 600
SETTINGS = settings(
    *("lora.rank=0", f"run.steps={STEPS}", "batch.global=4", "optimizer.lr=3e-4", "precision.compute=fp32"),
    *("run.threads=1", "run.log_every=1", "eval.samples=2", "eval.answers=0", "snapshot.keep_best=false"),
)
TRAIN = ["train", "finetune", "--model", MODEL, "--data", "chats.jsonl", *SETTINGS]


@pytest.fixture(scope="module")
def environment():
    """Download the model, and return environment variables with which commands find it offline."""
    base = resolve(MODEL, field="model", files=(*METADATA_FILES, *WEIGHT_FILES)).path
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return inherited | {"HF_HUB_CACHE": str(base.parents[2]), "HF_HUB_OFFLINE": "1"}


@pytest.fixture(scope="module")
def large_host(wheel_bin, environment, tmp_path_factory):
    """Return the folder in which one host with ample memory has trained."""
    folder = tmp_path_factory.mktemp("large")
    subprocess.run([sys.executable, TESTS.parent / "examples/make_chats.py", folder / "chats.jsonl"], check=True)
    command = [wheel_bin / "trainingkit", *TRAIN, *settings("run.folder=run", "run.device=cpu")]
    subprocess.run(command, cwd=folder, env=environment, check=True)
    shutil.rmtree(folder / "run/snapshots")
    return folder


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_full_finetune_survives_a_kill_and_exports(wheel_bin, environment, large_host, tmp_path, monkeypatch, device):
    require_program("nft")
    (hazards := tmp_path / "hazards").touch()
    if device == "cuda":
        monkeypatch.delenv("XDG_CACHE_HOME", raising=False)  # The usual cache has the compiled simulation.
        environment = environment | {
            "PYTHONPATH": f"{TESTS}/simulated_cuda/startup:{TESTS}",
            "SIMULATED_CUDA_LIBRARY": str(build_library()),
            "SIMULATED_CUDA_HAZARDS": str(hazards),
            "SIMULATED_CUDA_CAPABILITY": "6.1",
        }
    logs = {}

    def start(host, *words):
        """Start a trainingkit command on a host, with that host's memory limit."""
        megabytes, log = MEGABYTES[device][host], tmp_path / f"{len(logs)}-{words[0]}.log"
        own = {"SIMULATED_CUDA_MEMORY": str(megabytes * 10**6), "CUDA_VISIBLE_DEVICES": str(host)}
        if device == "cpu" and words[0] in ("train", "join"):
            words += ("--set", f"memory.budget={megabytes}MB")
        with log.open("wb") as out:
            job = lab.run(host, [str(wheel_bin / "trainingkit"), *words], env=environment | own, stdout=out, stderr=out)
        logs[job] = log
        return job

    def read_logs():
        return "\n".join(f"--- {log.name}\n{log.read_text()}" for log in logs.values())

    def wait_for_output(job, pattern):
        def search():
            return re.search(pattern, logs[job].read_text())

        def has_failed():
            return any(each.poll() not in (None, 0, -signal.SIGKILL) for each in logs)

        until(lambda: search() or job.poll() is not None or has_failed(), deadline_s=DEADLINE_S, what=pattern)
        assert search(), read_logs()
        return search()

    mapping = PortMapping(host=0, public=PUBLIC_PORT, private=29400)
    with Lab(LabSpec(hosts=2, link="300mbit", disks=tmp_path / "disks", nat=(0, 1), ports=(mapping,))) as lab:
        cached = Path(environment["HF_HUB_CACHE"], f"models--{MODEL.replace('/', '--')}")
        environment = {name: value for name, value in environment.items() if name not in ("HF_HUB_CACHE", "HF_HOME")}
        for disk in map(lab.disk, range(2)):  # Lab hosts cannot reach the Hub.
            shutil.copytree(cached, disk.home / ".cache/huggingface/hub" / cached.name, symlinks=True)
        shutil.copy(large_host / "chats.jsonl", lab.disk(0).work)
        invite = f"--hosts 2 --invite --share-data --public {lab.address(0)}:{PUBLIC_PORT}".split()
        own = settings(f"run.device={device}", f"snapshot.every={SAVED_STEP}", "parallel.boundary=none")
        first = start(0, *TRAIN, *invite, *own)
        invitation = wait_for_output(first, r"trainingkit join (\S+)\s")[1]
        start(1, "join", invitation)
        wait_for_output(first, rf"(?s)Layout: a pipeline of 2 stages.*step +{SAVED_STEP}/")
        (run,) = (lab.disk(0).work / "runs").iterdir()
        copies = [lab.disk(host).work / "runs" / run.name / "snapshots" for host in range(2)]
        until(lambda: all(any(each.glob("step-*")) for each in copies), deadline_s=DEADLINE_S, what="a snapshot")
        lab.signal_host(1, signal.SIGKILL)
        wait_for_output(first, "continues from the snapshot of step")
        second = start(1, "join", invitation)
        wait_for_output(second, "Next: export the model on h0")
        assert lab.wait([first, second], DEADLINE_S) == [0, 0], read_logs()

        lab.erase_disk(1)
        assert start(0, *shlex.split(wait_for_output(first, "Next: trainingkit (.*)")[1])).wait(DEADLINE_S) == 0, (
            read_logs()
        )
        question = ("--prompt", "Where can I find spoons?", "--temperature", "0", "--max-new-tokens", "8")
        wait_for_output(start(0, "chat", "my-model", "--device", device, *question), "Ahoy")
        pooled, alone = losses(run), losses(large_host / "run")
        print(f"{read_logs()}\nLosses: {pooled}\nOn one large host: {alone}")
        assert len(pooled) == STEPS and pooled == pytest.approx(alone, rel=1e-3)
        assert "Traceback" not in read_logs() and not hazards.read_text()
    shutil.rmtree(tmp_path / "disks")
