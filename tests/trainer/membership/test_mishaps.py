"""Mishaps that `test_failpoints.py` does not cover: errors, three hosts, and a run that is gone."""

import os
import shlex
import shutil
import signal

import pytest
import torch

from support.elastic_runs import changes, final_weights, settings
from support.mishap_runs import HUB, JOINER, Job, MishapRun, train_undisturbed
from support.open_runs import INVITATION
from support.promises import saved_step
from trainingkit.recovery.layout import published_path

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("preloaded_trainer")]
OVERFITTING = """
import os, time, torch, transformers
from torch import nn

class Net(nn.Sequential):
    def forward(self, x, labels):
        logits = super().forward(x)
        time.sleep(0.2 if os.path.exists("slow") else 0)
        if trainer.state.global_step >= 5100 and "FAULTY" in os.environ:
            logits.register_hook(lambda gradient: 30 * torch.randn_like(gradient))
        return {"loss": nn.functional.cross_entropy(logits, labels)}

hidden = [nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.3), nn.Linear(64, 64), nn.ReLU(), nn.Dropout(0.3)]
rows = [{"x": x, "labels": (x[0] * x[1] > 0).long()} for x in torch.randn(32, 16)]
arguments = transformers.TrainingArguments(
    "out", max_steps=5120, gradient_accumulation_steps=2, learning_rate=0.01, save_strategy="no", disable_tqdm=True,
    report_to=[], use_cpu=True)
trainer = transformers.Trainer(Net(*hidden, nn.Linear(64, 2)), arguments, train_dataset=50 * rows)
trainer.train()
assert trainer.state.log_history[-2]["loss"] < 0.01
"""


@pytest.mark.parametrize("is_script", [False, True], ids=["recipe", "script"])
def test_error_of_the_only_worker_saves_a_step_from_which_the_run_resumes_exactly(hosts, is_script):
    run = MishapRun(hosts, Job(is_script, best_step=55))
    broken = run.folder(HUB) / "broken"
    broken.write_text("13")
    command = hosts.start(HUB, *run.job.command())
    hosts.finish(1, HUB)
    assert "a bug in the model" in command.stderr() and saved_step(hosts.run(HUB)) == 13
    broken.unlink()
    hosts.start(HUB, *shlex.split(command.stderr().partition("next step: trainingkit")[2].splitlines()[0]))
    run.finish(HUB)
    torch.testing.assert_close(final_weights(hosts.run(HUB))[1], train_undisturbed(run.job).weights)


@pytest.mark.parametrize("is_script", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["recipe", "script"])
def test_error_on_all_hosts_loses_no_step(hosts, is_script):
    run = MishapRun(hosts, Job(is_script), compresses=True)
    run.start(HUB)
    run.start(JOINER)
    run.wait_for_steps(JOINER, workers=2)
    folders = run.folder(HUB), hosts.run(JOINER).work if is_script else run.folder(JOINER)
    for folder in folders:
        (folder / "new").write_text("57")
        (folder / "new").rename(folder / "broken")
    run.hurry()
    hosts.finish(1, HUB, JOINER)
    assert [saved_step(hosts.run(host)) for host in (HUB, JOINER)] == [57, 57]
    (folders[HUB] / "broken").unlink()
    run.start(HUB)
    run.finish(HUB)


def test_hosts_stay_together_after_the_hubs_worker_has_died(hosts):
    run = MishapRun(hosts, Job())
    for host in range(3):
        run.start(host)
    run.wait_for_steps(HUB, workers=3)
    run.points[HUB].arm("step.begin")
    os.kill(run.wait_at(HUB, "step.begin"), signal.SIGKILL)
    hosts.expect(HUB, r"(?s)Rank 0 died.*keeps running until they have ended")
    run.wait_for_steps(1, workers=2)
    run.finish(1, 2)
    hosts.finish(1, HUB)
    assert set(run.points[1].world_sizes()) == {2}


@pytest.mark.slow
def test_hosts_that_the_hubs_loss_separates_are_told_so(hosts):
    run = MishapRun(hosts, Job())
    for host in range(3):
        run.start(host)
    run.wait_for_steps(HUB, workers=3)
    run.kill(HUB)
    hosts.expect(1, "duplicate each other's work")
    run.finish(1, 2)


def test_late_host_has_the_best_snapshot_and_its_dead_worker_is_named_by_its_rank(hosts):
    run = MishapRun(hosts, Job())
    run.start(HUB)
    run.wait_for_first_best()
    run.start(JOINER)
    run.points[JOINER].arm("end.begin")
    run.wait_for_steps(JOINER, workers=2)
    run.hurry()
    os.kill(run.wait_at(JOINER, "end.begin"), signal.SIGKILL)
    hosts.finish(1, JOINER)
    assert "Rank 1 died" in hosts.commands[JOINER].stderr()
    hosts.start(JOINER, "eval", "runs/job", "--best")
    hosts.finish(0, JOINER)
    shutil.rmtree(published_path(hosts.run(JOINER).snapshots, run.job.best_step))
    hosts.start(JOINER, "eval", "runs/job", "--best")
    hosts.finish(2, JOINER)
    assert "of step 5, is missing or damaged on this host" in hosts.commands[JOINER].stderr()


@pytest.mark.parametrize("has_connected", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_joiner_whom_nobody_answers_gives_up_and_names_the_likely_cause(hosts, has_connected):
    run = MishapRun(hosts, Job())
    run.start(HUB)
    if has_connected:
        run.points[JOINER].arm("launcher.search")
        run.start(JOINER, *settings("membership.wait_s=8"))
        run.wait_at(JOINER, "launcher.search")
        run.kill(HUB)
        hosts.expect(JOINER, "Lost the connection")
        run.points[JOINER].release("launcher.search")
    else:
        run.finish(HUB)
        run.start(JOINER, *settings("membership.wait_s=1"))
    hosts.finish(1, JOINER)
    assert "may have finished before this host could join it" in hosts.commands[JOINER].stderr()


@pytest.mark.slow
def test_joiner_that_is_alone_at_a_relay_gives_up_and_names_the_likely_cause(hosts):
    run = MishapRun(hosts, Job(), has_relay=True)
    run.start(JOINER, *settings("membership.wait_s=1"))
    hosts.finish(1, JOINER)
    assert "may have finished before this host could join it" in hosts.commands[JOINER].stderr()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_script_with_dropout_aborts_none_of_5000_steps_and_then_excludes_a_faulty_host(open_run, hosts):
    folder = open_run.folder(HUB)
    folder.mkdir()
    (folder / "fit.py").write_text(OVERFITTING)
    (folder / "slow").touch()
    overrides = settings("run.folder=runs/job", "balance=off", "sync.codec=none")
    hub = hosts.start(HUB, "train", "fit.py", *overrides, "--invite", *open_run.route)
    hosts.start(JOINER, "join", hosts.expect(HUB, INVITATION)[1], "--allow-code", env={"FAULTY": "1"})
    hosts.expect(HUB, "has joined")
    (folder / "slow").unlink()
    hub.wait(800)
    hosts.finish(0, HUB)
    hosts.finish(1, JOINER)
    assert "was aborted" not in hub.stdout()
    assert {each.step for each in changes(hosts.run(HUB), "excluded")} == {5100}
