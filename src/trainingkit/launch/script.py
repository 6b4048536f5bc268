"""Start a user's script: what `train SCRIPT` and `launch` do after parsing their options.

With `--invite` alone, a script is an open run like a recipe's (see `hosts`). `launch --hosts` is a plain job without a
run folder: the launchers meet, and each host runs its own copy of the script once. The ranks get torchrun's variables
and the tunnel's address. They never see the invitation, so their trackers cannot record it.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import shlex
import signal
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.garbage_collection import freeze_imports, resume_full_collections
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.network import DEFAULT_PORT, Address, serve_store
from trainingkit.cluster.rank import HostSlot
from trainingkit.config.compatibility import continues_in_process
from trainingkit.config.sections import MembershipSection
from trainingkit.core import outcome
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE, FAILED, PREEMPTED
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.units import format_plural
from trainingkit.launch import console
from trainingkit.launch.access import Access, AlreadyTraining, InvitedAccess, first_host, joining_host
from trainingkit.launch.checks import announce_folder, folder_taken, has_snapshots
from trainingkit.launch.continuation import RUNS, joining_folder, started_run
from trainingkit.launch.elastic import POLL_S, ElasticJob, accepting_joins
from trainingkit.launch.host_group import GATHER_S, HostGroup, require_reachable
from trainingkit.launch.host_record import HostOptions, HostRecord, ScriptRecord
from trainingkit.launch.hosts import OpenHost, conclude_meeting, join_open_run, run_host
from trainingkit.launch.invitations import InviteOptions, read_saved, saved_path
from trainingkit.launch.lobby import LAUNCH, JoinServer
from trainingkit.launch.offer import Offer
from trainingkit.launch.policy import Launch
from trainingkit.launch.pool import WorkerPool, describe_exit
from trainingkit.launch.script_worker import TRAIN_ADVICE
from trainingkit.launch.script_workload import GRACE_S, LAUNCH_WORKER, TRAIN_WORKER, ScriptWorkload
from trainingkit.launch.supervisor import Conclude, Supervisor, interruptible

FINISH_S = 7 * 86400.0
"""How long a host whose ranks have finished keeps the connections open for the others."""


def start_script(record: ScriptRecord, hosts: HostOptions | None, conclude: Conclude, *, resume: bool = False) -> int:
    """Start a run, or continue the open run that the same command has left unfinished. Return the exit code.

    Args:
        resume: Use `run.folder` or runs/NAME, and continue the run there if there is one.
    """
    script = ScriptWorkload(record)
    folder = script.config.run.folder or (RUNS / script.name if resume else None)
    if hosts is not None and (invite := hosts.invite) is not None:
        origin = script.origin()
        if not (invite.new or resume) and (run := started_run(origin, folder)):
            return run_script(script, run, hosts, conclude, resuming=True)
        hosts = replace(hosts, invite=replace(invite, origin=origin))
    run = RunFolder((folder or new_run_path(RUNS, script.name)).absolute())
    return run_script(script, run, hosts, conclude, resuming=resume)


def run_script(
    script: ScriptWorkload, run: RunFolder, hosts: HostOptions | None, conclude: Conclude, *, resuming: bool
) -> int:
    """Run a script as an open run, or on this host alone, and return the exit code."""
    freeze_imports()
    resume_full_collections()
    if has_snapshots(run) and not resuming:
        raise folder_taken(run)
    if not continues_in_process(script.config):
        raise ConfigError(
            "A script's workers cannot all restart.", field="membership.on_failure", next_step="Remove this setting."
        )
    with interruptible(run):
        if hosts is not None:
            return run_host(OpenHost(script, run, hosts, resuming), conclude)
        run.create()
        with run.locked(wait_s=RELEASE_WAIT_S, shared=True):
            outcome.clear(run)
            console.record(run)
            script.save(run)
            announce_folder(run)
            if script.workers == 1 and not script.record.is_launched:
                verdict = _run_in_process(script, run)
            else:
                elastic = Elastic(max_hosts=1, min_workers=script.config.run.min_workers or script.workers)
                launch = Launch([0] * script.workers, ElasticJob(elastic, script.config.run.restarts))
                verdict = Supervisor(script, run, HostGroup.alone()).launch(launch).verdict
                if script.adapt_to_failure(verdict):
                    outcome.clear(run)
                    verdict = _run_in_process(script, run)
            return conclude(run, script.restore_if_refused(run, verdict))


def _run_in_process(script: ScriptWorkload, run: RunFolder) -> Verdict:
    """Run the only worker in this process, which saves a second import of PyTorch and keeps the terminal's input."""
    if script.config.run.restarts:
        print_line("Note: `run.restarts` has no effect with one worker. After a crash, run `trainingkit resume`.")
    console.detach()
    os.environ.update(script.variables(run))
    try:
        with contextlib.chdir(script.record.folder):
            importlib.import_module(TRAIN_WORKER).main(*script.record.command)
    except SystemExit as request:
        if isinstance(request.code, int) and request.code:  # a full disk may have no outcome
            return replace(outcome.verdict(outcome.read(run), 1, {}), exit_code=request.code)
    return outcome.verdict(outcome.read(run), 0, {})


