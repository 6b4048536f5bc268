"""Launch this host's workers together with those of the other hosts, judge how they ended, and restart them.

Every `RunKind` starts its workers here, and a single host is a group of one. In an elastic or open run, each launcher
decides alone (`ending.decide_ending`). Otherwise every launcher sees how all ranks have ended. All of them then make
the same decision about a restart. For a recipe, they also print the same message and exit with the same code.

A restart can help after a crash, a kill, a hang or a failed collective. It cannot after a stop request, or after an
exception, which would only recur. A worker that the kernel's OOM killer has ended cannot report an error itself, so
`MemoryKills` diagnoses that.

Each attempt has a new pool and store, so no worker can read a dead worker's address. Restarted workers resume from the
latest complete snapshot. With a range of workers or hosts, whole replicas continue without a restart (`elastic`). The
workers are then restarted only if every replica has lost one of them.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.machine import available_memory, memory_kills, threads_per_worker
from trainingkit.cluster.network import DEFAULT_PORT, serve_store
from trainingkit.cluster.rank import HostSlot, find_place
from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.compatibility import continues_in_process
from trainingkit.config.recipe import Recipe
from trainingkit.core import exitcodes, outcome, timeline
from trainingkit.core.errors import OutOfMemory
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.core.units import format_bytes
from trainingkit.launch.hosts.access import Access, InvitedAccess
from trainingkit.launch.hosts.host_group import GATHER_S, HostGroup
from trainingkit.launch.hosts.host_record import is_model_parallel
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.elastic import ElasticJob, accepting_joins
from trainingkit.launch.workers.ending import (
    DEPARTED,
    Attempt,
    NextAction,
    Role,
    WorkersEnd,
    decide_ending,
    judge_launch,
)
from trainingkit.launch.workers.policy import Launch, MembershipPolicy
from trainingkit.launch.workers.pool import WorkerPool
from trainingkit.launch.workload import Workload


class MemoryKills:
    """Detects OOM kills during one launch. Create it before the launch."""

    def __init__(self, recipe: Recipe, run: RunFolder) -> None:
        self._recipe = recipe
        self._run = run
        self._before = memory_kills()
        self._worker_bytes = available_memory() // recipe.workers

    def explain_verdict(self, verdict: Verdict, crashed: dict[int, str]) -> Verdict:
        """Add a memory breakdown and advice to the verdict if the OOM killer ended a worker."""
        kills = memory_kills()
        if verdict.rank not in crashed or "SIGKILL" not in crashed[verdict.rank] or kills.count <= self._before.count:
            return verdict
        from trainingkit.trainer.memory.launch_estimate import explain_kill

        certain = f"Rank {verdict.rank} ran out of memory: the kernel has killed it."
        probable = f"{verdict.message} It probably ran out of memory: the kernel has killed a process for that."
        recorded = timeline.read(self._run.timeline(verdict.rank))
        sizes, advice = explain_kill(self._recipe, recorded.memory if recorded else {}, self._worker_bytes)
        parts = ", ".join(f"{name} {format_bytes(size)}" for name, size in sizes.items() if size)
        error = OutOfMemory(
            certain if kills.own else probable,
            field="memory",
            found=f"{parts}, in about {format_bytes(self._worker_bytes)}",
            expected="a total within one worker's share of the machine's memory or the job's limit",
            next_step=advice,
        )
        return Verdict(verdict.exit_code, verdict.status, str(error), verdict.rank, verdict.step, advised=True)


DISCONNECTED = "disconnected"
"""The status of a verdict whose only cause is a lost connection to another launcher."""
LOST_STAGE = "lost stage"
"""The status of a verdict after which this host waits for one that had a part of the model (see `lost_stage`)."""
SILENCE_POLL_S = 1.0

Conclude = Callable[[RunFolder, Verdict], int]
"""Reports the end of a run to the user, while its folder is still locked, and returns the exit code."""


@dataclass(frozen=True)
class _HostResult:
    """How a host's workers ended. `crashed` and `signal` are those of `LaunchResult`."""

    outcomes: list[Outcome]
    crashed: dict[int, str]
    signal: str | None


