"""An invited pipeline with separate disks waits for a lost host, continues exactly, and leaves a usable model."""

import contextlib
import json
import re
import shlex
import shutil
import signal
import sys

import psutil
import pytest

from ranks import until
from ranks.cli import run_cli
from support.elastic_runs import DEADLINE_S, Hosts, final_weights, records_of, settings
from support.pretrained import tiny_chat_model, write_chats
from support.small_runs import losses
from trainingkit.core.records import StartRecord
from trainingkit.models.streaming import weight_stream
from trainingkit.trainer.setup import prepare_model
from trainingkit.trainer.trained.generate import generate_sample
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer

pytestmark = pytest.mark.timeout(600)

STEPS, FULL, ENDLESS = 40, "lora.rank=0", "run.steps=100000"
WAITING = r"Waiting up to .* continues from the snapshot of step [1-9]"
STALLING_HOST = """
import threading
from trainingkit.cli import main
from trainingkit.trainer.checkpoint.collection import ShardCollector

def share_or_stall(self, step, share=ShardCollector.share_adapters, **options):
    share(self, step, **options) if step < 4 else threading.Event().wait()

ShardCollector.share_adapters = share_or_stall
main()
"""


class Pipeline(Hosts):
    """Runs a pipeline-parallel job on loopback, with one stage per invited host."""

    def begin(self, *more, stages=2, **join_options):
        """Start the run, and return once a snapshot is complete."""
        model = tiny_chat_model(self._root / "base", num_hidden_layers=4)
        self.given = [f"model.path={model}", f"data.path={write_chats(self._root / 'chats.jsonl')}", "run.threads=1"]
        self.given += [f"run.steps={STEPS}", "batch.global=4", "snapshot.every=2", "run.log_every=1", "eval.answers=0"]
        self.given += ["precision.compute=fp32", "precision.frozen=fp32", "run.device=cpu", "balance=off", *more]
        own = settings(*self.given, f"parallel.pipeline={stages}", "parallel.boundary=none", "run.folder=runs/job")
        self.start(0, "train", "finetune", *own, "--hosts", str(stages), "--invite", "--listen", "127.0.0.1:0")
        self.invitation = self.expect(0, r"trainingkit join (\S+)\s")[1]
        for host in range(1, stages):
            self.accept(host, **join_options)
        self.expect(0, r"step +5/")

    def accept(self, host, *words, **options):
        """Let a host join with the run's invitation."""
        return self.start(host, "join", self.invitation, *words, **options)

    def command(self, host, *words):
        """Run a command in a host's folder, check that it succeeds, and return its output."""
        ended = run_cli(words, cwd=self._root / f"h{host}")
        assert ended.code == 0, ended.stdout + ended.stderr + self.output()
        return ended.stdout

    def state(self, host):
        """Return the run's state as `trainingkit status` reports it on a host."""
        return json.loads(self.command(host, "status", "runs/job", "--json"))[0]["state"]

    def follow(self, host, label, *more):
        """Run the command that a host has printed after `label`."""
        return self.command(host, *shlex.split(self.expect(host, f"{label}: trainingkit (.*)")[1]), *more)

    def check_result(self, host, monkeypatch):
        """Check the losses against an uninterrupted process, and that streamed weights generate the same text."""
        alone, run = self._root / "alone", self.run(host)
        Trainer("finetune", [*self.given, f"run.folder={alone}"]).fit()
        assert records_of(run, StartRecord)[-1].start_step > 0
        assert losses(run.root) == pytest.approx(losses(alone), rel=1e-3)
        resident = generate_sample(load_trained(run.root), "Hello")
        monkeypatch.setattr(prepare_model, "device_capacity", lambda *_: 0)
        streamed = load_trained(run.root)
        assert re.match("4 of 4 .* from the checkpoint's files( without|$)", weight_stream(streamed.model).describe())
        assert generate_sample(streamed, "Hello") == resident


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Pipeline(tmp_path, stack)


