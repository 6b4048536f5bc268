"""Decide what a launch's end means: whether the run has succeeded, can restart, or waits for a lost host.

`judge_group` decides for hosts whose workers end together, and `decide_ending` for a host whose peers may continue.
Both build on `judge_launch`, and are pure: the launcher collects the facts, and carries out the result.

A restart can help after a crash, a kill, a hang or a failed collective. It cannot after a stop request, or after an
exception, which would only recur.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from trainingkit.cluster.membership.states import State
from trainingkit.core import exitcodes, outcome
from trainingkit.core.outcome import Outcome, Verdict

REJOINING = "rejoining"
"""The status of a verdict after which this host meets the others again by itself."""
DEPARTED = "departed"
"""The status of a verdict for a host that has left a run, which continues on the others."""
DISCONNECTED = "disconnected"
"""The status of a verdict whose only cause is a lost connection to another launcher."""
WAITING = "waiting"
"""The status of a verdict after which this host waits for one without which the run cannot continue."""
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
        is_interrupted_start: Whether they were lost before the first step. A restart without them is then free.
        next_action: What a host of an elastic run does next.
        notice: The message that the host prints before that action.
    """

    verdict: Verdict
    lost_ranks: tuple[int, ...] = ()
    should_restart: bool = False
    step: int = 0
    lost_hosts: tuple[int, ...] = ()
    is_interrupted_start: bool = False
    next_action: NextAction = NextAction.EXIT
    notice: str = ""


@dataclass(frozen=True)
class WorkersEnd:
    """How the workers of one host have ended.

    Args:
        outcomes, crashed: See `judge_launch`.
        departure, exclusion, rejoin_reason, has_lost_split_replica, has_lost_last_replica: See `ElasticJob`.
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
    has_lost_split_replica: bool = False
    has_lost_last_replica: bool = False


@dataclass(frozen=True)
class HostResult:
    """How a host's workers have ended, as it tells the others. `crashed` and `signal` are those of `LaunchResult`."""

    outcomes: list[Outcome]
    crashed: dict[int, str]
    signal: str | None


@dataclass(frozen=True)
class GroupEnd:
    """How the workers of all hosts have ended.

    Args:
        results: Each host's result, or None if it has not answered.
        names, index: The hosts' names, and this host's position among them.
    """

    results: Sequence[HostResult | None]
    host_of_rank: Sequence[int]
    names: Sequence[str]
    index: int

    @property
    def reported(self) -> list[Outcome]:
        """All outcomes that the hosts have sent. A rank whose disk is full may have several."""
        return [each for result in self.results if result for each in result.outcomes]

    @property
    def lost_hosts(self) -> list[int]:
        """The hosts that have ranks, and have not answered."""
        return sorted({host for host in self.host_of_rank if self.results[host] is None})

    @property
    def outcomes(self) -> dict[int, Outcome]:
        """The outcome of each rank. For one whose disk is full, that which another host has stored for it counts."""
        reported = self.reported
        stored_elsewhere = [each for each in reported if each.saved_elsewhere and each.status != "failed"]
        return {each.rank: each for each in (*reported, *stored_elsewhere)}

    @property
    def unsaved_outcome(self) -> Outcome | None:
        """The outcome of one of this host's ranks, if only the other disks have its snapshot."""
        own_ranks = [rank for rank, host in enumerate(self.host_of_rank) if host == self.index]
        return next((each for each in self.reported if each.saved_elsewhere and each.rank in own_ranks), None)


@dataclass(frozen=True)
class Role:
    """A host's part in its run.

    Args:
        is_hub: Whether the other hosts connect through this one.
        runs_script: Whether its outputs are written after training, by a script.
        passes_exit_code: Whether its command ends with the script's exit code, even if it has left the run.
        rejoin_command: The command that brings it back, or "" if it must resume the run.
        return_advice: A sentence on how to return after a failure, or "" if it has trained alone.
        is_only_host: Whether the run admits no other host.
        has_started_alone: Whether it has begun this launch by itself, even if others have joined since.
    """

    is_open: bool
    is_hub: bool = False
    runs_script: bool = False
    rejoin_command: str = ""
    return_advice: str = ""
    passes_exit_code: bool = False
    is_only_host: bool = False
    has_started_alone: bool = False


