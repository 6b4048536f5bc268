"""Logs have no progress bars, load reports, empty figures, or notices and advice that do not apply."""

import pytest

from ranks.cli import run_cli
from support.lora_runs import train
from support.pretrained import tiny_chat_model, tiny_encoder, write_rows
from trainingkit.cli.train_output import conclude
from trainingkit.core import exitcodes
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.invitations import saved_path


@pytest.mark.long
def test_only_the_first_start_of_a_classifier_reports_its_random_head(tmp_path):
    base = tiny_encoder(tmp_path / "base")
    write_rows(tmp_path / "rows.jsonl", [{"text": f"parcel {n}", "label": "abc"[n % 3]} for n in range(30)])
    start = ["train", "finetune", f"--model={base}", "--data=rows.jsonl", "--set=run.steps=1", "--set=run.folder=run"]
    for words in (start, ["resume", "run", "--set=run.steps=2"], ["eval", "run"], ["export", "run", "out"]):
        done = run_cli(words, cwd=tmp_path)
        log = done.stdout + done.stderr
        assert done.code == 0, log
        assert not any(noise in log for noise in ("Loading weights", "it/s", "LOAD REPORT", "network wait", "B/step"))
        assert ("randomly initialized" in log) == (words is start), log


def test_after_a_stop_only_the_host_that_resumes_is_told_to_invite_the_others(tmp_path, capsys):
    train(tmp_path, tiny_chat_model(tmp_path / "base"))
    run = RunFolder(tmp_path / "run")
    (invitation := saved_path(run.root.resolve())).parent.mkdir(parents=True, exist_ok=True)
    invitation.touch()
    for listen, command in (("", "join"), ("127.0.0.1:1", "resume")):
        HostRecord(hosts=8, min_hosts=1, listen=listen, invited=True, is_open=True).write(run)
        conclude(run, Verdict(exitcodes.PREEMPTED, "stopped", "Stopped."))
        shown = capsys.readouterr().out
        assert f"next step: trainingkit {command}" in shown
        assert ("other machines return" in shown) == (command == "resume")
