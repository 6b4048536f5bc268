"""Fine-tuning with `--hosts` and `join` on hosts with separate disks, Debian's /etc/hosts and no DNS."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from ranks import until
from support.pretrained import tiny_chat_model, write_chats
from trainingkit_lab.netlab import Lab, LabSpec

TRAIN = "train finetune --model ./base --data chats.jsonl --hosts 2 --trusted-network"
TRAIN += " --set run.epochs=9999 --set run.log_every=1"


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("can_lab")
def test_hosts_bind_one_address_stop_together_and_export_without_peers(tmp_path):
    logs = [tmp_path / "0.log", tmp_path / "1.log"]

    def start_on_host(host, words):
        with logs[host].open("a") as log:
            return lab.run(host, [sys.executable, "-m", "trainingkit", *words.split()], stdout=log, stderr=log)

    def read_logs():
        return "\n".join(log.read_text() for log in logs)

    with Lab(LabSpec(hosts=2, link="10mbit", disks=tmp_path / "disks")) as lab:
        tiny_chat_model(lab.disk(0).work / "base")
        write_chats(lab.disk(0).work / "chats.jsonl")
        shutil.copytree(lab.disk(0).work, lab.disk(1).work, dirs_exist_ok=True)
        hosts = [start_on_host(1, f"join {lab.address(0)}"), start_on_host(0, TRAIN)]
        until(
            lambda: "step 2/" in logs[1].read_text() or any(each.poll() for each in hosts),
            deadline_s=240,
            what="step 2",
        )
        for host, end in enumerate(lab.launch(["ss", "-Hltn"]).ends):
            addresses = {line.split()[3].rpartition(":")[0] for line in end.stdout.splitlines()}
            assert addresses == {"127.0.0.1", lab.address(host)}, read_logs()
        hosts[0].send_signal(signal.SIGTERM)
        assert lab.wait(hosts, 120) == [75, 75], read_logs()
        assert f"trainingkit join {lab.address(0)}:29400" in read_logs() and "[c10d]" not in read_logs()
        lab.erase_disk(0)
        (run,) = lab.disk(1).work.glob("runs/*")
        assert start_on_host(1, f"export runs/{run.name} merged --merge").wait(120) == 0, read_logs()
        assert (lab.disk(1).work / "merged/model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("can_lab")
def test_lost_peer_error_names_both_hosts_under_an_external_launcher(tmp_path):
    recipe = Path(__file__).parents[1] / "trainer" / "tiny.toml"
    command = [sys.executable, "-m", "trainingkit", "train", str(recipe), "--no-tune"]
    command += ["--set", "run.steps=100000", "--set", "run.log_every=1", "--set", "sync.codec=all|int4"]
    log = tmp_path / "log"
    with Lab(LabSpec(hosts=2, disks=tmp_path / "disks")) as lab, log.open("w") as file:
        job = {**os.environ, "WORLD_SIZE": "2", "MASTER_ADDR": lab.address(0), "MASTER_PORT": "29500"}
        ranks = [lab.run(host, command, env=job | {"RANK": str(host)}, stdout=file, stderr=file) for host in lab.hosts]
        until(lambda: "step 2/" in log.read_text() or ranks[0].poll(), deadline_s=200, what="step 2")
        assert f"{lab.address(0)}:29500" in lab.launch(["ss", "-Hltn"]).ends[0].stdout, log.read_text()
        ranks[0].kill()
        assert ranks[1].wait(90) == 1
    text = log.read_text()
    assert "next step:" in text and "host:      h1 (rank 1)" in text and "peers:     h0 (rank 0)" in text, text
    assert "frame #" not in text and "Unable to cast" not in text, text