def decide_ending(signal: str | None, end: WorkersEnd, role: Role, peers: int) -> Attempt:
    """Return a host's next action, and the verdict with its exit code and message.

    Args:
        signal: The name of the signal that the command has received, if any.
        peers: The number of other hosts that are connected.
    """
    alone = judge_launch(end.outcomes, 0, end.crashed, signal)
    if role.is_only_host:
        # The workers of a split replica are always replaced, so a restart drops none of them either.
        return replace(alone, lost_ranks=()) if end.has_lost_split_replica else alone
    # A host that has started the run by itself can restart it, without agreeing on that with others.
    if role.has_started_alone and end.has_lost_last_replica and alone.should_restart:
        return alone
    if role.passes_exit_code:
        return Attempt(_judge_script(signal, end))
    return _choose_next_action(signal, end, role, peers)


def _choose_next_action(signal: str | None, end: WorkersEnd, role: Role, peers: int) -> Attempt:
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


def judge_group(end: GroupEnd, *, awaits_lost_hosts: bool) -> Attempt:
    """Return the result of a launch whose workers have ended together.

    Args:
        awaits_lost_hosts: Whether the run waits for a host that had a part of the model, if no restart replaces it.
    """
    attempt = _combine_results(end)
    lost = [host for host, result in enumerate(end.results) if result is None]
    if not lost and attempt.step:
        lost = [end.host_of_rank[rank] for rank in attempt.lost_ranks]
    # The loss can surface as any error, above all during startup. One with another cause recurs.
    is_done = any(each.status == "done" for each in end.reported)
    is_stopped = any(result.signal for result in end.results if result)
    if not (awaits_lost_hosts and lost) or end.index in lost or is_done or is_stopped:
        return attempt
    advice = "Run the same `trainingkit join` command again, there or on another machine."
    if lost[0] == 0:
        advice = "If its command has ended, `trainingkit status RUN` there shows the command that continues."
    message = f"Lost {end.names[lost[0]]}, which has a part of the model.\n{advice}"
    return replace(attempt, verdict=Verdict(exitcodes.FAILED, WAITING, message, step=attempt.verdict.step))


def judge_start(end: GroupEnd, *, is_invited: bool) -> Attempt:
    """Return the result of an elastic launch that has ended before its first step.

    Only the loss of a host leads to another start. It can surface as any error, and one with another cause recurs.

    Args:
        is_invited: Whether the hosts can wait in the lobby for a replacement, if too few of them remain.
    """
    lost = end.lost_hosts
    is_stopped = any(result.signal for result in end.results if result)
    if not lost or is_stopped:
        return Attempt(_combine_results(end).verdict)
    message = f"Lost the connection to {end.names[lost[0]]} during the start."
    if is_invited and lost[0] != 0:
        status = WAITING
        message += "\nRun the same `trainingkit join` command again, there or on another machine."
    else:
        status = DISCONNECTED
    return Attempt(Verdict(exitcodes.FAILED, status, message), lost_hosts=tuple(lost), is_interrupted_start=True)


def _combine_results(end: GroupEnd) -> Attempt:
    if end.unsaved_outcome is not None:
        return Attempt(outcome.saved_elsewhere_verdict(end.unsaved_outcome))
    outcomes = end.outcomes
    suffixes = [f" on {name}" if name else "" for name in end.names]
    answered = [(where, result) for where, result in zip(suffixes, end.results, strict=True) if result]
    signals = [result.signal + where for where, result in answered if result.signal]
    lost = end.lost_hosts
    if not lost:
        crashed = {rank: how + where for where, result in answered for rank, how in result.crashed.items()}
        return judge_launch(outcomes, len(end.host_of_rank), crashed, signals[0] if signals else None)
    verdict = outcome.verdict(outcomes, 0, {})
    if not all(each.secondary for each in outcomes.values()):
        return Attempt(verdict)
    message = f"Lost the connection to {end.names[lost[0]]}. Check that host and the network."
    verdict = Verdict(exitcodes.FAILED, DISCONNECTED, message, step=verdict.step)
    return Attempt(verdict, lost_hosts=() if signals else tuple(lost))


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
