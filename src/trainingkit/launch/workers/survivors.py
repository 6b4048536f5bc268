"""The policy under which the other workers keep their state and continue when one is lost.

`ElasticJob` replaces single workers, and each launcher decides alone how its command ends. Only if no replica is left
on any host, or the start fails, do the launchers fall back on the other policy, and end `together`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from trainingkit.cluster.channel import printable
from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.compatibility import continues_in_process
from trainingkit.core import outcome
from trainingkit.core.logging import print_line
from trainingkit.launch.workers.elastic import ElasticJob, accepting_joins
from trainingkit.launch.workers.ending import (
    STOPS_ALL_HOSTS,
    Attempt,
    HostResult,
    NextAction,
    Role,
    WorkersEnd,
    decide_ending,
    judge_group,
    judge_start,
)
from trainingkit.launch.workers.losses import WorkerResults
from trainingkit.launch.workers.stranded import StrandedHosts
from trainingkit.launch.workers.supervisor import Supervisor
from trainingkit.launch.workers.together import end_together, exchange_results, store_outcomes


def run_with_survivors(supervisor: Supervisor, host_of_rank: list[int], job: ElasticJob) -> Attempt:
    """Run this host's workers until all of them have ended, and return what the host does next."""
    shares_one_replica = partial(_shares_one_replica, supervisor, host_of_rank, job)
    stranded_hosts = StrandedHosts(supervisor.group, set(host_of_rank))
    starts_with_group = supervisor.recipe is not None and len(set(host_of_rank)) > 1

    def should_kill() -> bool:
        return supervisor.should_kill(may_be_saving=job.has_begun or not starts_with_group)

    def on_replacing() -> None:
        if _can_restart_with_group(supervisor, host_of_rank, job):
            stranded_hosts.report_replacing()

    with (
        supervisor.open_pool(host_of_rank, needs_store=not job.joins_late, joins_late=job.joins_late) as pool,
        _accepting_joins(supervisor, job) as on_change,
    ):
        try:
            results = job.run(
                pool,
                should_kill,
                on_change,
                needs_first=supervisor.workload.needs_first_worker,
                starts_with_group=starts_with_group,
                shares_one_replica=shares_one_replica,
                on_replacing=on_replacing,
            )
        except KeyboardInterrupt:
            if supervisor.access is not None and pool.leave_notice:
                print_line(supervisor.access.how_to_return(job.other_ip))
            raise
    signal_name = pool.signal.name if pool.signal else None
    attempt = None
    if job.has_one_replica and shares_one_replica():  # No loss leaves a survivor then.
        if not results.finished:
            supervisor.group.abort()
        own = HostResult(list(results.outcomes.values()), results.crashed, signal_name)
        attempt = end_together(supervisor, own, host_of_rank)
    elif starts_with_group and not (job.has_begun or job.rejoin_reason):
        if signal_name in (None, STOPS_ALL_HOSTS):  # After any other signal, only this host leaves.
            attempt = _end_start(supervisor, host_of_rank, results, signal_name)
    elif signal_name is None and job.stranded and _can_restart_with_group(supervisor, host_of_rank, job):
        if stranded_hosts.wait_for_all():
            attempt = _end_stranded(supervisor, host_of_rank, job.stranded)
        elif stranded_hosts.signal:
            signal_name = stranded_hosts.signal
            results = job.stranded  # It is not yet known whether the replacements' error has any other cause.
    if attempt is None:
        attempt = _end_alone(supervisor, host_of_rank, job, results, signal_name)
    return supervisor.explain(attempt, results.crashed)


def _shares_one_replica(supervisor: Supervisor, host_of_rank: list[int], job: ElasticJob) -> bool:
    """Return whether the workers have chosen a single replica that spans the hosts with which this one has started."""
    if job.joins_late or supervisor.recipe is None:
        return False
    return not continues_in_process(with_chosen_layout(supervisor.recipe, supervisor.run), host_of_rank)


