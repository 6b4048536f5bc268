"""The failpoints and random mishaps on split replicas, and under NCCL also on whole ones. See `make test-mishaps`.

Each run is uncompressed, and must end with the model that plain PyTorch trains from the same samples.
"""

import itertools
import random
import signal

import pytest

from support.elastic_runs import DEADLINE_S
from support.split_runs import LAYOUTS, SHORT_TIMEOUT, SplitRun
from trainer.membership.test_failpoints import GPU_FAILPOINTS
from trainer.membership.test_failpoints import SCENARIOS as WHOLE_REPLICAS

NEWCOMER = 2
WHOLE = "whole"
ALL_LAYOUTS = LAYOUTS | {WHOLE: {"parallel.micro_batches": None}}
SHORT_RUN = {"run.steps": 26, "snapshot.every": 7}
"""The simulated GPU computes slowly, and most steps would follow the recovery."""
SIMULATED = pytest.mark.gpu(6, simulated=True)


def while_training(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.strike(victim, name, mishap)
    run.wait_until_recovered(victim)


def hold_a_replacement(run):
    """Let the newcomer's host lose its replica, and keep the replacement from joining until it is released."""
    run.points[NEWCOMER].arm("worker.loaded")
    run.crash_one_worker(NEWCOMER)
    run.wait_at(NEWCOMER, "worker.loaded")
    run.wait_for_steps_without_one_host(0)


def while_newcomer_starts(run, _, name, mishap):
    run.points[NEWCOMER].arm(name)
    run.crash_one_worker(NEWCOMER)
    run.strike(NEWCOMER, name, mishap)
    run.wait_until_recovered(NEWCOMER)


def while_newcomer_joins(run, victim, name, mishap):
    hold_a_replacement(run)
    run.points[victim].arm(name)
    run.points[NEWCOMER].release("worker.loaded")
    run.strike(victim, name, mishap)
    run.wait_until_recovered(victim)


def while_other_is_lost(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.crash_one_worker(NEWCOMER)
    run.strike(victim, name, mishap)
    run.wait_until_recovered(victim)


def while_other_leaves(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.hosts.commands[NEWCOMER].signal(signal.SIGTERM)
    run.strike(victim, name, mishap)
    run.hosts.finish(75, NEWCOMER, allows_idle=True)
    run.rejoin(NEWCOMER, via=1 - victim)
    run.wait_until_recovered(victim)


def at_the_end(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.hurry()
    run.strike(victim, name, mishap)


SCENARIOS = [
    *((name, while_training, (0, 1)) for name in ("step.begin", "step.exchanged", "step.applied")),
    *((name, while_training, (0, 1)) for name in ("evaluation.begin", "evaluation.end")),
    *((name, while_training, (0, 1)) for name in ("snapshot.written", "snapshot.published")),
    *((name, while_newcomer_starts, (NEWCOMER,)) for name in ("worker.start", "worker.loaded", "join.connected")),
    ("join.serving", while_newcomer_joins, (0,)),
    ("regroup.copy", while_newcomer_joins, (NEWCOMER,)),
    *((f"regroup.{stage}", while_newcomer_joins, (0, NEWCOMER)) for stage in ("agreed", "connected", "merged")),
    ("regroup.installed", while_newcomer_joins, (1, NEWCOMER)),
    *((f"regroup.{stage}", while_other_is_lost, (0, 1)) for stage in ("agreed", "merged")),
    ("leave.agreed", while_other_leaves, (1,)),
    *((name, at_the_end, (0, 1)) for name in ("end.begin", "end.saved", "end.recorded")),
]
NEVER_REACHED = {"launcher.search", "result.share", "result.copy", "spare.copy", "script.trained", "script.returned"}
"""The failpoints of open runs and scripts, whose replicas are whole."""
NEEDS_WHOLE_SNAPSHOT = {"best.copy"}
"""A disk of a split model holds only its own shards, so the best snapshot is never copied to it."""
IN_LAUNCHER = {"worker.spawn"}
SECOND_DEATHS = [("regroup.connected", while_other_is_lost, (1, 0)), ("regroup.installed", while_other_is_lost, (0, 1))]
"""Further moments of a regroup, before the first collectives of its new communicators."""
DEAD_LINKS = [
    ("step.begin", while_training, (0, 1)),
    ("evaluation.begin", while_training, (1, 0)),
    ("regroup.connected", while_newcomer_joins, (NEWCOMER, 0)),
    ("end.begin", at_the_end, (0, 1)),
]


def list_cases():
    """Cross failpoints and victims. The layouts and mishaps take turns."""
    layouts = itertools.cycle(LAYOUTS)
    mishaps = itertools.cycle(["crash", "crash", "freeze", "crash"])
    for name, scenario, victims in SCENARIOS:
        for victim in victims:
            layout = next(layouts)
            mishap = next(mishaps)
            # Before it has a replica, nobody watches a worker.
            mishap = "crash" if name == "worker.start" else mishap
            words = name, scenario.__name__, f"host{victim}", mishap, layout
            yield pytest.param(name, scenario, victim, mishap, layout, "cpu", id="-".join(words))


def list_nccl_cases():
    """Give each scenario one case of whole replicas, and one of split ones. All else takes turns."""
    layouts = itertools.cycle(LAYOUTS)
    rows = [(*row, ("crash", "freeze")) for row in SCENARIOS]
    rows += [(*row, ("crash",)) for row in SECOND_DEATHS]
    rows += [(*row, ("dead link",)) for row in DEAD_LINKS]
    for row, (name, scenario, victims, mishaps) in enumerate(rows):
        for column, layout in enumerate((WHOLE, next(layouts))):
            victim = victims[(row // 2 + column) % len(victims)]
            mishap = "crash" if name == "worker.start" else mishaps[(row + column) % len(mishaps)]
            words = name, scenario.__name__, f"host{victim}", mishap.replace(" ", "_"), layout, "nccl"
            yield pytest.param(name, scenario, victim, mishap, layout, "cuda", id="-".join(words), marks=SIMULATED)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "scenario", "victim", "mishap", "layout", "device"), [*list_cases(), *list_nccl_cases()]
)
def test_replicas_survive_a_mishap(hosts, name, scenario, victim, mishap, layout, device):
    settings = ALL_LAYOUTS[layout] | {"membership.on_signal": "leave", "run.device": device}
    if device == "cuda":
        settings |= SHORT_RUN
    if mishap == "dead link":
        settings |= SHORT_TIMEOUT
    # Once the others have finished, a host that wakes up cannot tell that from a partition, and waits for them.
    misses_the_end = (name, mishap, layout) == ("end.begin", "freeze", WHOLE)
    if misses_the_end:
        settings |= {"membership.wait_s": 30}
    if layout == WHOLE:  # With three hosts, NCCL still connects the survivors of a loss.
        run = SplitRun(hosts, settings, workers=1, count=3)
    else:
        run = SplitRun(hosts, settings, count=2 if scenario in (while_training, at_the_end) else 3)
    run.start()
    run.wait_for_steps(victim, ranks=run.ranks)
    scenario(run, victim, name, mishap)
    if scenario is at_the_end and mishap != "dead link":
        run.finish(*(host for host in hosts.commands if host != victim))
        ended = hosts.commands[victim].wait(60 + 30 * misses_the_end)
        if misses_the_end and ended.code:  # On a busy machine, it may wake up in time to finish with them.
            assert "no majority" in ended.stdout and "membership.wait_s has passed" in ended.stderr, hosts.output()
    else:
        run.finish(*hosts.commands)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("seed", "layout", "device"),
    [
        *((seed, layout, "cpu") for seed, layout in enumerate(LAYOUTS)),
        *(pytest.param(seed, layout, "cuda", marks=SIMULATED) for seed, layout in enumerate(ALL_LAYOUTS)),
    ],
)
def test_replicas_survive_random_mishaps(hosts, seed, layout, device):
    draw = random.Random(seed)
    settings = ALL_LAYOUTS[layout] | {"balance": "auto", "run.device": device}
    mishaps = ["late crash", "late crash", "freeze"]
    if device == "cuda":
        settings |= SHORT_TIMEOUT | {"run.steps": 40}
        mishaps.append("dead link")
    run = SplitRun(hosts, settings)
    run.start()
    run.wait_for_steps(0, ranks=run.ranks)
    for _ in range(3):
        victim = draw.randrange(2)
        name = draw.choice(["step.begin", "step.begin", "step.exchanged", "step.applied", "evaluation.begin"])
        run.points[victim].arm(name)
        run.strike(victim, name, draw.choice(mishaps))
        run.wait_until_recovered(victim)
    run.finish(0, 1)


@pytest.mark.slow
@pytest.mark.timeout(600)
@SIMULATED
def test_each_host_finishes_or_names_nccl_if_a_link_stays_dead(hosts):
    run = SplitRun(hosts, ALL_LAYOUTS[WHOLE] | SHORT_RUN | SHORT_TIMEOUT | {"run.device": "cuda"}, workers=1)
    run.start()
    run.wait_for_steps(1, ranks=run.ranks)
    run.points[1].arm("step.begin")
    run.points[1].break_link(run.wait_at(1, "step.begin"), permanently=True)
    run.points[1].release("step.begin")
    run.hurry()
    # Both wait equally long for their new communicator. Once one has given up, the other may continue alone.
    failed = [host for host, command in hosts.commands.items() if command.wait(DEADLINE_S).code]
    assert failed, hosts.output()
    hosts.finish(1, *failed)
    assert all("NCCL cannot connect the GPUs" in hosts.commands[host].stderr() for host in failed), hosts.output()
    run.finish(*(hosts.commands.keys() - failed))


def test_every_failpoint_of_split_replicas_has_a_scenario():
    assert {name for name, *_ in SCENARIOS} == set(WHOLE_REPLICAS) - NEVER_REACHED - NEEDS_WHOLE_SNAPSHOT - IN_LAUNCHER


def test_every_failpoint_has_a_scenario_on_gpus():
    assert {name for name, *_ in SCENARIOS} | set(GPU_FAILPOINTS) == set(WHOLE_REPLICAS)
