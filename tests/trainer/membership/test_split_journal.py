"""Balancing and the journal keep working when a split replica loses a rank and is replaced."""

import re

import pytest

from parallel import replica_runs
from ranks import until
from support.elastic_runs import DEADLINE_S, changes
from support.split_runs import LAYOUTS, SplitRun
from trainingkit.core import decisions
from trainingkit.recovery.journal import survey

SETTINGS = {
    "model.ref": f"{replica_runs.__file__}:slower_on_second_host",
    "balance": "auto",
    "journal.steps": "squeezed",
    "journal.fsync_s": 0,
    "sync.codec": "all|fp32",
    "sync.warmup_steps": 0,
    "sync.normalise": False,
    "snapshot.every": 100,
}
BF16_ERROR = 2**-7
"""Small parameters are sent in bf16 with any codec. A lost or repeated step gives a larger error than this."""


def favors_first_replica(run, after):
    """Return whether a decision after this step has given the first replica at least twice the other's samples."""
    shares = [each["value"] for each in decisions.read(run.decisions, "balance") if each["step"] >= after]
    return any(fast >= 2 * slow for fast, slow in shares)


def replayable_steps(run, after):
    newest = survey(run).newest
    return newest.end - newest.found.step if newest is not None and newest.found.step >= after else 0


@pytest.mark.long
@pytest.mark.parametrize("layout", ["shard", pytest.param("pipeline", marks=pytest.mark.slow)])
def test_replacement_gets_its_share_and_the_journal_outlives_all_hosts(hosts, layout):
    run = SplitRun(hosts, LAYOUTS[layout] | SETTINGS)
    run.start()
    run.wait_for_steps(1, ranks=4)
    run.crash_one_worker(1)
    run.wait_until_replaced(1)
    hosts.expect(0, "has joined")
    joined = changes(hosts.run(0), "join")[-1].step
    until(lambda: favors_first_replica(hosts.run(0), joined), deadline_s=DEADLINE_S, what="unequal shares")
    until(lambda: replayable_steps(hosts.run(1), joined) >= 2, deadline_s=DEADLINE_S, what="a journal", every_s=0.2)

    # Only the disk of the replacement remains, and one replica replays what two have recorded.
    hosts.commands[0].kill()
    hosts.commands[1].kill()
    reached = survey(hosts.run(1)).newest.end
    hosts.start(1, "resume", "runs/job", "--workers", "2", "--hosts", "1")
    run.finish(1, tolerance=BF16_ERROR)
    replay = re.search(r"Snapshot of step (\d+), then (\d+) steps replayed", hosts.commands[1].stdout())
    assert replay and int(replay[1]) + int(replay[2]) == reached, hosts.output()
