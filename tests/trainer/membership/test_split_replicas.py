"""Split replicas continue when another one loses a rank, admit its replacement, and still train like one process."""

import os
import signal

import pytest

from parallel import replica_runs
from support.elastic_runs import records_of
from support.split_runs import LAYOUTS, SplitRun
from trainingkit.core.records import StartRecord


def lose_and_replace(run, victim, name="step.begin", mishap="crash"):
    """Strike a worker of one host, and wait until the replacement of its replica trains."""
    run.points[victim].arm(name)
    run.strike(victim, name, mishap)
    run.wait_until_replaced(victim)
    run.hosts.expect(1 - victim, "has joined")


@pytest.mark.long
@pytest.mark.parametrize(
    ("layout", "victim", "name"),
    [
        ("shard", 0, "step.exchanged"),
        ("pipeline", 1, "step.applied"),
        ("tensor", 0, "step.begin"),
    ],
)
def test_replica_is_replaced_after_a_rank_dies(hosts, layout, victim, name):
    run = SplitRun(hosts, LAYOUTS[layout])
    run.start()
    run.wait_for_steps(victim, ranks=4)
    lose_and_replace(run, victim, name)
    run.finish(0, 1)
    assert run.world_sizes(1 - victim) == [2, 4]
    assert run.repeated_steps(1 - victim) <= 1


@pytest.mark.long
def test_replica_of_context_ranks_is_replaced_after_a_rank_dies(hosts):
    run = SplitRun(hosts, {"parallel.context": 2})
    run.start()
    run.wait_for_steps(0, ranks=4)
    lose_and_replace(run, 0)
    run.finish(0, 1)
    assert run.world_sizes(1) == [2, 4]


@pytest.mark.long
def test_one_host_continues_and_replaces_a_replica(hosts):
    run = SplitRun(hosts, LAYOUTS["shard"] | {"parallel.replicate": 2}, workers=4, count=1)
    run.start()
    run.wait_for_steps(0, ranks=4)
    run.crash_one_worker(0)
    hosts.expect(0, "has joined")
    run.finish(0)
    assert run.world_sizes(0) == [2, 4]


@pytest.mark.long
def test_one_host_restarts_all_workers_if_each_replica_loses_one(hosts):
    run = SplitRun(hosts, LAYOUTS["shard"] | {"run.steps": 16}, workers=4, count=1)
    run.start()
    run.points[0].arm("step.begin", 12)
    run.wait_at(0, "step.begin")
    pids = {record.rank: record.pid for record in records_of(hosts.run(0), StartRecord)}
    for rank in (1, 2):
        os.kill(pids[rank], signal.SIGKILL)
    run.points[0].release("step.begin")
    hosts.expect(0, r"Restart 1 of at most \d+\.\n")
    run.finish(0)


@pytest.mark.long
def test_hosts_restart_together_if_each_replica_loses_a_worker(hosts):
    run = SplitRun(hosts, LAYOUTS["shard"] | {"run.steps": 16})
    for points in run.points:
        points.arm("step.begin", 12)
    run.start()
    for host in (0, 1):
        run.wait_at(host, "step.begin")
    for host in (0, 1):
        run.strike(host, "step.begin")
    hosts.expect(0, "Restart 1 of at most")
    run.finish(0, 1)


@pytest.mark.long
@pytest.mark.parametrize("name", ["end.begin", "end.saved"])
def test_one_host_succeeds_if_a_worker_dies_during_the_final_save(hosts, name):
    run = SplitRun(hosts, LAYOUTS["shard"] | {"run.steps": 3}, workers=4, count=1)
    run.points[0].arm(name)
    run.start()
    run.strike(0, name)
    run.finish(0)


@pytest.mark.slow
def test_replica_that_spans_hosts_is_formed_again(hosts):
    run = SplitRun(hosts, LAYOUTS["pipeline"], workers=1, count=4)
    run.start()
    run.wait_for_steps(3, ranks=4)
    run.crash_one_worker(3)
    hosts.expect(2, "its replica has lost a part of the model")
    hosts.expect(0, "has joined")
    run.wait_for_steps(3, ranks=4)
    run.hurry()
    hosts.finish(0, 0, 1, 2, 3, allows_idle=True)
    run.finish(0)


@pytest.mark.slow
@pytest.mark.alone
def test_eight_ranks_with_tensor_pipeline_and_data_parallelism(hosts):
    run = SplitRun(hosts, LAYOUTS["pipeline"] | LAYOUTS["tensor"] | {"balance": "auto"}, workers=4)
    run.start()
    run.wait_for_steps(1, ranks=8)
    lose_and_replace(run, 1)
    run.finish(0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_host_leaves_with_its_replica_and_returns(hosts, layout):
    run = SplitRun(hosts, LAYOUTS[layout] | {"membership.on_signal": "leave"})
    run.start()
    run.wait_for_steps(1, ranks=4)
    hosts.commands[1].signal(signal.SIGTERM)
    hosts.finish(75, 1, allows_idle=True)
    run.wait_for_steps(0, ranks=2)
    run.rejoin(1, via=0)
    run.wait_for_steps(1, ranks=4)
    run.finish(0, 1)
    assert run.repeated_steps(0) == 0


@pytest.mark.slow
def test_host_that_has_lost_the_rest_of_its_replica_waits_and_ends_with_the_run(hosts):
    run = SplitRun(hosts, LAYOUTS["shard"], workers=1, count=4)
    run.start()
    run.wait_for_steps(3, ranks=4)
    hosts.commands[3].kill()
    hosts.expect(2, "Starting replacement")
    run.wait_for_steps(0, ranks=2)
    run.hurry()
    hosts.finish(0, 0, 1, allows_idle=True)
    run.finish(0)
    hosts.finish(1, 2, allows_idle=True)
    assert "The run has ended" in hosts.commands[2].stderr()


@pytest.mark.slow
@pytest.mark.parametrize("mishap", ["crash", "freeze", "lost host"])
def test_single_replica_that_auto_spreads_over_all_hosts_restarts(hosts, mishap):
    loses_host = mishap == "lost host"
    settings = {
        "run.grace_s": 3,
        "parallel.auto": True,
        "parallel.micro_batches": None,
        "run.restarts": int(not loses_host),
    }
    run = SplitRun(hosts, settings | {"model.ref": f"{replica_runs.__file__}:needs_all_ranks"}, workers=1, count=3)
    run.start()
    hosts.expect(0, "nothing else fits")
    run.wait_for_steps(2, ranks=3)
    if loses_host:
        hosts.commands[2].kill()
    else:
        run.points[2].arm("step.begin")
        os.kill(run.wait_at(2, "step.begin"), signal.SIGKILL if mishap == "crash" else signal.SIGSTOP)
        run.points[2].release("step.begin")
    hosts.expect(0, "Restart 1 of")
    run.hurry()
    hosts.finish(0, *range(2 if loses_host else 3), allows_idle=True)
    run.finish(0)


@pytest.mark.long
def test_invited_replicas_continue_without_each_other(hosts, open_run):
    run = SplitRun(hosts, LAYOUTS["shard"])
    run.start_invited(open_run.route)
    run.wait_for_steps(1, ranks=4)
    lose_and_replace(run, 1)
    run.finish(0, 1)
    assert run.world_sizes(0) == [2, 4]


@pytest.mark.long
def test_only_replica_restarts_from_a_snapshot(hosts):
    run = SplitRun(hosts, LAYOUTS["shard"], count=1)
    run.start_alone()
    run.points[0].arm("step.begin", 12)
    run.strike(0, "step.begin")
    hosts.expect(0, "Restart 1 of at most")
    run.finish(0)
