"""What the loss of a worker means for an elastic run, and which results count at its end."""

import itertools

import pytest

from trainingkit.core.outcome import Outcome
from trainingkit.launch.workers.ending import judge_launch
from trainingkit.launch.workers.losses import Loss, Reaction, WorkerResults, choose_results, judge_loss, merge_results

KILLED = WorkerResults(crashed={0: "killed by SIGKILL"})
LOST_PEER = WorkerResults({1: Outcome(1, "failed", 1, 7, "A peer is lost.", secondary=True)})
ERROR = WorkerResults({2: Outcome(2, "failed", 1, 7, "A bug.")})
DONE = WorkerResults({3: Outcome(3, "done", 0, 9)})
STOPPED = WorkerResults({3: Outcome(3, "preempted", 75, 8)})


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (Loss(KILLED, survivors=1), Reaction.CONTINUE),
        (Loss(KILLED, survivors=1, min_workers=2), Reaction.REPLACE),
        (Loss(KILLED, survivors=1, min_workers=2, may_replace=False), Reaction.STOP),
        (Loss(KILLED, survivors=2, is_split=True), Reaction.REPLACE),
        (Loss(LOST_PEER, is_split=True, is_only_host=False, has_other_hosts=True), Reaction.REPLACE),
        (Loss(LOST_PEER, is_split=True, is_only_host=False, joiners=2), Reaction.RESTART),
        (Loss(ERROR, survivors=3), Reaction.STOP),
        (Loss(ERROR, survivors=3, was_member=False), Reaction.CONTINUE),
        (Loss(ERROR, is_only_host=False, has_other_hosts=True), Reaction.CONTINUE),
        (Loss(KILLED, survivors=3, has_met=False), Reaction.STOP),
    ],
)
def test_reaction_to_a_lost_worker(loss, expected):
    assert judge_loss(loss) == expected


def test_single_host_starts_no_replacement_without_a_run_to_join():
    flags = (False, True)
    for result, is_split, may_replace, joiners in itertools.product((KILLED, LOST_PEER), flags, flags, (0, 2)):
        facts = {"is_split": is_split, "may_replace": may_replace, "joiners": joiners, "min_workers": 2}
        assert judge_loss(Loss(result, **facts)) == Reaction.RESTART
        assert judge_loss(Loss(result, has_finished=True, **facts)) == Reaction.CONTINUE


@pytest.mark.parametrize(
    ("ended", "cause", "exit_code"),
    [
        ([KILLED, DONE], KILLED, 0),
        ([KILLED, ERROR, DONE], None, 0),
        ([ERROR, DONE], ERROR, 1),
        ([KILLED, STOPPED], KILLED, 1),
        ([KILLED, LOST_PEER], None, 1),
    ],
)
def test_only_an_error_of_a_member_fails_a_finished_run(ended, cause, exit_code):
    results = choose_results(merge_results(ended), WorkerResults(), cause, None)
    assert judge_launch(results.outcomes, 0, results.crashed).verdict.exit_code == exit_code


def test_failed_replacement_does_not_hide_the_result_of_a_later_one():
    failed = WorkerResults({3: Outcome(3, "failed", 1, 0, "A peer is lost.", secondary=True)})
    assert choose_results(DONE, failed, None, None) == DONE


def test_script_needs_the_result_of_its_first_worker():
    assert choose_results(merge_results([KILLED, DONE]), WorkerResults(), None, KILLED) == KILLED
