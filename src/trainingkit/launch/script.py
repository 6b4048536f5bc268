"""Start a user's script on several hosts (`trainingkit launch`), so that it can use an invitation.

The launchers meet as for `train --hosts`, but exchange no recipe: each host runs its own copy of the script. The ranks
get torchrun's variables and the tunnel's address. They never see the invitation, so their trackers cannot record it.
"""

from __future__ import annotations

import contextlib
import shlex
import signal
import time
import uuid
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.network import DEFAULT_PORT, Address, serve_store
from trainingkit.cluster.rank import HostSlot
from trainingkit.core.exitcodes import DONE, FAILED, PREEMPTED
from trainingkit.core.logging import print_line
from trainingkit.core.units import format_plural
from trainingkit.launch.access import Access, AlreadyTraining, first_host, joining_host
from trainingkit.launch.elastic import POLL_S, ElasticJob, accepting_joins
from trainingkit.launch.host_group import GATHER_S, HostGroup, require_reachable
from trainingkit.launch.host_record import HostOptions, HostRecord
from trainingkit.launch.invitations import InviteOptions, read_saved, saved_path
from trainingkit.launch.lobby import LAUNCH
from trainingkit.launch.offer import Offer
from trainingkit.launch.pool import WorkerPool, describe_exit

WORKER_MODULE = "trainingkit.launch.script_worker"
GRACE_S = 600.0
"""Time that a script gets to end after a signal, or after the other ranks have ended."""
LAST_CALL_S = 60.0
FINISH_S = 7 * 86400.0
"""How long a host whose ranks have finished keeps the connections open for the others."""


def coordinate_script(command: Sequence[str], options: HostOptions, workers: int) -> int:
    """Wait for the other hosts, run a script with its arguments as this host's ranks, and return the exit code."""
    saved, max_hosts = saved_path(Path(command[0]).absolute()), options.count if options.min_hosts else 0
    offer = Offer({}, Path(command[0]).name, uuid.uuid4().hex, True, options.min_hosts, max_hosts, command=LAUNCH)
    with first_host(options, LAUNCH, f" {shlex.join(command)}", earlier=saved) as access:
        if options.invite is not None and options.invite.invitation is None and read_saved(saved) is not None:
            print_line(
                "Note: This is the invitation of the script's last launch, which did not finish. "
                f"For a new one, stop this command and delete {saved}."
            )
        access.remember(HostRecord(), saved)
        try:
            group = access.wait_for_hosts(
                options.count, asdict(offer), min_hosts=options.min_hosts, last_call_s=LAST_CALL_S
            )
        except AlreadyTraining as running:
            access.lobby.close()
            offer, group = parse_body(Offer, running.offer), HostGroup.alone(access.lobby.address.host)
        code = _run_ranks(command, workers, access, group, offer)
    if code == DONE:
        saved.unlink(missing_ok=True)
    return code


def join_script(command: Sequence[str], target: Address | InviteOptions, workers: int) -> int:
    """Join the hosts at `target`, run `command` as this host's ranks, and return the exit code."""
    with (
        joining_host(target, LAUNCH, f" {shlex.join(command)}") as access,
        contextlib.closing(access.connect()) as lobby,
    ):
        offer = parse_body(Offer, lobby.receive_offer())
        group = HostGroup.alone(lobby.local_ip) if offer.members else lobby.wait_for_start()
        return _run_ranks(command, workers, access, group, offer)


def _run_ranks(command: Sequence[str], workers: int, access: Access, group: HostGroup, offer: Offer) -> int:
    ip = group.local_ip
    store = serve_store(ip) if group.index == 0 and not offer.members else None
    if offer.members:
        print_line("The job is already training. This host starts alone, catches up, and is then admitted.")
        slot = HostSlot(0, workers, ip, DEFAULT_PORT, ip)
    else:
        if len(group.names) > 1:
            require_reachable(group)
        hosts = parse_body(list[tuple[int, int]], group.gather_from_all([workers, store.port if store else 0]))
        counts = [count for count, _ in hosts]
        slot = HostSlot(sum(counts[: group.index]), sum(counts), group.coordinator_ip, hosts[0][1], ip)
        layout = ", ".join(f"{count} on {name}" for count, name in zip(counts, group.names, strict=True))
        print_line(f"Starting {format_plural(sum(counts), 'worker')}: {layout}.")
    threads = threads_per_worker(workers)
    with WorkerPool(["-m", WORKER_MODULE, *command], workers, threads=threads, grace_s=GRACE_S, slot=slot) as pool:
        if offer.min_hosts:
            return _run_elastic(pool, access, group, offer)
        code = _run_fixed(pool, group)
    codes = group.all_gather(code, timeout_s=FINISH_S if code == DONE else GATHER_S)
    if failed := [name for name, each in zip(group.names, codes, strict=True) if each not in (DONE, PREEMPTED)]:
        print_line(
            f"The script failed on {', '.join(failed)}, or the connection was lost. Start it again on all hosts."
        )
        return code or FAILED
    return code


def _run_fixed(pool: WorkerPool, group: HostGroup) -> int:
    """Run non-elastic ranks, which all stop if one fails, and return the exit code of the first failure."""
    for local_rank in range(pool.size):
        pool.start(local_rank, {})
    result = DONE
    while pool.running:
        time.sleep(POLL_S)
        if group.should_kill_workers(GRACE_S):
            pool.stop(signal.SIGKILL)
        for worker in pool.poll():
            code = worker.process.poll()
            if code != DONE and result in (DONE, PREEMPTED):
                result = code if code > 0 else FAILED
                if code != PREEMPTED:
                    print_line(f"Rank {pool.first_rank + worker.local_rank} failed: {describe_exit(code)}.")
                    group.abort()
    return result


def _run_elastic(pool: WorkerPool, access: Access, group: HostGroup, offer: Offer) -> int:
    elastic = Elastic(offer.min_hosts, offer.max_hosts, join=tuple(offer.members))
    job = ElasticJob(elastic, max_replacements=0, access=access)
    with accepting_joins(job, access, group.local_ip, offer, None) as on_change:
        results = job.run(pool, lambda: group.should_kill_workers(GRACE_S), on_change)
    if job.departure:
        print_line(f"{job.departure} To return, start the same command again.")
    elif job.rejoin_reason:
        print_line("Start the same command again on this host.")
        return PREEMPTED
    codes = [each.exit_code for each in results.outcomes.values()]
    if codes and not results.crashed and set(codes) <= {DONE, PREEMPTED}:
        return max(codes)
    group.abort()  # only hosts whose workers have not met yet act on this
    print_line("The script failed on this host. If the others are still training, start the same command again.")
    return next((code for code in codes if code not in (DONE, PREEMPTED)), FAILED)