class Supervisor:
    """Runs this host's workers until the run is over.

    Args:
        offer: What the hosts of a run with `--hosts` have agreed on. None for a run on this host only.
        owns_folder: False if another host maintains the run folder on a shared disk.
        access: How this host reaches the others. It is required with an offer.
    """

    def __init__(
        self,
        workload: Workload,
        run: RunFolder,
        group: HostGroup,
        offer: Offer | None = None,
        *,
        owns_folder: bool = True,
        access: Access | None = None,
    ) -> None:
        self._workload = workload
        self._config = workload.config
        self._run = run
        self._group = group
        self._offer = offer
        self._owns_folder = owns_folder
        self._access = access
        self._is_open = offer is not None and offer.rules.is_open
        self._listened_at = 0.0
        self._store: object = None  # referenced here, because other hosts' workers may outlive this host's pool

    def train(self, policy: MembershipPolicy) -> Verdict:
        """Launch the workers for as long as the policy asks for it."""
        attempt = None
        ranks = 0
        while True:
            decision = policy.next_launch(attempt)
            if not isinstance(decision, Launch):
                if attempt is not None and attempt.lost_hosts and decision.status == DEPARTED and self._owns_folder:
                    self._record_departure(decision, ranks)
                return decision
            ranks = len(decision.host_of_rank)
            attempt = self.launch(decision)

    def _record_departure(self, verdict: Verdict, ranks: int) -> None:
        """Replace the outcomes of a failed launch, from which the other hosts recover without this one."""
        with contextlib.suppress(OSError):  # A full disk must not hide the verdict.
            for rank in range(ranks):
                stopped = Outcome(rank, "preempted", verdict.exit_code, verdict.step, verdict.message, advised=True)
                stopped.write(self._run)

    def launch(self, launch: Launch) -> Attempt:
        """Run the workers once."""
        if launch.monitor is not None:
            with self._open_pool(launch.host_of_rank, needs_store=True) as pool:
                return Attempt(launch.monitor(pool))
        kills = MemoryKills(self._config, self._run) if isinstance(self._config, Recipe) else None
        if launch.job is None:
            attempt, crashed = self._run_together(launch.host_of_rank)
        else:
            attempt, crashed = self._run_elastic(launch.host_of_rank, launch.job)
        verdict = kills.explain_verdict(attempt.verdict, crashed) if kills else attempt.verdict
        if self._offer is not None:  # the message may come from another host
            verdict = replace(verdict, message=printable(verdict.message))
        return replace(attempt, verdict=verdict)

    def _run_together(self, host_of_rank: list[int]) -> tuple[Attempt, dict[int, str]]:
        """Run non-elastic workers, which all stop if one dies. Return the overall result and this host's crashes."""
        with self._open_pool(host_of_rank, needs_store=self._offer is not None) as pool:
            result = pool.run_together(self._should_kill)
        ranks = range(pool.first_rank, pool.first_rank + pool.size)
        # A rank whose disk is full may have an outcome only on the other disks.
        outcomes = [each for each in outcome.read(self._run).values() if each.rank in ranks or each.saved_elsewhere]
        clean_exits = sum(each.rank in ranks and (each.status != "failed" or each.saved_elsewhere) for each in outcomes)
        if clean_exits < pool.size:
            self._group.abort()  # This precedes the gather, which waits until the other hosts' workers have ended.
        own = _HostResult(outcomes, result.crashed, result.signal.name if result.signal else None)
        return self._judge_together(own, host_of_rank), result.crashed

    def _judge_together(self, own: _HostResult, host_of_rank: list[int]) -> Attempt:
        """Exchange the results of all hosts, so that they agree on the verdict and on a restart."""
        results = self._gather_results(own)
        attempt = self._combine_results(results, host_of_rank)
        return replace(attempt, verdict=self._judge_lost_stage(attempt, results, host_of_rank))

    def _gather_results(self, own: _HostResult) -> list[_HostResult | None]:
        with ignore_stop_signals():
            return parse_body(list[_HostResult | None], self._group.all_gather(asdict(own), timeout_s=GATHER_S))

    def _shares_one_replica(self, host_of_rank: list[int]) -> bool:
        """Return whether the workers have chosen a single replica that spans these hosts."""
        if not isinstance(self._config, Recipe):
            return False
        return not continues_in_process(with_chosen_layout(self._config, self._run), host_of_rank)

    def _waits_for_stages(self) -> bool:
        """Return whether to wait for lost hosts, as a model-parallel run with an invitation and a fixed size does."""
        if not isinstance(self._config, Recipe):
            return False
        offer = self._offer
        parallel = self._config.parallel
        if offer is None or not isinstance(self._access, InvitedAccess) or offer.rules.optional_hosts:
            return False
        return parallel.spreads or (parallel.auto and is_model_parallel(self._run))  # the workers store their choice

    def _judge_lost_stage(
        self, attempt: Attempt, results: list[_HostResult | None], host_of_rank: list[int]
    ) -> Verdict:
        """Return a `LOST_STAGE` verdict if the run should wait for a lost host, and otherwise the attempt's verdict."""
        answered = [each for each in results if each]
        group = self._group
        lost = [host for host, result in enumerate(results) if result is None]
        if not lost and attempt.step:
            lost = [host_of_rank[rank] for rank in attempt.lost_ranks]
        outcomes = (each for result in answered for each in result.outcomes)
        # The loss can surface as any error, above all during startup. One with another cause recurs.
        is_over = any(each.status == "done" for each in outcomes) or any(each.signal for each in answered)
        if not lost or group.index in lost or is_over or not self._waits_for_stages():
            return attempt.verdict
        advice = "Run the same `trainingkit join` command again, there or on another machine."
        if lost[0] == 0:
            advice = "If its command has ended, `trainingkit status RUN` there shows the command that continues."
        message = f"Lost {group.names[lost[0]]}, which has a part of the model.\n{advice}"
        return Verdict(exitcodes.FAILED, LOST_STAGE, message, step=attempt.verdict.step)

    def _run_elastic(self, host_of_rank: list[int], job: ElasticJob) -> tuple[Attempt, dict[int, str]]:
        """Run elastic workers, which keep training if one dies. Return the result, and this host's crashes."""

        def shares_one_replica() -> bool:
            return not job.joins_late and self._shares_one_replica(host_of_rank)

        with (
            self._open_pool(host_of_rank, needs_store=not job.joins_late, joins_late=job.joins_late) as pool,
            self._accepting_joins(job) as on_change,
        ):
            try:
                results = job.run(
                    pool,
                    self._should_kill,
                    on_change,
                    needs_first=self._workload.needs_first_worker,
                    shares_one_replica=shares_one_replica,
                )
            except KeyboardInterrupt:
                if self._access is not None and pool.leave_notice:
                    print_line(self._access.how_to_return(job.other_ip))
                raise
        access = self._access
        signal_name = pool.signal.name if pool.signal else None
        if access is None:
            attempt = judge_launch(results.outcomes, 0, results.crashed, signal_name)
            if job.has_lost_split_replica:  # Such workers are always replaced, so a restart drops none either.
                attempt = replace(attempt, lost_ranks=())
            return attempt, results.crashed
        # A host that has started the run by itself can restart it, without agreeing on that with others.
        if job.has_lost_last_replica and len(set(host_of_rank)) == 1 and not job.joins_late:
            attempt = judge_launch(results.outcomes, 0, results.crashed, signal_name)
            if attempt.should_restart:
                return attempt, results.crashed
        # Hosts that hold a single replica also end or restart together, as those of a fixed run do.
        if job.has_one_replica and shares_one_replica():
            if not any(each.status != "failed" for each in results.outcomes.values()):
                self._group.abort()
            own = _HostResult(list(results.outcomes.values()), results.crashed, signal_name)
            return self._judge_together(own, host_of_rank), results.crashed
        if signal_name is None and (attempt := self._restart_stranded_hosts(job, host_of_rank)):
            return attempt, results.crashed
        end = WorkersEnd(
            results.outcomes,
            results.crashed,
            departure=job.departure,
            exclusion=job.exclusion,
            rejoin_reason=job.rejoin_reason,
            has_trained=bool(job.members and outcome.trained_step(self._run)),
            has_ranks=bool(job.members) or not job.joins_late,
        )
        role = Role(
            self._is_open,
            passes_exit_code=self._workload.passes_exit_code,
            is_hub=access.is_hub,
            runs_script=not isinstance(self._config, Recipe),
            rejoin_command=access.rejoin_command(job.other_ip) or "",
            return_advice=access.how_to_return(job.other_ip) if job.other_ip else "",
        )
        attempt = decide_ending(signal_name, end, role, len(access.reachable_hosts()))
        if attempt.notice:
            print_line(printable(attempt.notice))
        if not self._is_open:  # an open run launches this group again, and informs the other hosts itself
            self._group.abort()  # only hosts whose workers have not met yet act on this
            if attempt.next_action == NextAction.FORWARD:
                access.keep_forwarding()
        return attempt, results.crashed

    def _restart_stranded_hosts(self, job: ElasticJob, host_of_rank: list[int]) -> Attempt | None:
        """Return the result of all hosts if none of them has a replica left, so that they can restart together."""
        hosts = set(host_of_rank)
        # A host that has joined later cannot be asked, and may still be training.
        has_first_hosts = not job.joins_late and len(job.host_ids) == len(hosts)
        if job.stranded is None or self._is_open or not has_first_hosts or not isinstance(self._config, Recipe):
            return None
        own = _HostResult(list(job.stranded.outcomes.values()), job.stranded.crashed, None)
        results = self._gather_results(own)
        return self._combine_results(results, host_of_rank) if all(results[host] for host in hosts) else None

    def _accepting_joins(self, job: ElasticJob) -> contextlib.AbstractContextManager[Callable[[], None]]:
        if self._offer is None or self._access is None or self._is_open:
            return contextlib.nullcontext(lambda: None)
        offer = self._workload.describe(replace(self._offer, resuming=True))
        owned_folder = self._run if self._owns_folder else None
        update = partial(self._workload.update_offer, run=self._run)
        return accepting_joins(job, self._access, self._group.local_ip, offer, owned_folder, update)

    @contextlib.contextmanager
    def _open_pool(
        self, host_of_rank: list[int], *, needs_store: bool, joins_late: bool = False
    ) -> Iterator[WorkerPool]:
        """Yield the worker pool for one launch attempt. All participating hosts must call this.

        Args:
            needs_store: Whether the coordinator serves the store at which the workers meet. Otherwise they meet at the
                store of their pool, or join a run that is already training.
        """
        config = self._config
        group = self._group
        workers = host_of_rank.count(group.index)
        if self._owns_folder and not joins_late:
            outcome.clear(self._run)
        slot = HostSlot(0, workers, group.local_ip, DEFAULT_PORT, group.local_ip) if joins_late else None
        if needs_store:
            store = serve_store(group.local_ip) if group.index == 0 else None
            self._store = store
            ports = group.gather_from_all(store.port if store else 0, among=host_of_rank)
            port = parse_body(int, ports[0])
            first_rank = host_of_rank.index(group.index)
            slot = HostSlot(first_rank, len(host_of_rank), group.coordinator_ip, port, group.local_ip)
        with contextlib.ExitStack() as stack:
            command = self._workload.worker_command(self._run, stack, has_peers=self._offer is not None)
            pool = WorkerPool(
                command.arguments,
                workers,
                threads=threads_per_worker(workers, wanted=config.run.threads),
                grace_s=config.run.grace_s,
                slot=slot,
                variables=command.variables,
                folder=command.folder,
                interrupt_notice=self._workload.interrupt_notice,
                needs_time=lambda: bool(describe_space_wait(self._run)),
            )
            yield stack.enter_context(pool)

    def _should_kill(self) -> bool:
        if isinstance(self._access, InvitedAccess) and time.monotonic() > self._listened_at + SILENCE_POLL_S:
            self._listened_at = time.monotonic()
            if self._waits_for_stages():
                heard = [each.host for each in self._access.reachable_hosts()]
                self._group.drop_silent(heard, self._config.membership.grace_s)
        return self._group.should_kill_workers(self._config.run.grace_s)

    def _combine_results(self, results: list[_HostResult | None], host_of_rank: list[int]) -> Attempt:
        """Save the other hosts' outcome files locally, and combine the outcomes of all ranks into one result."""
        names = self._group.names
        own = results[self._group.index]
        suffixes = [f" on {name}" if name else "" for name in names]
        answered = [(where, result) for where, result in zip(suffixes, results, strict=True) if result]
        outcomes = {each.rank: each for _, result in answered for each in result.outcomes}
        for each in (each for _, result in answered for each in result.outcomes if each.saved_elsewhere):
            if host_of_rank[each.rank : each.rank + 1] == [self._group.index]:
                return Attempt(outcome.saved_elsewhere_verdict(each))
            if each.status != "failed":
                outcomes[each.rank] = each
        signals = [result.signal + where for where, result in answered if result.signal]
        if self._owns_folder:
            with contextlib.suppress(OSError):  # a full disk must not hide the verdict
                for each in outcomes.values():
                    if own is None or each not in own.outcomes:
                        each.write(self._run)
        lost = sorted({host for host in host_of_rank if results[host] is None})
        if not lost:
            crashed = {rank: how + where for where, result in answered for rank, how in result.crashed.items()}
            return judge_launch(outcomes, len(host_of_rank), crashed, signals[0] if signals else None)
        verdict = outcome.verdict(outcomes, 0, {})
        if not all(each.secondary for each in outcomes.values()):
            return Attempt(verdict)
        message = f"Lost the connection to {names[lost[0]]}. Check that host and the network."
        verdict = Verdict(exitcodes.FAILED, DISCONNECTED, message, step=verdict.step)
        return Attempt(verdict, lost_hosts=() if signals else tuple(lost))


class RunInterrupted(KeyboardInterrupt):
    """Raised when Ctrl-C ends a run without saving. `advice` says what to do if the run has no snapshot."""

    def __init__(self, run: RunFolder, advice: str, cause: str = "Ctrl-C") -> None:
        super().__init__()
        self.cause = cause
        self.run = run
        self.advice = advice


@contextlib.contextmanager
def interruptible(run: RunFolder, advice: str = "train again") -> Iterator[None]:
    """Turn Ctrl-C into `RunInterrupted`, except under an external launcher, whose ranks may choose another folder."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        if not find_place().alone or isinstance(interrupt, RunInterrupted):
            raise
        raise RunInterrupted(run, advice, *interrupt.args[:1]) from None


@contextlib.contextmanager
def ignore_stop_signals() -> Iterator[None]:
    """Ignore SIGTERM and SIGUSR1 while finishing, so that a late signal cannot change the exit code."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGTERM, signal.SIGUSR1)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler or signal.SIG_DFL)
