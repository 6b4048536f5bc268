"""The failpoints and random mishaps on split replicas. `make test-mishaps` runs them all.

Each run is uncompressed, and must end with the model that plain PyTorch trains from the same samples.
"""

import itertools
import random
import signal

import pytest

from support.split_runs import LAYOUTS, SplitRun
from trainer.membership.test_failpoints import SCENARIOS as WHOLE_REPLICAS

NEWCOMER = 2


def while_training(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.strike(victim, name, mishap)
    run.wait_until_replaced(victim)


def hold_a_replacement(run):
    """Let the newcomer's host lose its replica, and keep the replacement from joining until it is released."""
    run.points[NEWCOMER].arm("worker.loaded")
    run.crash_one_worker(NEWCOMER)
    run.wait_at(NEWCOMER, "worker.loaded")
    run.wait_for_steps(0, ranks=4)


def while_newcomer_starts(run, _, name, mishap):
    run.points[NEWCOMER].arm(name)
    run.crash_one_worker(NEWCOMER)
    run.strike(NEWCOMER, name, mishap)
    run.wait_until_replaced(NEWCOMER)


def while_newcomer_joins(run, victim, name, mishap):
    hold_a_replacement(run)
    run.points[victim].arm(name)
    run.points[NEWCOMER].release("worker.loaded")
    run.strike(victim, name, mishap)
    run.wait_until_replaced(victim)


def while_other_is_lost(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.crash_one_worker(NEWCOMER)
    run.strike(victim, name, mishap)
    run.wait_until_replaced(victim)


def while_other_leaves(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.hosts.commands[NEWCOMER].signal(signal.SIGTERM)
    run.strike(victim, name, mishap)
    run.hosts.finish(75, NEWCOMER, allows_idle=True)
    run.rejoin(NEWCOMER, via=1 - victim)
    run.wait_until_replaced(victim)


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
            yield pytest.param(name, scenario, victim, mishap, layout, id="-".join(words))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "scenario", "victim", "mishap", "layout"), list(list_cases()))
def test_split_replicas_survive_a_mishap(hosts, name, scenario, victim, mishap, layout):
    count = 2 if scenario in (while_training, at_the_end) else 3
    run = SplitRun(hosts, LAYOUTS[layout] | {"membership.on_signal": "leave"}, count=count)
    run.start()
    run.wait_for_steps(victim, ranks=run.ranks)
    scenario(run, victim, name, mishap)
    if scenario is at_the_end:
        run.finish(1 - victim)
        hosts.commands[victim].wait(60)
    else:
        run.finish(*range(count))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "layout"), list(enumerate(LAYOUTS)))
def test_split_replicas_survive_random_mishaps(hosts, seed, layout):
    draw = random.Random(seed)
    run = SplitRun(hosts, LAYOUTS[layout] | {"balance": "auto"})
    run.start()
    run.wait_for_steps(0, ranks=run.ranks)
    for _ in range(3):
        victim = draw.randrange(2)
        name = draw.choice(["step.begin", "step.begin", "step.exchanged", "step.applied", "evaluation.begin"])
        run.points[victim].arm(name)
        run.strike(victim, name, draw.choice(["late crash", "late crash", "freeze"]))
        run.wait_until_replaced(victim)
    run.finish(0, 1)


def test_every_failpoint_of_split_replicas_has_a_scenario():
    assert {name for name, *_ in SCENARIOS} == set(WHOLE_REPLICAS) - NEVER_REACHED - NEEDS_WHOLE_SNAPSHOT - IN_LAUNCHER
