"""Open runs as real processes: whatever happens to hosts and links, they end with the model of plain PyTorch.

On one machine, Gloo bypasses the tunnel. tests/netlab/test_netlab_membership.py has the faults that must reach it.
"""

import shlex
import signal

import psutil
import pytest

from ranks.cli import orphans
from support.elastic_runs import (
    DEADLINE_S,
    INT4,
    changes,
    check_replicas,
    records_of,
    settings,
)
from support.open_runs import INVITATION, STEPS, TWO_STEPS
from trainingkit.cluster.membership.states import Action, HostStatus, State, choose_action, resolve_tie
from trainingkit.core.records import StartRecord
from trainingkit.report.rundata import read_run

RELAY = 9


@pytest.mark.long
def test_run_without_a_host_count_starts_immediately_and_admits_a_late_host(open_run):
    open_run.invite(grace_s=60)
    open_run.expect(0, TWO_STEPS)
    open_run.join(1)
    open_run.finish(0, 1)


@pytest.mark.parametrize(
    ("loser", "overrides"),
    [
        pytest.param(0, (), marks=pytest.mark.long),
        pytest.param(1, (f"sync.codec={INT4}", "journal.steps=squeezed"), marks=pytest.mark.slow),
        pytest.param(0, ("workers=2",), marks=pytest.mark.slow),
    ],
)
def test_healed_network_partition_keeps_the_side_with_more_steps(open_run, loser, overrides):
    open_run.invite(*overrides)
    open_run.join(1)
    open_run.router.is_up.clear()
    for host in (0, 1):
        open_run.expect(host, f"was dropped{TWO_STEPS}")
    open_run.pace(loser, "inf")
    open_run.hosts.expect(1 - loser, f"step +{open_run.step(loser) + 5}/")
    open_run.router.reset()
    open_run.router.is_up.set()
    open_run.expect(loser, "This host joins it")
    open_run.pace(loser, 0.5)
    open_run.expect(loser, f"set aside.*has joined{TWO_STEPS}")
    open_run.finish(0, 1, is_lossless=loser == 0)
    assert list(open_run.hosts.run(loser).root.glob("aside/branch-*/snapshots/step-*"))


@pytest.mark.parametrize(
    "codec", [pytest.param(f"stream(3)|{INT4}", marks=pytest.mark.long), pytest.param(INT4, marks=pytest.mark.slow)]
)
def test_hosts_with_several_workers_send_one_message_through_a_loss_and_a_return(open_run, codec):
    open_run.invite(
        "workers=2", f"sync.codec={codec}", "sync.islands=hosts", "run.steps=100000", "balance=auto", grace_s=20
    )
    open_run.expect(0, TWO_STEPS)
    open_run.join(1, "--workers", "1")
    open_run.kill(1)
    open_run.expect(0, f"2 workers continue{TWO_STEPS}")
    open_run.join(1, "--workers", "2")
    open_run.hosts.expect(0, f"(?s)4 workers{TWO_STEPS}")
    open_run.start(2, "stop", str(open_run.hosts.run(0).root))
    for host in (0, 1, 2):
        open_run.hosts.commands[host].wait(DEADLINE_S)

    runs = [open_run.hosts.run(host) for host in (0, 1)]
    check_replicas(runs)
    starts = [start for start in records_of(runs[0], StartRecord) if start.world_size > 2]
    assert {str(start.sync["islands"]) for start in starts} == {"[[0, 1], [2]]", "[[0, 1], [2, 3]]"}
    shared = {start.attempt for start in starts}
    ranks = [rank for run in runs for rank in read_run(run).ranks]
    steps = [(rank.rank, step) for rank in ranks for step in rank.steps if step.attempt in shared]
    assert {rank for rank, step in steps if step.wire_bytes} == {0, 2}
    norms = {(step.attempt, step.step, rank // 2, step.grad_norm) for rank, step in steps}
    assert len(norms) == len({key[:3] for key in norms})


@pytest.mark.long
def test_short_network_outage_does_not_drop_hosts(open_run):
    open_run.invite(grace_s=60)
    open_run.join(1)
    open_run.router.is_up.clear()
    open_run.expect(0, "no heartbeat")
    open_run.router.is_up.set()
    open_run.expect(0, f"are back{TWO_STEPS}")
    assert not changes(open_run.hosts.run(0), "leave")


@pytest.mark.parametrize("sleeper", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.slow)])
def test_suspended_host_rejoins_after_waking(open_run, sleeper):
    open_run.invite()
    open_run.join(1)
    open_run.hosts.signal(sleeper, signal.SIGSTOP)
    open_run.expect(1 - sleeper, f"was dropped{TWO_STEPS}")
    open_run.hosts.signal(sleeper, signal.SIGCONT)
    open_run.expect(1 - sleeper, "has joined")
    open_run.finish(0, 1)


@pytest.mark.long
def test_invited_host_continues_without_the_first_host_and_both_recover_from_restarts(open_run):
    open_run.invite()
    open_run.join(1)
    open_run.kill(0)
    open_run.expect(1, f"1 worker continues{TWO_STEPS}")
    open_run.kill(1)
    open_run.start(1)
    open_run.expect(1, f"No other host answers{TWO_STEPS}")
    open_run.start(0)
    open_run.expect(0, f"has joined{TWO_STEPS}")
    open_run.finish(0, 1)