def coordinate_script(command: Sequence[str], options: HostOptions, workers: int, start_s: float) -> int:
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
                options.count, asdict(offer), min_hosts=options.min_hosts, last_call_s=start_s
            )
        except AlreadyTraining as running:
            access.lobby.close()
            offer, group = parse_body(Offer, running.offer), HostGroup.alone(access.lobby.address.host)
        code = _run_ranks(command, workers, access, group, offer)
    if code == DONE:
        saved.unlink(missing_ok=True)
    return code


def join_script(record: ScriptRecord, target: Address | InviteOptions, workers: int, conclude: Conclude) -> int:
    """Join the hosts at `target`, run this host's copy of the script as its ranks, and return the exit code."""
    arguments = f" {shlex.join(record.command)}"
    with contextlib.ExitStack() as stack:
        access = stack.enter_context(joining_host(target, LAUNCH, arguments, timeout_s=MembershipSection().wait_s))
        lobby = stack.enter_context(contextlib.closing(access.connect()))
        offer = parse_body(Offer, lobby.receive_offer())
        if offer.refusal:
            raise ConfigError(printable(offer.refusal), field="--join", next_step=TRAIN_ADVICE)
        if offer.is_open and isinstance(access, InvitedAccess) and isinstance(target, InviteOptions):
            run = joining_folder(offer, target, None)
            return conclude_meeting(join_open_run(ScriptWorkload(record), run, access, offer, stack), conclude)
        group = HostGroup.alone(lobby.local_ip) if offer.members else lobby.wait_for_start()
        return _run_ranks(record.command, workers, access, group, offer)


@contextlib.contextmanager
def _refusing_joins(access: Access, offer: Offer) -> Iterator[None]:
    """Tell invited hosts that arrive late that the job has a fixed size."""
    with contextlib.ExitStack() as stack:
        if isinstance(access, InvitedAccess):
            table = asdict(
                replace(offer, refusal="The job has started with a fixed number of hosts, and admits no more.")
            )
            server = JoinServer(Address(access.ip, 0), lambda _ip: table, lambda _ip: None)
            stack.callback(server.close)
            access.announce(server.address.port)
        yield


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
    with WorkerPool(["-m", LAUNCH_WORKER, *command], workers, threads=threads, grace_s=GRACE_S, slot=slot) as pool:
        if offer.min_hosts:
            return _run_elastic(pool, access, group, offer)
        with _refusing_joins(access, offer):
            code = _run_fixed(pool, group)
    codes = group.all_gather(code, timeout_s=FINISH_S if code == DONE else GATHER_S)
    if failed := [name for name, each in zip(group.names, codes, strict=True) if each not in (DONE, PREEMPTED)]:
        print_line(
            f"The script failed on {', '.join(failed)}, or the connection was lost. Start it again on all hosts."
        )
        if None in codes:
            print_line(TRAIN_ADVICE)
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
    advice = "If the others are still training, start the same command again."
    print_line(f"The script failed on this host. {f'{job.refusal} {TRAIN_ADVICE}' if job.refusal else advice}")
    return next((code for code in codes if code not in (DONE, PREEMPTED)), FAILED)
