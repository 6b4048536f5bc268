"""Elastic runs on hosts with separate disks, whose links are slow or cut."""

import re
import signal
import sys

import pytest

from ranks import until
from support.elastic_runs import ENDLESS, INT4, changes, check_each_sample_once, prepare, records_of, settings
from support.promises import check_workers_computed
from trainingkit.core.records import StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("can_lab")]


class Job:
    """Trains on all hosts of a lab. `span` is the value of `--hosts`; if it is empty, hosts join by invitation."""

    def __init__(self, lab, folder, span, *overrides):
        self.lab = lab
        self.logs = [folder / f"{host}.log" for host in lab.hosts]
        self.runs = [RunFolder(lab.disk(host).work / "runs/job") for host in lab.hosts]
        self.launchers = []
        for host in lab.hosts:
            prepare(lab.disk(host).work)
            first = ["train", "job.toml", "--hosts", span, "--trusted-network", *settings(*overrides)]
            words = ["join", lab.address(0), "--allow-code"] if host else first
            if not span:  # an open run
                invitation = folder / "invitation"
                first[2:5] = "--invite-file", str(invitation), "--public", lab.address(0)
                if host:
                    until(invitation.exists, deadline_s=200, what="the invitation")
                    words[1] = str(invitation)
            with self.logs[host].open("w") as log:
                command = [sys.executable, "-m", "trainingkit", *words]
                self.launchers.append(lab.run(host, command, stdout=log, stderr=log))

    def output(self):
        """Return the end of each host's log."""
        return "\n".join(log.read_text()[-3000:] for log in self.logs)

    def expect(self, host, pattern):
        """Wait until a host's log matches `pattern`. Fail if any launcher exits first."""

        def search_log():
            return re.search(pattern, self.logs[host].read_text(), re.DOTALL)

        until(
            lambda: search_log() or any(each.poll() is not None for each in self.launchers),
            deadline_s=200,
            what=pattern,
        )
        assert search_log(), self.output()

    def route(self, host, verb):
        """Add or delete routes that discard everything that a host sends to the others."""
        for other in set(self.lab.hosts) - {host}:
            command = ["ip", "route", verb, "blackhole", f"{self.lab.address(other)}/32"]
            assert self.lab.run(host, command).wait(60) == 0

    def stop(self):
        """Send SIGTERM to the first launcher, and check that all launchers exit with code 75."""
        self.launchers[0].send_signal(signal.SIGTERM)
        assert self.lab.wait(self.launchers, 120) == [75] * len(self.launchers), self.output()
        for run in self.runs:
            assert check_workers_computed(run)


@pytest.mark.parametrize(("hosts", "continuing", "waiting"), [(3, 1, 0), (2, 0, 1)])
def test_only_one_side_of_a_partition_trains_and_the_other_rejoins(tmp_path, hosts, continuing, waiting):
    with Lab(LabSpec(hosts=hosts, link="100mbit", disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, f"1:{hosts}", *ENDLESS, f"sync.codec={INT4}", "membership.grace_s=6")
        job.expect(0, "step 3/")
        job.route(0, "add")
        job.expect(continuing, r"was dropped(.*\nstep \d+/){5}")
        job.expect(waiting, "this side has no majority")
        (split,) = {each.step for each in changes(job.runs[continuing])}
        assert max(each.step for each in records_of(job.runs[waiting], StepRecord)) <= split + 1
        assert not changes(job.runs[waiting])
        job.route(0, "del")
        job.expect(waiting, r"has joined(.*\nstep \d+/){3}")
        job.stop()
    assert check_each_sample_once(job.runs)[-1] == hosts


@pytest.mark.parametrize("span", ["1:2", "2"])
def test_a_link_that_is_cut_for_20_seconds_is_named_and_survived(tmp_path, span):
    with Lab(LabSpec(hosts=2, link="10mbit", disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, span, *ENDLESS)
        job.expect(0, "step 3/")
        job.route(1, "add")
        outage = lab.run(0, ["sleep", "20"])
        job.expect(0, r"Waiting for h1 \(rank 1\)")
        job.expect(1, r"Waiting for h0 \(rank 0\)")
        outage.wait(60)
        job.route(1, "del")
        job.expect(0, r"are back(.*\nstep \d+/){3}")
        job.stop()
    assert set(check_each_sample_once(job.runs)) == {2} and not changes(job.runs[0], "leave")


def test_elastic_run_survives_congestion_a_connection_reset_and_a_killed_first_host(tmp_path):
    with Lab(LabSpec(hosts=2, link="20mbit", disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, "", *ENDLESS, "sync.bucket_mb=4")
        job.expect(1, r"has joined.*\nstep \d+/")
        lab.set_rate(1, "150kbit")
        until(
            lambda: any(each.step_s > 10 for each in records_of(job.runs[1], StepRecord)),
            deadline_s=100,
            what="a step that outlasts the grace period",
        )
        lab.set_rate(1, "20mbit")
        assert not changes(job.runs[0], "leave", "regroup")
        assert lab.run(1, ["ss", "-K", "-t", "dst", lab.address(0)]).wait(60) == 0
        job.expect(1, r"(2 workers continue.*){2}\nstep \d+/")
        lab.signal_host(0, signal.SIGKILL)
        del job.launchers[0]
        job.expect(1, r"1 worker continues.*\nstep \d+/")
        job.stop()
    assert check_each_sample_once(job.runs[1:])[-1] == 1


def test_a_saturated_link_does_not_evict_hosts(tmp_path):
    """Each step sends 16 MB per host, which takes longer than the grace period."""
    model = 'model={kind = "llama", layers = 3, hidden = 256, feed_forward = 1024, heads = 4, kv_heads = 4}'
    overrides = (model, "run.steps=3", "sync.bucket_mb=4", "membership.grace_s=10")
    with Lab(LabSpec(hosts=3, link="10mbit", disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, "1:3", *overrides)
        assert lab.wait(job.launchers, 400) == [0, 0, 0], job.output()
    assert min(each.step_s for each in records_of(job.runs[0], StepRecord)) > 10
    assert not any(changes(run) for run in job.runs)
