"""A streaming run on three homes goes ahead without a host whose messages are late."""

import contextlib
import random
import re
import signal
import subprocess
from types import SimpleNamespace
from unittest import mock

import pytest

from ranks import failpoints, until
from support.elastic_runs import DEADLINE_S, changes, check_replicas, records_of, settings
from support.open_runs import INVITATION
from support.ports import reserve_port
from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.membership.roster import Member, Roster
from trainingkit.core.records import StepRecord
from trainingkit.trainer.loop import late_hosts
from trainingkit.trainer.loop.late_hosts import LateHosts

FAILPOINTS = ("round.send", "round.reply")
STEPS = 95
"""The run ends before its first periodic audit, which would wait for every host."""
LAG = 3
HOMES = """
import dataclasses, os, time
import torch
import trainingkit.sync.auto.link_probe as probe
import trainingkit.trainer.loop.topology as patched

def find_homes(*arguments, measure=patched.find_topology, **options):
    topology, rates = measure(*arguments, **options)
    hosts = [
        dataclasses.replace(host, upload=2e4, download=2e4, is_reachable=index == topology.hub)
        for index, host in enumerate(topology.hosts)
    ]
    return dataclasses.replace(topology, hosts=tuple(hosts)), rates

patched.find_topology = find_homes
probe.host_key = os.getcwd

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.linear = torch.nn.Linear(256, 256)

    def forward(self, x, labels):
        time.sleep(0.02 * len(x))
        return {"loss": (self.linear(x) - x).square().mean()}

def data():
    inputs = torch.randn(1200, 256, generator=torch.Generator().manual_seed(0))  # The end of an epoch would wait.
    rows = [{"x": x, "labels": torch.tensor(0)} for x in inputs]
    return rows, rows[:6]

if __name__ == "__main__":
    import transformers
    from trainingkit.cluster.membership.membership import Elastic
    from trainingkit.trainer.membership.standby import Standby

    # A script's run is always open. This one starts with three hosts, and no timing makes one of them a spare.
    sizes = set()
    Elastic.shortage = lambda _, members: sizes.add(len(members)) or (None if 3 in sizes else "some hosts")
    Standby._compare_hosts = lambda _: None
    arguments = transformers.TrainingArguments(
        "out", max_steps=%d, per_device_train_batch_size=1, gradient_accumulation_steps=12, learning_rate=1e-3,
        save_strategy="no", logging_strategy="no", disable_tqdm=True, report_to=[], use_cpu=True)
    transformers.Trainer(Net(), arguments, train_dataset=data()[0]).train()
"""
RECIPE = f"""
run = {{ steps = {STEPS}, threads = 1, device = "cpu" }}
model = {{ kind = "python", ref = "homes.py:Net" }}
data = {{ kind = "python", ref = "homes.py:data" }}
optimizer = {{ kind = "adamw", lr = 1e-3 }}
batch = {{ global = 12 }}
eval = {{ every = 0, first_step = "off" }}
"""


