"""The arguments and summary of `launch --hosts N`."""

from __future__ import annotations

import pytest

from ranks.cli import run_cli
from trainingkit.cli.launch import separate_script
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.jobs.job_reports import HostReport, RankReport, summarize
from trainingkit.report.live import LiveReport
from trainingkit.report.rundata import read_run


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("--hosts 2 --invite a.py --codec x -m 3 --detach", "--hosts 2 --invite -- a.py --codec x -m 3 --detach"),
        ("--share d --hosts=2 a.py --workers 8 -h", "--share d --hosts=2 -- a.py --workers 8 -h"),
        ("--hosts 2 a.py --lr 1 --invite -- --workers 8", "--hosts 2 -- a.py --lr 1 --invite -- --workers 8"),
        ("--hosts 2 --trusted-network a.py --listen x", "--hosts 2 --trusted-network -- a.py --listen x"),
        ("--hosts 2 --invite a.py --new-invitation", "--hosts 2 --invite -- a.py --new-invitation"),
        ("--workers 2 a.py --workers 8", "--workers 2 -- a.py --workers 8"),
        ("--max_restarts=1 --module a_b --x_y", "--max-restarts=1 -- -m a_b --x_y"),
        ("--hosts 2 -- a.py --workers 8", "--hosts 2 -- a.py --workers 8"),
    ],
)
def test_all_words_after_the_script_belong_to_it(given, expected):
    assert separate_script(given.split()) == expected.split()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--nnodes 2 --master_addr x", "no option `--master-addr`"),
        ("--hosts 2 --trusted-network --share a.py", "`--share` needs an invitation"),
        ("--standalone --share a.py", "add --hosts N"),
        ("--standalone --trusted-network", "needs `--hosts`"),
        ("--hosts 2 --invite --listen 127.0.0.1:0 --share typo", "nothing to share"),
        ("--invite --max-restarts 1", "--hosts 2"),
        ("--hosts 2 --trusted-network --new-invitation", "`--new-invitation` needs an invitation"),
        ("--invite --new-invitation", "trainingkit resume --new-invitation"),
        ("--join 127.0.0.1 --codec none", "on the first machine"),
        ("--standalone --codec hidden(4)|all|int4", "Remove that setting"),
        ("--standalone --codec int99", "--codec"),
        ("--nproc-per-node many", "selects no worker"),
    ],
)
def test_option_that_cannot_take_effect_is_refused(tmp_path, options, message):
    (tmp_path / "a.py").touch()
    done = run_cli(["launch", *options.split(), "a.py"], cwd=tmp_path)
    assert done.code == 2 and message in done.stderr


def test_one_host_restarts_and_returns_the_exit_code_of_the_script(tmp_path):
    (tmp_path / "a.py").write_text("import os; exit(7 + int(os.environ['TORCHELASTIC_RESTART_COUNT']))")
    done = run_cli(["launch", "--nproc-per-node", "2", "--max-restarts", "1", "a.py"], cwd=tmp_path)
    assert done.code == 8 and "No restart is left" in done.stdout


def test_summary_names_the_host_that_waits_least():
    hosts = [HostReport([RankReport(9, "all|int4", 10**6, 7 * 10**6, 10.0, waited_s, 2.5e6)]) for waited_s in (6, 1)]
    summary = summarize(["fast", "slow"], hosts, 0)
    assert summary["link"] == "20 Mbit/s" and "7.0 times less" in summary["sent"]
    assert summary["waiting"].startswith("60%") and summary["pace"].startswith("set by slow")


HALVING = """
import torch
torch.distributed.init_process_group("gloo")
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(layer.weight, 4)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), 0.25)
for step in range(4):
    scaler = torch.amp.GradScaler("cpu", enabled=step >= 2)
    optimizer.zero_grad()
    for context in (model.no_sync, torch.enable_grad):
        with context():
            loss = model(torch.ones(1)).square().sum() / 2
            (scaler.scale(loss) if step else loss).backward()
    scaler.step(optimizer)
"""


@pytest.mark.long
def test_report_shows_the_unscaled_loss_of_each_step(tmp_path):
    (tmp_path / "a.py").write_text(HALVING)
    assert run_cli(["launch", "--nproc-per-node", "2", "a.py"], cwd=tmp_path).code == 0
    run = RunFolder(next((tmp_path / "runs").glob("launch-*")))
    ranks = read_run(run).ranks
    assert [[step.loss for step in rank.steps] for rank in ranks] == [[16, 4, 1, 0.25]] * 2
    assert sum(step.wire_bytes for step in ranks[0].steps) == 4 * 4  # One fp32 gradient per step.
    assert run_cli(["report", str(run.root), "--price-per-hour", "1"], cwd=tmp_path).code == 0
    for page in (run.report.read_text(), LiveReport(run).html()):
        assert "fell from 16.00 to 0.25" in page and "Finished 4 steps" in page
        assert "recipe.toml is missing" not in page
