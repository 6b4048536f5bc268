"""The policy under which all workers end when one is lost, and may then restart from the newest snapshot.

Every launcher sees how all ranks have ended. All of them therefore make the same decision about a restart, print the
same message, and exit with the same code.
"""

from __future__ import annotations

import contextlib
from dataclasses import asdict

from trainingkit.cluster.channel import parse_body
from trainingkit.core import outcome
from trainingkit.launch.hosts.host_group import GATHER_S
from trainingkit.launch.workers.ending import Attempt, GroupEnd, HostResult, judge_group
from trainingkit.launch.workers.supervisor import Supervisor, ignore_stop_signals


def run_together(supervisor: Supervisor, host_of_rank: list[int]) -> Attempt:
    """Run this host's workers once, and return the result of all hosts."""
    with supervisor.open_pool(host_of_rank, needs_store=supervisor.offer is not None) as pool:
        result = pool.run_together(supervisor.should_kill)
    ranks = range(pool.first_rank, pool.first_rank + pool.size)
    # A rank whose disk is full may have an outcome only on the other disks.
    outcomes = [each for each in outcome.read(supervisor.run).values() if each.rank in ranks or each.saved_elsewhere]
    clean_exits = sum(each.rank in ranks and (each.status != "failed" or each.saved_elsewhere) for each in outcomes)
    if clean_exits < pool.size:
        supervisor.group.abort()  # This precedes the gather, which waits until the other hosts' workers have ended.
    own = HostResult(outcomes, result.crashed, result.signal.name if result.signal else None)
    return supervisor.explain(end_together(supervisor, own, host_of_rank), result.crashed)


def end_together(supervisor: Supervisor, own: HostResult, host_of_rank: list[int]) -> Attempt:
    """Agree with the other hosts on the result of a launch."""
    end = exchange_results(supervisor, own, host_of_rank)
    store_outcomes(supervisor, end)
    return judge_group(end, awaits_lost_hosts=supervisor.awaits_lost_hosts())


def exchange_results(supervisor: Supervisor, own: HostResult, host_of_rank: list[int]) -> GroupEnd:
    """Send this host's result to the others, and wait for theirs."""
    group = supervisor.group
    with ignore_stop_signals():
        results = parse_body(list[HostResult | None], group.all_gather(asdict(own), timeout_s=GATHER_S))
    return GroupEnd(results, host_of_rank, group.names, group.index)


def store_outcomes(supervisor: Supervisor, end: GroupEnd) -> None:
    """Write the other hosts' outcomes into this host's run folder, so that it describes the whole run."""
    if not supervisor.owns_folder or end.unsaved_outcome is not None:
        return
    own = end.results[end.index]
    with contextlib.suppress(OSError):  # a full disk must not hide the verdict
        for each in end.outcomes.values():
            if own is None or each not in own.outcomes:
                each.write(supervisor.run)