class Homes:
    """Three hosts whose only owner is the first one. Their links count as slow, so "auto" streams."""

    def __init__(self, hosts, *overrides, is_script=False, last_host_options=()):
        self.hosts = hosts
        self.points = []
        job = ["homes.toml", "--hosts", "2:3", *settings("run.tune=false", "snapshot.every=0")]
        words = ["train", *(["homes.py"] if is_script else job), *settings("run.folder=runs/job", *overrides)]
        words += ["--invite", "--workers", "1", "--listen", f"127.0.0.1:{reserve_port()}"]
        for host in range(3):
            folder = hosts.run(host).root.parents[1]
            points = failpoints.Failpoints(folder / ".failpoints")
            self.points.append(points)
            (folder / "homes.py").write_text(HOMES % STEPS)
            (folder / "homes.toml").write_text(RECIPE)
            points.arm("step.begin", 30)
            variables = {"XDG_CACHE_HOME": str(folder / "cache"), failpoints.VARIABLE: str(points.folder)}
            hosts.start(host, *words, *(last_host_options if host == 2 else ()), env=variables)
            words = ["join", hosts.expect(0, INVITATION)[1], "--allow-code", "--workers", "1"]

    def wait_at(self, host, name):
        process = self.hosts.commands[host].process
        points = self.points[host]
        until(lambda: points.waiting_pid(name) or process.poll() is not None, deadline_s=DEADLINE_S, what=name)
        assert points.waiting_pid(name), self.hosts.output()

    def begin_mishap(self):
        """Wait until all hosts stream, and return with each of them held before a step."""
        for host in range(3):
            self.wait_at(host, "step.begin")
        assert "tau=3" in self.hosts.commands[0].stdout(), self.hosts.output()

    def resume(self, *hosts):
        for host in hosts:
            self.points[host].release("step.begin")

    def advance_first_host(self, step):
        """Let the first host reach a step, and hold it there."""
        self.points[0].arm("step.begin", step)
        self.resume(0)
        self.wait_at(0, "step.begin")

    def finish(self, *hosts):
        self.hosts.finish(0, *hosts, allows_idle=True)
        step, _ = check_replicas([self.hosts.run(host) for host in hosts])
        assert step == STEPS


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
@pytest.mark.parametrize("is_script", [False, True], ids=["recipe", "script"])
def test_others_take_over_the_samples_of_a_late_host_until_it_has_caught_up(hosts, is_script):
    homes = Homes(hosts, is_script=is_script)
    homes.begin_mishap()
    homes.points[2].arm("round.send")
    homes.resume(1, 2)
    homes.advance_first_host(50)
    homes.points[2].release("round.send")
    homes.resume(0)
    homes.finish(0, 1, 2)

    assert re.search(r"(?s)The messages of .* are late.*gets samples again", hosts.commands[0].stdout())
    assert all(change.event == "join" and change.step < 30 for change in changes(hosts.run(0)))
    tokens = [record.tokens for record in records_of(hosts.run(0), StepRecord) if record.step == 49]
    assert sorted(tokens)[0] == 0 and sum(tokens) == 12


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
def test_the_memory_budget_of_one_lender_gives_all_hosts_the_same_exchange(hosts):
    homes = Homes(hosts, last_host_options=settings("memory.budget=4GB"))
    for host in range(3):
        homes.wait_at(host, "step.begin")
    homes.resume(0, 1, 2)
    homes.finish(0, 1, 2)

    assert "Because memory.budget is set, every host sums a shard" in hosts.commands[0].stdout()
    assert all(change.event == "join" for change in changes(hosts.run(0)))


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
def test_silent_host_is_dropped_as_soon_as_an_evaluation_needs_it(hosts):
    homes = Homes(hosts, "eval.every=50", f"membership.grace_s={10 * DEADLINE_S}")
    homes.begin_mishap()
    hosts.signal(2, signal.SIGSTOP)
    homes.resume(0, 1)
    homes.finish(0, 1)

    (change,) = {(each.event, each.step) for each in changes(hosts.run(0))}
    assert change == ("leave", 50)


@pytest.mark.long
@pytest.mark.usefixtures("preloaded_trainer")
def test_deterministic_run_waits_for_a_late_host(hosts):
    homes = Homes(hosts, "run.deterministic=true")
    homes.begin_mishap()
    homes.points[0].arm("step.begin", 30 + 2 * LAG)
    homes.resume(0, 1)
    let_mishap_last(hosts, 4)
    assert not homes.points[0].waiting_pid("step.begin")
    homes.resume(2)
    homes.wait_at(0, "step.begin")
    homes.resume(0)
    homes.finish(0, 1, 2)
    assert "are late" not in hosts.commands[0].stdout()


@pytest.mark.slow
@pytest.mark.usefixtures("preloaded_trainer")
@pytest.mark.parametrize(
    ("seed", "device"),
    [
        *((seed, "cpu") for seed in range(4)),
        # Together, these seeds strike both failpoints of a round.
        *(pytest.param(seed, "cuda", marks=pytest.mark.gpu(1, simulated=True)) for seed in (2, 4)),
    ],
)
def test_run_survives_random_late_messages(hosts, seed, device):
    draw = random.Random(seed)
    homes = Homes(hosts, f"run.device={device}", is_script=seed % 2 == 1)
    homes.begin_mishap()
    homes.resume(1, 2)
    survivors = [0, 1, 2]
    for last_step in (50, 70):
        victim, name = draw.choice([(0, "round.reply"), (1, "round.send"), (2, "round.send"), (2, "step.applied")])
        if victim not in survivors:
            continue
        if len(survivors) == 2:  # Two hosts exchange without an owner, so their rounds have no failpoints.
            name = "step.applied"
        homes.points[victim].arm(name)
        homes.points[0].arm("step.begin", last_step)
        homes.resume(0)
        homes.wait_at(victim, name)
        let_mishap_last(hosts, draw.uniform(1, 4))
        if len(survivors) == 3 and draw.random() < 0.5:  # Another host fails while this one is behind.
            killed = 1 if victim == 2 else 2
            hosts.signal(killed, signal.SIGKILL)
            survivors.remove(killed)
        homes.points[victim].release(name)
        homes.wait_at(0, "step.begin")
    homes.resume(0)
    homes.finish(*survivors)


