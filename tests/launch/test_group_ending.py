"""What hosts whose workers end together make of each other's results."""

import itertools

import pytest

from trainingkit.core.outcome import Outcome
from trainingkit.launch.workers.ending import DISCONNECTED, WAITING, GroupEnd, HostResult, judge_group

OUTCOMES = {
    "done": {"status": "done", "exit_code": 0},
    "error": {"status": "failed", "exit_code": 1, "message": "A bug."},
    "lost peer": {"status": "failed", "exit_code": 1, "message": "A peer is lost.", "secondary": True},
}
NAMES = ("first", "second", "third")


def make_result(rank, end):
    if end == "gone":
        return None
    if end == "killed":
        return HostResult([], {rank: "killed by SIGKILL"}, None)
    if end == "stopped":
        return HostResult([Outcome(rank, "preempted", 75, 7)], {}, "SIGTERM")
    return HostResult([Outcome(rank, step=7, **OUTCOMES[end])], {}, None)


def judge(ends, index=0, *, awaits=False):
    results = [make_result(rank, end) for rank, end in enumerate(ends)]
    return judge_group(GroupEnd(results, range(len(ends)), NAMES[: len(ends)], index), awaits_lost_hosts=awaits)


def test_hosts_agree_and_restart_only_after_a_mere_loss():
    for ends in itertools.product([*OUTCOMES, "killed", "stopped"], repeat=3):
        first, *others = (judge(ends, index) for index in range(3))
        assert all(
            (each.verdict.exit_code, each.should_restart) == (first.verdict.exit_code, first.should_restart)
            for each in others
        ), ends
        assert (first.verdict.exit_code == 0) == (set(ends) == {"done"}), ends
        is_mere_loss = {"killed", "lost peer"} & set(ends) and not {"error", "stopped"} & set(ends)
        assert first.should_restart == bool(is_mere_loss), ends


def test_silent_host_is_blamed_only_if_nothing_else_has_failed():
    attempt = judge(["lost peer", "gone"])
    assert attempt.verdict.status == DISCONNECTED and attempt.lost_hosts == (1,)
    attempt = judge(["error", "gone"])
    assert attempt.verdict.rank == 0 and attempt.lost_hosts == ()


@pytest.mark.parametrize(
    ("ends", "waits"),
    [
        (["lost peer", "gone"], True),
        (["lost peer", "killed"], True),
        (["killed", "lost peer"], False),
        (["done", "gone"], False),
        (["stopped", "gone"], False),
        (["lost peer", "error"], False),
    ],
)
def test_split_run_waits_only_for_another_host_that_it_still_needs(ends, waits):
    assert (judge(ends, awaits=True).verdict.status == WAITING) == waits
    assert judge(ends, awaits=False).verdict.status != WAITING
