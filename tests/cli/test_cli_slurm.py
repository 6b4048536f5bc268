"""The batch script of docs/guides/clusters.md under real SLURM, on two nodes that exist only inside a lab."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cli_runs import losses, recipe, running, saved_step, wait_for_step

from ranks import until
from support.system import require_lab, require_program
from trainingkit.core.records import StartRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.netlab import Lab, LabSpec

PATH = os.pathsep.join([os.environ["PATH"], "/usr/sbin"])
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol", "scancel", "sinfo")
DEADLINE_S = 240
ENDLESS = 1_000_000
SETTINGS = """
ClusterName=test
SlurmctldHost=h0({first})
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=20
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
KillWait=120
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2,batch_sched_delay=0
NodeName=h0 NodeAddr={first} CPUs=1
NodeName=h1 NodeAddr={second} CPUs=1
PartitionName=all Nodes=h[0-1] Default=YES State=UP
"""
SCRIPT = """#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output={folder}/job.log

srun --cpus-per-task=1 --kill-on-bad-exit {python} -m trainingkit train recipe.toml --resume --set balance=off
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="slurmd needs root"),
]


class Cluster:
    """A SLURM cluster of munged, a controller and two nodes, which keeps its files in `folder`."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab, self._folder = lab, folder
        self._env = {**os.environ, "PATH": PATH, "SLURM_CONF": str(folder / "slurm.conf")}
        self._env["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH", "")])
        (folder / "slurm.conf").write_text(SETTINGS.format(folder=folder, first=lab.address(0), second=lab.address(1)))
        (folder / "munge.key").touch(mode=0o600)
        (folder / "munge.key").write_bytes(secrets.token_bytes(128))
        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self._start(0, "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        until((folder / "munge.socket").exists, deadline_s=DEADLINE_S, what="munged")
        self._start(0, "slurmctld", "-D")
        for host in lab.hosts:
            self._start(host, "slurmd", "-D", "-N", lab.name(host))
        self.wait_for("2 idle", "sinfo", "--noheader", "--format=%D %T")

    def _start(self, host: int, *argv: str) -> None:
        with (self._folder / f"{argv[0]}-{host}.log").open("w") as log:
            self._lab.run(host, argv, env=self._env, stdout=log, stderr=log)

    def call(self, *argv: str, cwd: Path | None = None) -> str:
        """Run a SLURM command on the first node and return its output."""
        process = self._lab.run(0, argv, env=self._env, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert process.stdout is not None
        with process.stdout:
            return process.stdout.read().decode()

    def wait_for(self, text: str, *argv: str) -> None:
        """Repeat a SLURM command until its output contains `text`."""
        until(lambda: text in self.call(*argv), deadline_s=DEADLINE_S, what=f"{text!r} from {argv[0]}", every_s=0.5)


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    require_lab()
    for name in PROGRAMS:
        require_program(name, path=PATH)
    with Lab(LabSpec(hosts=2)) as lab:
        yield Cluster(lab, tmp_path_factory.mktemp("s"))  # a short name, because it holds Unix sockets


@pytest.mark.timeout(900)
def test_a_requeued_slurm_job_resumes_exactly_and_stops_on_a_signal(cluster: Cluster, tmp_path: Path) -> None:
    recipe(tmp_path, steps=ENDLESS, every=0, pause_s=0.05)
    (tmp_path / "job.sh").write_text(SCRIPT.format(folder=tmp_path, python=sys.executable))
    run, log = RunFolder(tmp_path / "run"), tmp_path / "job.log"

    def read_attempt_records(kind: type, rank: int, attempt: int) -> list:
        return [
            each for each in read_records(run.metrics(rank))[0] if isinstance(each, kind) and each.attempt == attempt
        ]

    def wait_for_steps(attempt: int) -> None:
        def has_three_steps() -> bool:
            assert "JobState=FAILED" not in cluster.call("scontrol", "show", "job", job), log.read_text()
            return len(read_attempt_records(StepRecord, 1, attempt)) >= 3

        until(has_three_steps, deadline_s=DEADLINE_S, what=f"three steps of attempt {attempt}", every_s=0.5)

    job = cluster.call("sbatch", "--parsable", "job.sh", cwd=tmp_path).strip()
    assert job.isdecimal(), job
    wait_for_steps(1)
    assert cluster.call("scontrol", "requeue", job) == ""
    wait_for_steps(2)
    cluster.call("scancel", "--signal=USR1", job)
    cluster.wait_for("JobState=FAILED", "scontrol", "show", "job", job)  # SLURM's name for any code but 0

    assert {"Restarts=1", "ExitCode=75:0"} <= set(cluster.call("scontrol", "show", "job", job).split()), log.read_text()
    assert "Traceback" not in log.read_text()
    starts = [read_attempt_records(StartRecord, rank, 2)[0] for rank in (0, 1)]
    assert [(start.host, start.world_size) for start in starts] == [("h0", 2), ("h1", 2)]
    assert starts[0].start_step == read_attempt_records(StepRecord, 0, 1)[-1].step, "the requeue lost no step"
    last = saved_step(run.root)
    assert last == read_attempt_records(StepRecord, 0, 2)[-1].step

    words = ["train", "recipe.toml", "--set", "balance=off", "--set", f"run.folder={tmp_path / 'whole'}"]
    with running(words, tmp_path) as whole:
        wait_for_step(whole, last + 1)
    for rank in (0, 1):
        expected = losses(tmp_path / "whole", rank)
        assert losses(run.root, rank) == {step: expected[step] for step in range(1, last + 1)}
