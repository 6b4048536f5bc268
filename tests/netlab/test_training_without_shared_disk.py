"""Two hosts with separate disks train, stop and resume over a slow link, and each exports the same model."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from trainingkit.core.runfolder import RunFolder
from trainingkit.report.rundata import read_run
from trainingkit.report.status import read_status
from trainingkit_lab.netlab import Lab, LabSpec

COMMAND = [sys.executable, "-m", "trainingkit"]
STEPS = 60
RECIPE = f"""
run = {{ steps = {STEPS}, log_every = 1, folder = "run", tune = false, threads = 1 }}
data = {{ kind = "text", path = "text.txt", seq_len = 32 }}
model = {{ kind = "llama", layers = 2, hidden = 64, feed_forward = 128, heads = 2, kv_heads = 1 }}
batch = {{ size = 4 }}
sync = {{ codec = "all|int4" }}
snapshot = {{ every = 5 }}
eval = {{ every = 0, samples = 16 }}
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_hosts_with_separate_disks_resume_and_export_the_same_model(can_lab: None, tmp_path: Path) -> None:
    with Lab(LabSpec(hosts=2, link="5mbit", disks=tmp_path)) as lab:
        folders = [lab.disk(host).work for host in (0, 1)]
        for folder in folders:
            (folder / "recipe.toml").write_text(RECIPE)
            (folder / "text.txt").write_text("".join(f"line {number} of a small text\n" for number in range(5000)))

        def stop_at_step_7(rank: int, _stream: str, line: str) -> None:
            if rank == 1 and "step 7/" in line:
                (folders[1] / "run/stop").touch()

        expect_75 = ["sh", "-c", '"$@"; test $? = 75', "-"]
        lab.launch([*expect_75, *COMMAND, "train", "recipe.toml"], on_line=stop_at_step_7, deadline_s=240)
        lab.launch([*COMMAND, "resume", "run"], deadline_s=240)
        lab.launch(["env", "-u", "RANK", "-u", "WORLD_SIZE", *COMMAND, "export", "run", "model"], deadline_s=120)
    first, second = ((folder / "model/model.safetensors").read_bytes() for folder in folders)
    assert first == second
    for run in (RunFolder(folder / "run") for folder in folders):
        report = read_run(run)
        assert [[record.step for record in rank.steps] for rank in report.ranks] == [list(range(1, STEPS + 1))] * 2
        assert read_status(report.folder).state == "finished"
        assert (report.attempts, report.repeated_steps, report.warnings) == (2, 0, ())
        assert report.evals and run.report.exists()