@pytest.mark.long
def test_host_that_returns_after_training_ends_downloads_the_result(open_run):
    open_run.invite()
    open_run.join(1)
    open_run.router.is_up.clear()
    open_run.expect(1, f"was dropped{TWO_STEPS}")
    open_run.pace(1, "inf")
    open_run.hosts.expect(0, f"step +{open_run.step(1) + 5}/")
    open_run.router.reset()
    open_run.router.is_up.set()
    open_run.expect(1, "This host joins it")
    open_run.pace(0, 0)
    open_run.expect(0, "to copy the result")
    open_run.finish(0, 1)
    open_run.expect(1, f"nothing left to train.*Downloading the result of step {STEPS}.*set aside")


@pytest.mark.long
def test_hosts_train_separately_without_the_relay_and_merge_after_a_relay_restart(open_run):
    open_run.start(RELAY, "relay", *open_run.route[:2])
    open_run.invitation = open_run.hosts.expect(RELAY, INVITATION)[1]
    open_run.invite()
    open_run.join(1)
    for returns in (True, False):
        open_run.kill(RELAY)
        for host in (0, 1):
            open_run.expect(host, f"was dropped{TWO_STEPS}")
        if returns:
            open_run.start(RELAY)
            open_run.expect(0, f"has joined{TWO_STEPS}")
    open_run.finish(0)
    open_run.finish(1)


@pytest.mark.slow
def test_three_host_run_survives_the_inviting_host_leaving_and_stops_on_request(open_run):
    open_run.invite()
    open_run.join(1)
    open_run.join(2)
    open_run.hosts.commands[0].signal(signal.SIGTERM)
    open_run.hosts.finish(75, 0)
    open_run.expect(2, f"1 worker continues{TWO_STEPS}")
    open_run.start(0, *shlex.split(open_run.hosts.expect(0, r"to return: trainingkit (.*)")[1]))
    open_run.expect(0, "3 workers continue")
    open_run.start(3, "stop", str(open_run.hosts.run(2).root))
    open_run.hosts.finish(75, 0, 1, 2)
    for host in range(3):
        open_run.start(host)
    open_run.expect(0, "3 workers continue")
    open_run.finish(0, 1, 2)


@pytest.mark.slow
def test_long_step_does_not_trigger_the_heartbeat_timeout(open_run):
    open_run.invite()
    open_run.join(1)
    open_run.pace(1, 6)
    open_run.expect(0, TWO_STEPS)
    open_run.finish(0, 1)
    assert not changes(open_run.hosts.run(0), "leave", "regroup")


@pytest.mark.slow
def test_descriptors_and_threads_do_not_grow_with_the_steps(open_run):
    def count_fds_and_threads_at(step):
        open_run.hosts.expect(0, f"step +{step}/")
        processes = [each for command in open_run.hosts.commands.values() for each in orphans(command.marker)]
        return [sum(map(count, processes)) for count in (psutil.Process.num_fds, psutil.Process.num_threads)]

    open_run.invite("run.steps=100000")
    open_run.join(1)
    for host in (0, 1):
        open_run.pace(host, 0)
    assert all(
        late < early + 10
        for early, late in zip(count_fds_and_threads_at(210), count_fds_and_threads_at(1210), strict=True)
    )


@pytest.mark.long
def test_hosts_that_share_a_folder_need_a_quorum_to_train(open_run):
    open_run.invite("membership.grace_s=4")
    open_run.join(1, "--folder", str(open_run.hosts.run(0).root))
    open_run.expect(0, "the majority rule applies")
    open_run.router.is_up.clear()
    open_run.expect(0, f"was dropped{TWO_STEPS}")
    open_run.expect(1, "Training is paused")
    open_run.router.reset()
    open_run.router.is_up.set()
    open_run.expect(1, "has joined")
    open_run.pace(1, 0)
    open_run.finish(0)
    open_run.hosts.finish(0, 1)
    assert "1 worker continues" not in open_run.hosts.commands[1].stdout()


@pytest.mark.long
@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("data.per_host=true", f"the majority rule applies{TWO_STEPS}"),
        ("membership.on_failure=restart", "follows the rules of --hosts 2.*Waiting for 1 more host"),
    ],
    ids=["per-host data", "restarts"],
)
def test_settings_that_prevent_training_during_a_partition_are_reported(open_run, setting, expected):
    open_run.invite(setting)
    open_run.expect(0, expected)


@pytest.mark.long
def test_a_host_with_other_settings_is_refused_instead_of_training_alone(open_run):
    open_run.invite()
    open_run.start(1, "join", open_run.invitation, "--allow-code", *settings("optimizer.lr=0.5"))
    open_run.hosts.finish(2, 1)
    assert "differ in optimizer.lr" in open_run.hosts.commands[1].stderr()


def test_tie_between_network_partitions_makes_exactly_one_side_rejoin():
    def make_host_status(branch, step):
        return HostStatus(branch, State.TRAINING, step, branch=branch)

    pairs = ("ab", "ba")
    assert {choose_action(make_host_status(own, 20), [make_host_status(other, 19)]).action for own, other in pairs} == {
        Action.CONTINUE
    }
    assert [resolve_tie(make_host_status(own, 16), [make_host_status(other, 19)]).action for own, other in pairs] == [
        Action.JOIN,
        Action.CONTINUE,
    ]
    assert resolve_tie(make_host_status("a", 16), [make_host_status("b", 3)]).action == Action.CONTINUE
