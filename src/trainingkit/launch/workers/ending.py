"""Decide what a command does once its workers have ended, and with which exit code and message.

`decide_ending` is the whole decision for a host of an elastic or open run. It builds on `judge_launch`, which is enough
where all workers end together. Both are pure: the launcher collects the facts, and carries out the result.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, replace

from trainingkit.cluster.membership.states import State
from trainingkit.core import exitcodes, outcome
from trainingkit.core.outcome import Outcome, Verdict

REJOINING = "rejoining"
"""The status of a verdict after which this host meets the others again by itself."""
DEPARTED = "departed"
"""The status of a verdict for a host that has left a run, which continues on the others."""
FINISHED = Verdict(exitcodes.DONE, "done", "")
FINISHED_ELSEWHERE = Verdict(
    exitcodes.DONE, "done", "The run has finished on another host. This spare's link is too slow to copy the result."
)
NOT_NEEDED = Verdict(exitcodes.DONE, "done", "This host is not needed.")
STOPS_ALL_HOSTS = "SIGUSR1"


class NextAction(enum.Enum):
    """What a host does after its workers have ended. All but `REJOIN` end the command with the verdict."""

    EXIT = enum.auto()
    REJOIN = enum.auto()
    """Search for the other hosts, and start new workers."""
    SHARE_RESULT = enum.auto()
    """Stay until the connected hosts have the result."""
    ANNOUNCE_STOP = enum.auto()
    """Stay until joining hosts know of the stop. They would otherwise train alone."""
    FORWARD = enum.auto()
    """Stay for as long as the other hosts train through this one."""

    @property
    def state(self) -> State:
        """The state that the host reports to the others meanwhile."""
        states = {
            NextAction.REJOIN: State.SEARCHING,
            NextAction.SHARE_RESULT: State.FINISHED,
            NextAction.ANNOUNCE_STOP: State.STOPPED,
        }
        return states.get(self, State.LEFT)


@dataclass(frozen=True)
class Attempt:
    """The result of one launch.

    Args:
        lost_ranks: The ranks that died without writing an outcome.
        should_restart: Whether a restart could help.
        step: The last step that any rank reported, or 0.
        lost_hosts: The hosts whose launchers have disconnected, if that is all that went wrong.
        next_action: What a host of an elastic run does next.
        notice: The message that the host prints before that action.
    """

    verdict: Verdict
    lost_ranks: tuple[int, ...] = ()
    should_restart: bool = False
    step: int = 0
    lost_hosts: tuple[int, ...] = ()
    next_action: NextAction = NextAction.EXIT
    notice: str = ""


@dataclass(frozen=True)
class WorkersEnd:
    """How the workers of one host have ended.

    Args:
        outcomes, crashed: See `judge_launch`.
        departure, exclusion, rejoin_reason: See `ElasticJob`.
        has_trained: Whether training has finished, and this host has the final snapshot.
        has_ranks: False if the workers were still waiting to be admitted.
    """

    outcomes: dict[int, Outcome] = field(default_factory=dict)
    crashed: dict[int, str] = field(default_factory=dict)
    departure: str = ""
    exclusion: str = ""
    rejoin_reason: str = ""
    has_trained: bool = False
    has_ranks: bool = True


@dataclass(frozen=True)
class Role:
    """A host's part in its run.

    Args:
        is_hub: Whether the other hosts connect through this one.
        runs_script: Whether its outputs are written after training, by a script.
        passes_exit_code: Whether its command ends with the script's exit code, even if it has left the run.
        rejoin_command: The command that brings it back, or "" if it must resume the run.
        return_advice: A sentence on how to return after a failure, or "" if it has trained alone.
    """

    is_open: bool
    is_hub: bool = False
    runs_script: bool = False
    rejoin_command: str = ""
    return_advice: str = ""
    passes_exit_code: bool = False


def decide_ending(signal: str | None, end: WorkersEnd, role: Role, peers: int) -> Attempt:
    """Return a host's next action, and the verdict with its exit code and message.

    Args:
        signal: The name of the signal that the command has received, if any.
        peers: The number of other hosts that are connected.
    """
    if role.passes_exit_code:
        return Attempt(_judge_script(signal, end))
    verdict = _judge_host(signal, end, role)
    if verdict.status == REJOINING:
        notice = "" if end.rejoin_reason else verdict.message
        return Attempt(verdict, next_action=NextAction.REJOIN, notice=notice)
    if verdict.exit_code == exitcodes.DONE:
        shares_result = role.is_open and not signal
        return Attempt(verdict, next_action=NextAction.SHARE_RESULT if shares_result else NextAction.EXIT)
    if verdict.exit_code == exitcodes.PREEMPTED:
        stops_run = role.is_open and verdict.status != DEPARTED and signal in (None, STOPS_ALL_HOSTS)
        return Attempt(verdict, next_action=NextAction.ANNOUNCE_STOP if stops_run else NextAction.EXIT)
    if verdict.status == outcome.SAVED_ELSEWHERE:
        return Attempt(verdict)
    if end.exclusion:
        is_needed = peers > 0
    else:
        # A single other host trains as well alone, and this command can return sooner if it exits.
        is_needed = role.is_open and peers > 1
    next_action = NextAction.FORWARD if role.is_hub and is_needed and not signal else NextAction.EXIT
    notice = role.return_advice if verdict.exit_code == exitcodes.FAILED else ""
    return Attempt(verdict, next_action=next_action, notice=notice)


def _judge_script(signal: str | None, end: WorkersEnd) -> Verdict:
    """Return the verdict of a host whose script has printed its own result or error."""
    if end.rejoin_reason and not end.departure:
        return Verdict(exitcodes.PREEMPTED, "preempted", "Start the same command again on this host.")
    codes = [each.exit_code for each in end.outcomes.values()]
    errors = [code for code in codes if code not in (exitcodes.DONE, exitcodes.PREEMPTED)]
    if errors or end.crashed or not codes:
        message = f"{end.departure} The script failed on this host.".lstrip()
        return Verdict(errors[0] if errors else exitcodes.FAILED, "failed", message)
    if end.departure:
        return Verdict(max(codes), "preempted", f"{end.departure} To return, start the same command again.")
    return Verdict(max(codes), "preempted" if signal or any(codes) else "done", "")


def _judge_host(signal: str | None, end: WorkersEnd, role: Role) -> Verdict:
    """Return this host's verdict. Leaving the run or rejoining it takes precedence over the workers' outcomes."""
    if end.departure and not (role.is_open and end.rejoin_reason):
        message = f"{end.departure} Later steps are saved only on the other hosts."
        if role.rejoin_command:
            message += f"\n  to return: {role.rejoin_command}"
        return Verdict(exitcodes.PREEMPTED, DEPARTED, message, advised=bool(role.rejoin_command))
    if end.rejoin_reason:
        return Verdict(exitcodes.PREEMPTED, "preempted" if signal else REJOINING, end.rejoin_reason)
    if not (end.outcomes or end.crashed):
        return Verdict(exitcodes.FAILED, "failed", "Another host failed before training began. See its output.")
    return _judge_workers(signal, end, role)


def _judge_workers(signal: str | None, end: WorkersEnd, role: Role) -> Verdict:
    attempt = judge_launch(end.outcomes, 0, end.crashed, signal)
    if end.has_trained and not end.outcomes:
        if not role.runs_script:
            return FINISHED
        cause = f"Stopped by {signal}." if signal else attempt.verdict.message
        return replace(attempt.verdict, message=f"{cause} {outcome.SCRIPT_UNFINISHED}")
    if attempt.lost_ranks and not end.has_ranks:
        how = end.crashed[attempt.lost_ranks[0]]
        return replace(attempt.verdict, message=f"A worker of this host died while it was joining: {how}.")
    if role.is_open and attempt.should_restart and not attempt.lost_ranks:  # Another host or the link has failed.
        cause = next(each.message for each in end.outcomes.values() if each.status == "failed")
        return replace(attempt.verdict, status=REJOINING, message=cause.partition("\n")[0])
    return attempt.verdict


def judge_launch(
    outcomes: dict[int, Outcome], ranks: int, crashed: dict[int, str], signal: str | None = None
) -> Attempt:
    """Derive the result of a launch from its ranks' outcomes.

    Args:
        ranks: The number of ranks that must have an outcome, or 0 if the run could continue without some.
        crashed: The ranks that exited abnormally and how, including those that wrote an outcome first.
        signal: Names the signal that stopped the launch, which is then never restarted.
    """
    unreported = {rank: how for rank, how in crashed.items() if rank not in outcomes}
    verdict = outcome.verdict(outcomes, ranks, unreported)
    failures = [each for each in outcomes.values() if each.status == "failed"]
    has_own_error = any(not each.secondary for each in failures)
    if signal is None:
        should_restart = verdict.exit_code not in (exitcodes.DONE, exitcodes.PREEMPTED) and not has_own_error
        step = max((each.step for each in failures), default=0)
        return Attempt(verdict, tuple(sorted(unreported)), should_restart, step)
    if not has_own_error and len(outcomes) - len(failures) < max(1, ranks):
        text = f"Stopped by {signal} before every rank could finish a step and save."
        verdict = Verdict(exitcodes.PREEMPTED, "preempted", text)
    return Attempt(verdict)
