"""Decide what the loss of a worker means for an elastic run, and which results count once all workers have ended.

Both decisions are pure. `ElasticJob` collects the facts, and carries them out.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, field

from trainingkit.core.outcome import Outcome


@dataclass
class WorkerResults:
    """The outcomes and crashes of a set of workers, by initial rank. Among hosts, a crash has the latest rank."""

    outcomes: dict[int, Outcome] = field(default_factory=dict)
    crashed: dict[int, str] = field(default_factory=dict)

    @property
    def failure(self) -> Outcome | None:
        """The outcome of a worker that has failed, if any."""
        return next((each for each in self.outcomes.values() if each.status == "failed"), None)

    @property
    def has_own_error(self) -> bool:
        """Whether a worker has failed for another reason than the loss of a peer. A new one would fail too."""
        return any(each.status == "failed" and not each.secondary for each in self.outcomes.values())

    @property
    def finished(self) -> dict[int, Outcome]:
        """The outcomes of the workers that have completed the run, or have stopped on request."""
        return {rank: each for rank, each in self.outcomes.items() if each.status != "failed"}


class Reaction(enum.Enum):
    """What a launcher does when a worker has failed or died."""

    CONTINUE = enum.auto()
    REPLACE = enum.auto()
    STOP = enum.auto()
    """Ask this host's other workers to save and end."""
    RESTART = enum.auto()
    """End the workers that wait to join, because no replica is left. All of them may then start from a snapshot."""


@dataclass(frozen=True)
class Loss:
    """The situation on a host after one of its workers has failed or died. The rest of a split replica ends with it.

    Args:
        result: How the worker has ended.
        was_member: False for a replacement that had yet to be admitted.
        is_split: Whether it belonged to a split replica.
        survivors: The host's other workers that hold the training state.
        joiners: The host's replacements that wait to be admitted.
        has_other_hosts: Whether another host has a member whose replica is not known to be lost.
        is_only_host: Whether the run admits no other host.
        min_workers: The number of workers that such a run needs.
        may_replace: Whether `run.restarts` allows another replacement.
        has_met: Whether the workers have connected to each other.
        has_finished: Whether another worker has already completed the run, or has stopped on request.
        is_excluded: Whether the run has excluded this host as faulty.
    """

    result: WorkerResults
    was_member: bool = True
    is_split: bool = False
    survivors: int = 0
    joiners: int = 0
    has_other_hosts: bool = False
    is_only_host: bool = True
    min_workers: int = 1
    may_replace: bool = True
    has_met: bool = True
    has_finished: bool = False
    is_excluded: bool = False


def judge_loss(loss: Loss) -> Reaction:
    """Return what the launcher does about a lost worker."""
    result = loss.result
    would_recur = loss.is_excluded or (loss.is_only_host and loss.was_member and result.has_own_error)
    if not loss.has_met or would_recur:
        return Reaction.STOP
    if loss.has_finished:
        return Reaction.CONTINUE
    # Whole replicas may find further hosts that this launcher does not know of.
    if not (loss.survivors or loss.has_other_hosts) and (loss.is_split or loss.is_only_host):
        return Reaction.RESTART
    # A replacement would repeat an error. A split replica's workers also fail when a sibling dies on another host.
    if result.has_own_error or (result.failure and not loss.is_split):
        return Reaction.CONTINUE
    is_short = loss.is_only_host and loss.survivors + loss.joiners < loss.min_workers
    # A split replica is always worth replacing, because its healthy workers would otherwise be lost too.
    if loss.may_replace and (loss.is_split or is_short or not loss.is_only_host):
        return Reaction.REPLACE
    return Reaction.STOP if is_short else Reaction.CONTINUE


def merge_results(results: Iterable[WorkerResults]) -> WorkerResults:
    """Combine the results of workers in the order in which they have ended. A later one replaces its rank's earlier."""
    merged = WorkerResults()
    for result in results:
        merged.outcomes |= result.outcomes
        merged.crashed |= result.crashed
    return merged


def is_stranded(members: WorkerResults, replacements: WorkerResults) -> bool:
    """Return whether a host's members were lost and their replacements could not join. A restart may then help."""
    return replacements.has_own_error and not (members.finished or members.has_own_error)


def choose_results(
    members: WorkerResults, replacements: WorkerResults, cause: WorkerResults | None, first: WorkerResults | None
) -> WorkerResults:
    """Return the results by which a host's launch is judged. They omit workers that the run has done without.

    Args:
        members, replacements: The results of the workers that have trained, and of those that were never admitted.
        cause: Why the launcher has stopped them, if it has. That hides the exits which this has caused.
        first: The result of the first worker, if only that one writes the outputs after training.
    """
    finished = replacements.finished | members.finished  # A failed replacement may have had the rank of a later one.
    is_done = any(each.status == "done" for each in finished.values())
    if cause is not None:
        is_mere_loss = bool(cause.crashed or cause.outcomes) and not cause.has_own_error
        if not (is_done and is_mere_loss):
            return cause
    if first is not None:
        return first
    return WorkerResults(finished) if finished else merge_results([members, replacements])
