"""How a command ends, for every combination of signal, workers' end, role and peers."""

import itertools

import pytest

from trainingkit.core.outcome import Outcome
from trainingkit.launch.workers.ending import NextAction, Role, WorkersEnd, decide_ending

OUTCOMES = {
    "done": {"status": "done", "exit_code": 0},
    "stopped": {"status": "preempted", "exit_code": 75},
    "error": {"status": "failed", "exit_code": 1, "message": "A bug."},
    "refused": {"status": "failed", "exit_code": 2, "message": "A bad setting."},
    "lost peer": {"status": "failed", "exit_code": 1, "message": "A peer is lost.", "secondary": True},
    "full disk": {"status": "failed", "exit_code": 1, "message": "It is elsewhere.", "saved_elsewhere": True},
}
OWN_ERRORS = {"error", "refused", "full disk"}
FLAGS = (False, True)
HUB = Role(is_open=True, is_hub=True)
SCRIPT = Role(is_open=True, runs_script=True)


def make_end(*workers, **facts):
    outcomes = {n: Outcome(n, step=7, **OUTCOMES[each]) for n, each in enumerate(workers) if each != "killed"}
    crashed = {n: "killed by SIGKILL" for n, each in enumerate(workers) if each == "killed"}
    return WorkersEnd(outcomes, crashed, **facts)


def list_ends():
    names = "departure", "exclusion", "rejoin_reason", "has_trained", "has_ranks"
    for count in range(3):
        for workers in itertools.combinations_with_replacement([*OUTCOMES, "killed"], count):
            for facts in itertools.product(("", "Left."), ("", "Faulty."), ("", "Behind."), FLAGS, FLAGS):
                yield set(workers), make_end(*workers, **dict(zip(names, facts, strict=True)))


@pytest.mark.parametrize("signal", [None, "SIGINT", "SIGTERM", "SIGUSR1"])
def test_every_ending_keeps_the_commands_promises(signal):
    roles = [Role(*flags) for flags in itertools.product(FLAGS, repeat=3)]
    for (workers, end), role, peers in itertools.product(list_ends(), roles, range(3)):
        attempt = decide_ending(signal, end, role, peers)
        code = attempt.verdict.exit_code
        next_action = attempt.next_action
        case = end, role, peers, attempt
        was_sent_away = bool(end.departure or end.rejoin_reason)
        has_outputs = workers == {"done"} or (workers == {"killed"} and end.has_trained and not role.runs_script)
        assert (code == 0) == (has_outputs and not was_sent_away), case
        assert bool(attempt.verdict.message) == (code != 0), case
        assert "the state is saved" not in attempt.verdict.message or "stopped" in workers, case
        assert (next_action == NextAction.SHARE_RESULT) == (code == 0 and role.is_open and not signal), case
        if signal:
            assert next_action == NextAction.EXIT or (next_action, signal) == (NextAction.ANNOUNCE_STOP, "SIGUSR1"), (
                case
            )
        if signal and len(workers) == 1 and not workers & OWN_ERRORS:
            assert code in (0, 75), case
        if workers & OWN_ERRORS and not was_sent_away:
            assert code in (1, 2) and next_action in (NextAction.EXIT, NextAction.FORWARD), case
        if role.is_open and not signal and (end.rejoin_reason or (workers == {"lost peer"} and not end.departure)):
            assert next_action == NextAction.REJOIN, case
        if next_action == NextAction.FORWARD:
            assert role.is_hub and peers and code in (1, 2), case
        if role.is_open and role.is_hub and peers > 1 and not signal and attempt.verdict.status == "failed":
            assert next_action == NextAction.FORWARD, case


@pytest.mark.parametrize(
    ("signal", "end", "role", "next_action", "code", "message"),
    [
        (None, make_end("stopped"), HUB, NextAction.ANNOUNCE_STOP, 75, "after step 7; the state is saved"),
        (None, make_end("killed"), HUB, NextAction.EXIT, 1, "Rank 0 died"),
        (None, make_end("error", exclusion="Faulty."), HUB, NextAction.FORWARD, 1, "A bug."),
        (None, make_end("killed", has_ranks=False), SCRIPT, NextAction.EXIT, 1, "died while it was joining"),
        (
            "SIGTERM",
            make_end("killed", has_trained=True),
            SCRIPT,
            NextAction.EXIT,
            75,
            "Training is complete and saved",
        ),
    ],
)
def test_ending_beside_one_other_host(signal, end, role, next_action, code, message):
    attempt = decide_ending(signal, end, role, peers=1)
    assert (attempt.next_action, attempt.verdict.exit_code) == (next_action, code)
    assert message in attempt.verdict.message