def let_mishap_last(hosts, seconds):
    """Keep a host in its state for a while. No check depends on how much the others do meanwhile."""
    with contextlib.suppress(subprocess.TimeoutExpired):
        hosts.commands[0].process.wait(seconds)


class Tracker:
    """Feeds `LateHosts` with the steps of three hosts, the last of which has two ranks."""

    def __init__(self):
        members = tuple(Member(str(rank), f"h{host}", f"h{host}", "", 0, 0) for rank, host in enumerate((0, 1, 2, 2)))
        self.membership = SimpleNamespace(roster=Roster(1, members), member=members[2], expect_step=mock.Mock())
        self.deadline = Deadline([(0,), (1,), (2, 3)], root_host=0)
        self.notices = []
        self.hosts = LateHosts(self.deadline, self.membership, self.notices.append)
        self.step = 0

    def take_steps(self, count, *, is_late=False, lag=LAG):
        for _ in range(count):
            self.step += 1
            self.hosts.after_step(self.step, 1.0, [0.0, 0.0, float(is_late)], lag)

    def count_idle_steps(self):
        first = self.step
        while self.hosts.idle_ranks:
            self.take_steps(1)
        return self.step - first


@pytest.mark.parametrize(("steps_between", "expected"), [(10, [8, 64, 512, 512]), (50, [8, 8, 8, 8])])
def test_only_a_host_that_is_late_again_at_once_idles_for_longer(steps_between, expected):
    tracker = Tracker()
    lengths = []
    for _ in expected:
        tracker.take_steps(5, is_late=True)
        tracker.deadline.withholds = True
        assert tracker.hosts.idle_ranks == {2, 3}
        lengths.append(tracker.count_idle_steps())
        assert not tracker.deadline.withholds
        tracker.take_steps(steps_between)
    assert lengths == expected
    assert tracker.notices[0].startswith("The messages of h2 (ranks 2, 3) are late.")


def test_reports_from_before_a_return_do_not_count():
    tracker = Tracker()
    tracker.take_steps(1, is_late=True)
    tracker.count_idle_steps()
    tracker.take_steps(LAG, is_late=True)
    assert not tracker.hosts.idle_ranks


def test_synchronous_step_has_all_hosts():
    tracker = Tracker()
    tracker.take_steps(1, is_late=True)
    tracker.take_steps(1, is_late=True, lag=1)
    assert not tracker.hosts.idle_ranks
    tracker.membership.expect_step.assert_called_with([], within_s=1.0)


def test_reviews_send_away_only_a_host_that_stays_late_without_samples():
    tracker = Tracker()
    assert not tracker.hosts.has_recent_absence(0)
    tracker.take_steps(late_hosts.MAX_LATE_STEPS - 1, is_late=True)
    assert tracker.hosts.has_recent_absence(tracker.step) and not tracker.hosts.find_persistently_late_ranks()
    tracker.take_steps(1, is_late=True)
    assert tracker.hosts.find_persistently_late_ranks() == [2, 3]
    tracker.count_idle_steps()
    assert tracker.hosts.has_recent_absence(tracker.step + 1)
    assert not tracker.hosts.has_recent_absence(tracker.step + late_hosts.UNUSUAL_STEPS)


def test_host_that_is_late_after_the_longest_absence_is_sent_away():
    tracker = Tracker()
    for _ in late_hosts.IDLE_STEPS:
        tracker.take_steps(1, is_late=True)
        assert not tracker.hosts.find_persistently_late_ranks()
        tracker.count_idle_steps()
        tracker.take_steps(LAG)
    tracker.take_steps(1, is_late=True)
    assert tracker.hosts.find_persistently_late_ranks() == [2, 3]


def test_host_that_misses_the_last_round_before_a_synchronous_step_sends_values_again():
    tracker = Tracker()
    tracker.deadline.withholds = True
    tracker.deadline.mark_late([2])
    tracker.take_steps(1, lag=1)
    assert not tracker.deadline.withholds and not tracker.deadline.take_late() and not tracker.notices


def test_step_is_overdue_only_after_the_longest_recent_one():
    tracker = Tracker()
    tracker.hosts.after_step(0, 4.0, [0.0, 0.0, 0.0], LAG)
    tracker.take_steps(5, is_late=True)
    assert tracker.membership.expect_step.call_args.kwargs == {"within_s": 4.0}
