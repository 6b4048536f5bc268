"""Decide with whom this host's workers train, and whether they start again after they have ended.

`GroupPolicy` serves the hosts that have met in a lobby: a fixed group, or an elastic one of which a majority continues.
`open_run.OpenRun` is the policy under which any host continues.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from trainingkit.cluster.membership.membership import Elastic
from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.compatibility import continues_in_process, restart_hosts, restart_world_size
from trainingkit.config.recipe import Recipe
from trainingkit.core import decisions, exitcodes
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.access import Access
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.elastic import ElasticJob
from trainingkit.launch.workers.ending import DEPARTED, Attempt
from trainingkit.launch.workers.pool import WorkerPool


class Launch(NamedTuple):
    """One start of this host's workers.

    Args:
        host_of_rank: For each rank, the index of its host in the group.
        job: Runs elastic workers, which keep training if one of them dies. Without it, all workers then stop.
        monitor: Runs and judges workers that write no outcome files, because they have a loop of their own.
    """

    host_of_rank: list[int]
    job: ElasticJob | None = None
    monitor: Callable[[WorkerPool], Verdict] | None = None


class MembershipPolicy(Protocol):
    """Tells a `Supervisor` what to launch."""

    def next_launch(self, previous: Attempt | None) -> Launch | Verdict:
        """Return the launch that follows `previous`, or the verdict if there is none. This may wait for other hosts."""
        ...


class GroupPolicy:
    """Launches a recipe's workers on a known group of hosts, and restarts all of them up to `restarts` times.

    Args:
        index: This host's index in the group.
        offer, access: What the hosts have agreed on, and how this one reaches them. None on a single host.
    """

    def __init__(
        self,
        recipe: Recipe,
        run: RunFolder,
        host_of_rank: list[int],
        restarts: int,
        *,
        index: int = 0,
        offer: Offer | None = None,
        access: Access | None = None,
    ) -> None:
        self._recipe = recipe
        self._run = run
        self._offer = offer
        self._access = access
        self._host_of_rank = host_of_rank
        self._index = index
        self._restarts = 0
        self._max_restarts = restarts

    def next_launch(self, previous: Attempt | None) -> Launch | Verdict:
        """Return the first launch, or a restart if one can help."""
        if previous is not None:
            if self._restarts >= self._max_restarts:
                return previous.verdict
            remaining = self._ranks_of_restart(previous, self._host_of_rank)
            if not remaining:
                return previous.verdict
            self._restarts += 1
            self._announce_restart(previous, remaining)
            if self._index not in remaining:
                message = (
                    "The smaller mesh has no place for this host. "
                    "The run continues on the other hosts, so do not resume it here."
                )
                return Verdict(exitcodes.PREEMPTED, DEPARTED, message, step=previous.verdict.step, advised=True)
            self._host_of_rank = remaining
        elastic = self._elastic_limits(self._host_of_rank.count(self._index))
        if elastic is None:
            return Launch(self._host_of_rank)
        return Launch(self._host_of_rank, ElasticJob(elastic, self._recipe.run.restarts, self._access))

    def _announce_restart(self, attempt: Attempt, remaining: list[int]) -> None:
        reason = f"{attempt.verdict.message.splitlines()[0]} Restart {self._restarts} of at most {self._max_restarts}."
        if len(remaining) < len(self._host_of_rank):
            reason += f" {len(remaining)} of {len(self._host_of_rank)} workers continue."
        if remaining[0] == self._index:
            value = {"workers": len(remaining)}
            decisions.record(self._run.decisions, step=attempt.step, choice="restart", value=value, reason=reason)
        print_line(reason)

    def _ranks_of_restart(self, attempt: Attempt, host_of_rank: list[int]) -> list[int]:
        """Return each rank's host index for a restart, or an empty list if a restart cannot help."""
        recipe = with_chosen_layout(self._recipe, self._run)
        if self._offer is not None and attempt.lost_hosts:
            remaining = partial(
                restart_hosts, host_of_rank=host_of_rank, lost=attempt.lost_hosts, fewest=self._offer.rules.min_hosts
            )
            # If the remaining hosts cannot form the layout that "auto" has chosen, their workers choose again.
            return remaining(recipe) or remaining(self._recipe)
        if not attempt.should_restart:
            return []
        if self._offer is not None:
            return host_of_rank
        return [0] * restart_world_size(recipe, len(host_of_rank), len(attempt.lost_ranks))

    def _elastic_limits(self, workers: int) -> Elastic | None:
        """Return the size limits of an elastic run, or None if losing a worker requires a restart."""
        recipe = self._recipe
        offer = self._offer
        if offer is None:
            min_workers = recipe.run.min_workers or workers
            is_elastic = min_workers < workers and continues_in_process(recipe)
            return Elastic(max_hosts=1, min_workers=min_workers) if is_elastic else None
        rules = offer.rules
        if not rules.survivors_continue:
            return None
        return Elastic(rules.min_hosts or 1, rules.max_hosts, join=tuple(offer.members))
