"""A pipeline of two invited hosts with separate disks, at 10 Mbit/s and 20 ms."""

import re
import sys

import pytest

from ranks import until
from support.pretrained import tiny_chat_model, write_rows
from trainingkit.core.records import StepRecord, read_records
from trainingkit_lab.netlab import Lab, LabSpec

COMMAND, WIDTH = (sys.executable, "-m", "trainingkit"), 128
DEVICES = [pytest.param("cuda", marks=pytest.mark.gpu), pytest.param("cpu", marks=pytest.mark.slow)]


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("can_lab")
@pytest.mark.parametrize("device", DEVICES)
def test_invited_stages_send_about_one_byte_per_activation_of_a_real_token(tmp_path, device):
    model = tiny_chat_model(tmp_path / "model", hidden_size=WIDTH, num_hidden_layers=2)
    answers = [{"role": "assistant", "content": "z" * length} for length in (5, 20, 50, 200) * 20]
    rows = ({"messages": [{"role": "user", "content": str(at)}, answer]} for at, answer in enumerate(answers))
    train = ["train", "finetune", "--model", str(model), "--data", str(write_rows(tmp_path / "chats.jsonl", rows))]
    for setting in (f"run.device={device}", "run.steps=2", "run.threads=1", "eval.answers=0", "parallel.pipeline=2"):
        train += ["--set", setting]
    log, spec = tmp_path / "log", LabSpec(hosts=2, link="10mbit", delay_s=0.02, disks=tmp_path / "disks")

    def invitation():
        """Search the log for the printed `trainingkit join` command."""
        return re.search(r"trainingkit join (\S+)\s", log.read_text())

    with Lab(spec) as lab, log.open("ab") as out:
        first = lab.run(0, [*COMMAND, *train, "--hosts", "2", "--invite", "--share-data"], stdout=out, stderr=out)
        until(lambda: invitation() or first.poll() is not None, deadline_s=200, what="the invitation")
        assert invitation(), log.read_text()
        second = lab.run(1, [*COMMAND, "join", invitation()[1]], stdout=out, stderr=out)
        assert lab.wait([first, second], 300) == [0, 0], log.read_text()
        records, _ = read_records(min(lab.disk(0).work.glob("runs/*/metrics/rank-*.jsonl")))
    steps = [record for record in records if isinstance(record, StepRecord)]
    assert "send activations in int8" in log.read_text()
    assert 1 < sum(step.wire_bytes for step in steps) / (WIDTH * sum(step.tokens for step in steps)) <= 1.5