def _accepting_joins(supervisor: Supervisor, job: ElasticJob) -> contextlib.AbstractContextManager[Callable[[], None]]:
    if supervisor.offer is None or supervisor.access is None or supervisor.offer.rules.is_open:
        return contextlib.nullcontext(lambda: None)  # An open run answers joining hosts between its launches too.
    workload = supervisor.workload
    offer = workload.describe(replace(supervisor.offer, resuming=True))
    owned_folder = supervisor.run if supervisor.owns_folder else None
    update = partial(workload.update_offer, run=supervisor.run)
    return accepting_joins(job, supervisor.access, supervisor.group.local_ip, offer, owned_folder, update)


def _can_restart_with_group(supervisor: Supervisor, host_of_rank: list[int], job: ElasticJob) -> bool:
    """Return whether a recipe's run still has exactly the hosts that have met in its lobby."""
    if supervisor.offer is None or supervisor.offer.is_training or supervisor.recipe is None:
        return False
    # A host that has joined later cannot be asked, and may still be training.
    return len(job.host_ids) == len(set(host_of_rank))


def _end_start(
    supervisor: Supervisor, host_of_rank: list[int], results: WorkerResults, signal_name: str | None
) -> Attempt | None:
    """Agree with the other hosts on why the start has failed. Return None if some of them may be training."""
    group = supervisor.group
    group.abort()
    own = HostResult(list(results.outcomes.values()), results.crashed, signal_name)
    end = exchange_results(supervisor, own, host_of_rank)
    # A host that is connected but does not answer may have finished its setup. A second start would split the run.
    if any(host == group.index or group.is_connected(host) for host in end.lost_hosts):
        return None
    store_outcomes(supervisor, end)
    return judge_start(end, is_invited=supervisor.access is not None and supervisor.access.invited)


def _end_stranded(supervisor: Supervisor, host_of_rank: list[int], members: WorkerResults) -> Attempt | None:
    """Return the result by which hosts without any replica restart together, or None if one has left meanwhile."""
    own = HostResult(list(members.outcomes.values()), members.crashed, None)
    end = exchange_results(supervisor, own, host_of_rank)
    if not all(end.results[host] for host in host_of_rank):
        return None
    store_outcomes(supervisor, end)
    return judge_group(end, awaits_lost_hosts=False)


def _end_alone(
    supervisor: Supervisor, host_of_rank: list[int], job: ElasticJob, results: WorkerResults, signal_name: str | None
) -> Attempt:
    """Decide how this host's launch ends without asking the others, and do what they still need of it."""
    end = WorkersEnd(
        results.outcomes,
        results.crashed,
        departure=job.departure,
        exclusion=job.exclusion,
        rejoin_reason=job.rejoin_reason,
        has_trained=bool(job.members and outcome.trained_step(supervisor.run)),
        has_ranks=bool(job.members) or not job.joins_late,
        has_lost_split_replica=job.has_lost_split_replica,
        has_lost_last_replica=job.has_lost_last_replica,
    )
    access = supervisor.access
    if access is None or supervisor.offer is None:
        return decide_ending(signal_name, end, Role(is_open=False, is_only_host=True), peers=0)
    role = Role(
        supervisor.offer.rules.is_open,
        is_hub=access.is_hub,
        runs_script=supervisor.recipe is None,
        rejoin_command=access.rejoin_command(job.other_ip) or "",
        return_advice=access.how_to_return(job.other_ip) if job.other_ip else "",
        passes_exit_code=supervisor.workload.passes_exit_code,
        has_started_alone=len(set(host_of_rank)) == 1 and not job.joins_late,
    )
    attempt = decide_ending(signal_name, end, role, len(access.reachable_hosts()))
    if attempt.notice:
        print_line(printable(attempt.notice))
    # An open run launches this group again, and informs the other hosts itself.
    if not (role.is_open or attempt.should_restart):
        supervisor.group.abort()  # only hosts whose workers have not met yet act on this
        if attempt.next_action == NextAction.FORWARD:
            access.keep_forwarding()
    return attempt