@pytest.mark.long
def test_a_new_machine_replaces_a_killed_lora_stage_and_any_host_exports(hosts, monkeypatch):
    """The forked worker stalls before it shares the adapters of step 4, so the run cannot finish before the kill."""
    hosts.begin(command=(sys.executable, "-c", STALLING_HOST))
    saved = hosts.run(0).snapshots
    until(
        lambda: any(each.name >= "step-00000004" for each in saved.glob("step-*")),
        deadline_s=DEADLINE_S,
        what="the second snapshot",
    )
    hosts.signal(1, signal.SIGKILL)
    hosts.expect(0, WAITING)
    hosts.accept(2)
    hosts.finish(0, 0, 2)
    hosts.follow(2, "Next")
    hosts.check_result(0, monkeypatch)
    (_, first), (step, second) = final_weights(hosts.run(0)), final_weights(hosts.run(2))
    assert step == STEPS and first.keys() == second.keys() and all(first[n].equal(second[n]) for n in first)


@pytest.mark.slow
def test_replacing_a_full_finetune_stage_requires_its_folder_and_matching_settings(hosts, tmp_path, monkeypatch):
    hosts.begin(FULL, "eval.prompt=Hello")
    psutil.Process(hosts.commands[1].process.pid).kill()  # only the launcher
    hosts.expect(0, WAITING)
    assert "--folder COPY" in hosts.accept(2).wait(150).stderr
    shutil.copytree(hosts.run(1).root, tmp_path / "h2/copy")
    assert "--workers 1" in hosts.accept(2, "--folder=copy", "--workers=2").wait(150).stderr
    assert hosts.accept(2, "--folder=copy", f"--data={write_chats(tmp_path / 'other.jsonl', 30)}").wait(150).code == 2
    hosts.accept(2, "--folder=copy")
    hosts.finish(0, 0, 2)
    hosts.expect(2, f"Next: export the model on .* in {re.escape(str(hosts.run(0).root))}")
    assert ["Sample from the trained" in hosts.commands[host].stdout() for host in (0, 2)] == [True, False]
    hosts.follow(0, "Try it", "--prompt=Hello", "--max-new-tokens=2")
    hosts.check_result(0, monkeypatch)


@pytest.mark.slow
def test_killed_first_stage_rejoins_and_a_waiting_host_can_resume_as_coordinator(hosts):
    hosts.begin(ENDLESS)
    hosts.signal(0, signal.SIGKILL)
    hosts.expect(1, WAITING)
    hosts.accept(0)
    hosts.expect(0, r"\nstep +\d+/")
    hosts.signal(0, signal.SIGKILL)
    hosts.expect(1, f"(?s){WAITING}.*{WAITING}")
    assert hosts.state(1) == "waiting"
    advice = re.search("next step: trainingkit (.*)", hosts.command(1, "stop", "runs/job"))[1]
    hosts.finish(75, 1)
    assert hosts.state(1) == "stopped"
    hosts.start(1, *shlex.split(advice), "--listen", "127.0.0.1:0")
    hosts.start(2, "join", hosts.expect(1, r"trainingkit join (\S+)\s")[1])
    assert int(hosts.expect(2, r"\nstep +(\d+)/")[1]) > 2
    hosts.command(2, "stop", "runs/job")
    hosts.finish(75, 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("silent", "stages"), [(0, 2), (1, 3)])
def test_pipeline_waits_for_an_unresponsive_host_and_resumes_automatically(hosts, silent, stages):
    hosts.begin(FULL, "membership.grace_s=4", stages=stages)
    hosts.signal(silent, signal.SIGSTOP)
    for host in set(range(stages)) - {silent}:
        hosts.expect(host, WAITING)
    hosts.signal(silent, signal.SIGCONT)
    hosts.finish(0, *range(stages))
    assert load_trained(hosts.run(0).root).step == STEPS


@pytest.mark.slow
def test_the_wait_after_a_killed_worker_ends_at_its_time_limit(hosts):
    hosts.begin(ENDLESS, "membership.wait_s=2")
    log = str(hosts.run(1).metrics(1))
    children = psutil.Process(hosts.commands[1].process.pid).children(recursive=True)
    next(each for each in children if any(file.path == log for file in each.open_files())).kill()
    hosts.finish(1, 0, 1)
    assert re.search("has not returned.*\n.*trainingkit resume runs/job --hosts 2", hosts.commands[0].stderr())
