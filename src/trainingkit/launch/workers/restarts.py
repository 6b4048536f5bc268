"""Train a recipe on a known group of hosts, under the policy of its rules, and restart all workers while that helps.

Restarted workers resume from the latest complete snapshot. Where the survivors of a loss continue, a restart is needed
only if every replica has lost a worker, or if a host is lost before the first step.
"""

from __future__ import annotations

import contextlib
from functools import partial

from trainingkit.cluster.membership.membership import Elastic
from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.compatibility import continues_in_process, restart_hosts, restart_world_size
from trainingkit.config.recipe import Recipe
from trainingkit.core import decisions, exitcodes
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.elastic import ElasticJob
from trainingkit.launch.workers.ending import DEPARTED, Attempt
from trainingkit.launch.workers.supervisor import Supervisor
from trainingkit.launch.workers.survivors import run_with_survivors
from trainingkit.launch.workers.together import run_together
from trainingkit.launch.workload import RecipeWorkload


def train_on_this_host(recipe: Recipe, run: RunFolder) -> Verdict:
    """Train with several workers, and no other host."""
    supervisor = Supervisor(RecipeWorkload(recipe), run, HostGroup.alone())
    return train_with_restarts(supervisor, [0] * recipe.workers, recipe.run.restarts)


def train_with_restarts(supervisor: Supervisor, host_of_rank: list[int], max_restarts: int) -> Verdict:
    """Launch a recipe's workers until the run is over for this group.

    Args:
        host_of_rank: For each rank, the index of its host in the group.
    """
    recipe = supervisor.recipe
    assert recipe is not None
    index = supervisor.group.index
    attempt = _launch(supervisor, recipe, host_of_rank)
    restarts = 0
    # An interrupted start does not count. It cannot recur forever, because each one leaves fewer hosts.
    while attempt.is_interrupted_start or restarts < max_restarts:
        remaining = _ranks_of_restart(supervisor, recipe, attempt, host_of_rank)
        if not remaining:
            break
        reason = attempt.verdict.message.splitlines()[0]
        if not attempt.is_interrupted_start:
            restarts += 1
            reason += f" Restart {restarts} of at most {max_restarts}."
        if len(remaining) < len(host_of_rank):
            reason += f" {len(remaining)} of {len(host_of_rank)} workers continue."
        if remaining[0] == index:
            value = {"workers": len(remaining)}
            decisions.record(supervisor.run.decisions, step=attempt.step, choice="restart", value=value, reason=reason)
        print_line(reason)
        if index not in remaining:
            return _depart(supervisor, attempt, len(host_of_rank))
        host_of_rank = remaining
        attempt = _launch(supervisor, recipe, host_of_rank)
    return attempt.verdict


def _launch(supervisor: Supervisor, recipe: Recipe, host_of_rank: list[int]) -> Attempt:
    limits = _elastic_limits(recipe, supervisor.offer, len(host_of_rank))
    if limits is None:
        return run_together(supervisor, host_of_rank)
    return run_with_survivors(supervisor, host_of_rank, ElasticJob(limits, recipe.run.restarts, supervisor.access))


def _elastic_limits(recipe: Recipe, offer: Offer | None, workers: int) -> Elastic | None:
    """Return the size limits within which the survivors continue, or None if losing a worker requires a restart."""
    if offer is None:
        # A restart may have dropped workers, so a single host's range can be used up.
        min_workers = recipe.run.min_workers or workers
        is_elastic = min_workers < workers and continues_in_process(recipe)
        return Elastic(max_hosts=1, min_workers=min_workers) if is_elastic else None
    rules = offer.rules
    if not rules.survivors_continue:
        return None
    return Elastic(rules.min_hosts or 1, rules.max_hosts, join=tuple(offer.members))


def _ranks_of_restart(supervisor: Supervisor, recipe: Recipe, attempt: Attempt, host_of_rank: list[int]) -> list[int]:
    """Return each rank's host index for a restart, or an empty list if a restart cannot help."""
    offer = supervisor.offer
    chosen = with_chosen_layout(recipe, supervisor.run)
    if offer is not None and attempt.lost_hosts:
        remaining = partial(
            restart_hosts, host_of_rank=host_of_rank, lost=attempt.lost_hosts, fewest=offer.rules.min_hosts
        )
        # If the remaining hosts cannot form the layout that "auto" has chosen, their workers choose again.
        return remaining(chosen) or remaining(recipe)
    if not attempt.should_restart:
        return []
    if offer is not None:
        return host_of_rank
    return [0] * restart_world_size(chosen, len(host_of_rank), len(attempt.lost_ranks))


def _depart(supervisor: Supervisor, attempt: Attempt, ranks: int) -> Verdict:
    """Replace the outcomes of a failed launch, from which the other hosts recover without this one."""
    message = (
        "The smaller mesh has no place for this host. The run continues on the other hosts, so do not resume it here."
    )
    step = attempt.verdict.step
    if supervisor.owns_folder:
        with contextlib.suppress(OSError):  # A full disk must not hide the verdict.
            for rank in range(ranks):
                Outcome(rank, "preempted", exitcodes.PREEMPTED, step, message, advised=True).write(supervisor.run)
    return Verdict(exitcodes.PREEMPTED, DEPARTED, message, step=step, advised=True)
