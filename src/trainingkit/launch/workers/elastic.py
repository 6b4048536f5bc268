"""The launcher's side of an elastic or open run, in which training continues when some workers die.

The workers agree on the members themselves. The launcher only starts them, replaces dead ones within `run.restarts`,
and tells joining hosts where they are. The workers of a split replica end together, and are replaced together.
`losses.py` decides what each loss means.
"""

from __future__ import annotations

import contextlib
import signal
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from typing import Any, NamedTuple

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.membership.membership import (
    BEGUN,
    BLOCKED,
    EXCLUDED,
    FIXED_HOSTS,
    LEAVES,
    LEFT,
    REPLICA,
    STATUS,
    Elastic,
)
from trainingkit.cluster.membership.roster import Member
from trainingkit.cluster.membership.states import HostStatus
from trainingkit.cluster.network import Address
from trainingkit.core.errors import RunFolderError
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.access import Access
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.losses import (
    Loss,
    Reaction,
    WorkerResults,
    choose_results,
    is_stranded,
    judge_loss,
    merge_results,
)
from trainingkit.launch.workers.pool import Worker, WorkerPool, describe_exit

HUB_POLL_S = 1.0
SHARED_MEMORY = "/dev/shm"
LEAVE_NOTICE = (
    "This host leaves the run after this step or the next. A second signal exits immediately. "
    "To stop all hosts instead, use `trainingkit stop RUN`."
)


class Interruption(NamedTuple):
    """A request to stop this host's workers so that it can rejoin the run: the reason, and the signal to send."""

    reason: str
    signal: signal.Signals


ReadStatuses = Callable[[], list[HostStatus]]
"""Returns the latest status of each running worker that has reported one."""


class ElasticJob:
    """Runs this host's workers until all of them have ended.

    Args:
        elastic: The limits of the run. With `join`, the workers join running members.
        max_replacements: How many dead workers may be started again.
        access: How this host reaches the others, if there are any.
        compare: In an open run, it replaces `access`, and is called regularly to compare this branch with the others.
        on_poll: Called regularly while the workers run.

    Attributes:
        members: The run's members as this host's workers last reported them. Empty until they have met.
        has_begun: Whether one of this host's workers has finished its setup.
        joins_late: Whether the workers join running members.
        refusal: Why the script that the workers run cannot admit hosts, or "".
        rejoin_reason: Why the workers were ended so that this host can meet the others again, or "".
        departure: A sentence that says when this host left a run that continues, or "".
        exclusion: A sentence that says why this host was excluded as faulty, or "".
        has_one_replica: Whether `members` form a single split replica.
        has_lost_last_replica: Whether the workers have ended because every replica has lost one of them.
        stranded: How this host's members have ended, if their replacements have found no run to join.
        host_ids: The hosts that have ever had members.
    """

    def __init__(
        self,
        elastic: Elastic,
        max_replacements: int,
        access: Access | None = None,
        *,
        compare: Callable[[ReadStatuses], Interruption | None] | None = None,
        on_poll: Callable[[WorkerPool], None] = lambda _: None,
    ) -> None:
        self._on_poll = on_poll
        self.joins_late = elastic.is_joiner
        self._compare = compare
        self.rejoin_reason = ""
        self.departure = ""
        self.exclusion = ""
        self.refusal = ""
        self._access = access
        self._next_hub_poll = 0.0
        self.members: list[Member] = []
        self.has_begun = False
        self.host_id = uuid.uuid4().hex[:12]
        self._elastic = replace(elastic, host_id=self.host_id)
        self._max_replacements = max_replacements
        self._replacements = 0
        self.has_one_replica = False
        self.has_lost_last_replica = False
        self.stranded: WorkerResults | None = None
        self.host_ids: set[str] = set()
        self._has_finished = False
        self._member_results: list[WorkerResults] = []
        self._joiner_results: list[WorkerResults] = []
        self._replacement_pids: set[int] = set()
        self._is_replaced: dict[tuple[str, ...], bool] = {}
        """For each split replica that has lost a worker, whether this host's workers in it are started again."""

    @property
    def addresses(self) -> list[Address]:
        """Where a new worker can reach the members."""
        return [Address(member.ip, member.port) for member in self.members]

    @property
    def has_lost_split_replica(self) -> bool:
        """Whether a split replica has lost one of this host's workers."""
        return bool(self._is_replaced)

    @property
    def other_ip(self) -> str:
        """The address of a member on another host, or "" if there is none."""
        return next((member.ip for member in self.members if member.host_id != self.host_id), "")

    def tell_workers(self, kind: str, value: Any) -> bool:
        """Replace the last report of this `kind` for the running workers, and return whether it could be written."""
        return self._elastic.report(kind, value, is_launcher=True)

    def run(
        self,
        pool: WorkerPool,
        should_kill: Callable[[], bool],
        on_change: Callable[[], None],
        *,
        needs_first: bool = False,
        starts_with_group: bool = False,
        shares_one_replica: Callable[[], bool] = lambda: False,
        on_replacing: Callable[[], None] = lambda: None,
    ) -> WorkerResults:
        """Start the workers, wait for them, and return how they ended.

        The result omits workers that dropped out while the run continued.

        Args:
            should_kill: Returns whether another host has failed to start. It applies until the workers have met.
            on_change: Called after `members` has changed.
            needs_first: Whether the first worker writes the outputs after training, so that only its result counts.
            starts_with_group: Whether `should_kill` applies until `has_begun`, because the setup needs all hosts.
            shares_one_replica: Returns whether the hosts have started with a single replica that spans them. Until
                another one joins, `should_kill` then applies during training too.
            on_replacing: Called regularly while all running workers are replacements that have yet to be admitted.
        """
        # `fatal` is set when this launcher stops all its workers. It hides the exits that this causes.
        fatal: WorkerResults | None = None
        first: WorkerResults | None = None
        with tempfile.TemporaryDirectory() as reports, contextlib.ExitStack() as stack:
            self._elastic = replace(self._elastic, reports=reports)
            with contextlib.suppress(OSError):
                in_memory = stack.enter_context(tempfile.TemporaryDirectory(prefix="tk-reports-", dir=SHARED_MEMORY))
                self._elastic = replace(self._elastic, memory_reports=in_memory)
            pool.is_loading = True
            for ended in pool.supervise(self._elastic.environment()):
                self._on_poll(pool)
                workers = [*pool.running, *ended]
                if self._read_members(workers):
                    on_change()
                    self._next_hub_poll = 0.0
                self.refusal = self.refusal or self._elastic.read_report(workers[0].process.pid, FIXED_HOSTS) or ""
                pool.is_loading = not (self.members or self.refusal)
                leaves = self.other_ip and self._elastic.read_report(workers[0].process.pid, LEAVES)
                pool.leave_notice = LEAVE_NOTICE if leaves else ""
                if fatal is None and pool.running and self._stop_to_rejoin(pool):
                    fatal = WorkerResults()
                self.has_begun = self.has_begun or any(map(self._has_reported_begun, workers))
                needs_all_hosts = not self.members or (starts_with_group and not self.has_begun)
                if needs_all_hosts and should_kill():
                    pool.stop(signal.SIGKILL)
                    fatal = fatal or merge_results(self._member_results)  # An earlier error may be the cause.
                self.has_one_replica = self._is_last_replica(workers[0])
                if fatal is None and self.has_one_replica and should_kill() and shares_one_replica():
                    pool.stop(signal.SIGKILL)  # A worker that is frozen would not notice the failure on another host.
                    fatal = WorkerResults()
                for worker, result in self._collect_results(ended, pool):
                    if fatal is None and not self._continues_without(worker, result, pool):
                        fatal = result
                        can_save = self.members and not self.has_lost_last_replica
                        pool.stop(signal.SIGTERM if can_save else signal.SIGKILL)
                    if needs_first and worker.local_rank == 0:
                        first = result
                if pool.running and all(map(self._is_joining, pool.running)):
                    on_replacing()
                is_first_busy = needs_first and any(each.local_rank == 0 for each in pool.running)
                if self._has_finished and ended and not is_first_busy:
                    self._end_remaining_workers(pool)
        members = merge_results(self._member_results)
        replacements = merge_results(self._joiner_results)
        if fatal is None and is_stranded(members, replacements):
            self.stranded = members
        if fatal is not None and self.has_lost_last_replica:  # The last worker to end need not be the cause.
            fatal.outcomes |= members.outcomes
        return choose_results(members, replacements, fatal, first)

    def _collect_results(self, ended: Sequence[Worker], pool: WorkerPool) -> list[tuple[Worker, WorkerResults]]:
        """Record how these workers have ended, and return them with their results, members first."""
        collected = []
        for worker in sorted(ended, key=self._is_joining):
            self.departure = self._elastic.read_report(worker.process.pid, LEFT) or self.departure
            self.exclusion = self._elastic.read_report(worker.process.pid, EXCLUDED) or self.exclusion
            result = self._read_result(worker, pool.first_rank + worker.local_rank)
            self._has_finished |= bool(result.finished)
            results = self._joiner_results if self._is_joining(worker) else self._member_results
            results.append(result)
            collected.append((worker, result))
        return collected

    def _end_remaining_workers(self, pool: WorkerPool) -> None:
        """End the workers that outlast the run: a dropped one may be frozen, and a replacement has nothing to join."""
        pool.kill_after_grace()
        for worker in filter(self._is_joining, pool.running):
            worker.send_signal(signal.SIGKILL)

    def _stop_to_rejoin(self, pool: WorkerPool) -> bool:
        """Stop the workers if this host must rejoin the run with new ones, and return whether they were stopped."""
        if pool.signal is not None or time.monotonic() < self._next_hub_poll:
            return False
        if self._compare:
            interruption = self._compare(lambda: self._read_statuses(pool))
        else:
            interruption = self._follow_run(pool)
        self._next_hub_poll = time.monotonic() + HUB_POLL_S
        if interruption is not None:
            self.rejoin_reason = interruption.reason
            print_line(interruption.reason)
            pool.stop(interruption.signal)
        return interruption is not None

    def _follow_run(self, pool: WorkerPool) -> Interruption | None:
        if self._access is None:
            return None
        if self.refusal and not self.members:
            self._access.announce_joins()
            return None
        is_blocked = all(self._elastic.read_report(worker.process.pid, BLOCKED) for worker in pool.running)
        reason = self._access.follow_run([member.ip for member in self.members], is_blocked=is_blocked)
        number = signal.SIGKILL if is_blocked else signal.SIGTERM  # blocked workers have saved already
        return Interruption(reason, number) if reason else None

    def _read_statuses(self, pool: WorkerPool) -> list[HostStatus]:
        reports = (self._elastic.read_report(worker.process.pid, STATUS) for worker in pool.running)
        return parse_body(list[HostStatus], list(filter(None, reports)))

    def _read_members(self, workers: Sequence[Worker]) -> bool:
        """Update `members` from the workers' newest report, and return whether they have changed."""
        reports = filter(None, (self._elastic.read_report(worker.process.pid, "members") for worker in workers))
        _, newest, _ = max(reports, key=lambda report: report[0], default=(0, None, 0))
        before = self.members
        if newest:
            self.members = parse_body(list[Member], newest)
            self.host_ids |= {member.host_id for member in self.members}
        return self.members != before

    def _read_result(self, worker: Worker, rank: int) -> WorkerResults:
        if report := self._elastic.read_report(worker.process.pid, "outcome"):
            return WorkerResults({rank: Outcome(**report)})
        if self._elastic.max_hosts != 1:
            report = self._elastic.read_report(worker.process.pid, "members")
            if report:
                _, _, rank = report
        return WorkerResults(crashed={rank: describe_exit(worker.process.poll())})

    def _continues_without(self, worker: Worker, result: WorkerResults, pool: WorkerPool) -> bool:
        """Handle a worker's exit, and return False if this host's other workers must stop too."""
        if pool.signal is not None or self.departure or not (result.failure or result.crashed):
            return True
        replica = self._read_replica(worker)
        reaction = judge_loss(self._describe_loss(worker, result, pool))
        is_decided = replica in self._is_replaced  # The first worker of a split replica to end decides for all.
        if is_decided and not (reaction == Reaction.STOP and (result.has_own_error or self.exclusion)):
            if self._is_replaced[replica] and not self._has_finished:
                self._start_replacement(worker, pool)
            return True
        self._announce_loss(worker, result, reaction, pool)
        # A worker that stops with its host can still save, unless its replica has lost a part of the model.
        if replica and not self._has_finished and not (reaction == Reaction.STOP and result.has_own_error):
            self._is_replaced[replica] = reaction == Reaction.REPLACE
            for sibling in pool.running:
                if self._read_replica(sibling) == replica:
                    sibling.send_signal(signal.SIGKILL)  # It cannot train again, and may be frozen or blocked.
        if reaction == Reaction.REPLACE:
            self._replacements += 1
            self._start_replacement(worker, pool)
        self.has_lost_last_replica = reaction == Reaction.RESTART
        return reaction in (Reaction.CONTINUE, Reaction.REPLACE)

    def _describe_loss(self, worker: Worker, result: WorkerResults, pool: WorkerPool) -> Loss:
        replica = self._read_replica(worker)
        lost_replicas = [*self._is_replaced, replica] if replica else list(self._is_replaced)
        lost_ids = {key for each in lost_replicas for key in each}
        others = [each for each in pool.running if self._read_replica(each) not in lost_replicas]
        joiners = sum(map(self._is_joining, others))
        return Loss(
            result,
            was_member=not self._is_joining(worker),
            is_split=bool(replica),
            survivors=len(others) - joiners,
            joiners=joiners,
            has_other_hosts=any(each.host_id != self.host_id and each.id not in lost_ids for each in self.members),
            is_only_host=self._elastic.max_hosts == 1,
            min_workers=self._elastic.min_workers,
            may_replace=self._replacements < self._max_replacements,
            has_met=bool(self.members),
            has_finished=self._has_finished,
            is_excluded=bool(self.exclusion),
        )

    def _announce_loss(self, worker: Worker, result: WorkerResults, reaction: Reaction, pool: WorkerPool) -> None:
        """Print what has happened to a worker, unless the launch's verdict will say it or the run is over."""
        if self._has_finished or not self.members or reaction == Reaction.RESTART:
            return
        name = f"Worker {worker.local_rank} of this host"
        is_split = bool(self._read_replica(worker))
        if result.failure is None:
            text = f"{name} died: {describe_exit(worker.process.poll())}."
            if is_split:
                text += " The rest of its replica ends too."
        elif result.has_own_error and reaction == Reaction.CONTINUE:
            text = f"A worker on this host has failed: {result.failure.message}"
        elif is_split and not result.has_own_error:
            text = f"{name} has ended, because its replica has lost a part of the model."
        else:
            return
        if reaction == Reaction.REPLACE:
            print_line(f"{text} Starting replacement {self._replacements + 1} of at most {self._max_replacements}.")
        elif pool.running:
            print_line(text)

    def _has_reported_begun(self, worker: Worker) -> bool:
        return bool(self._elastic.read_report(worker.process.pid, BEGUN))

    def _is_joining(self, worker: Worker) -> bool:
        """Return whether a worker is a replacement that the members have not admitted yet."""
        pid = worker.process.pid
        return pid in self._replacement_pids and not self._elastic.read_report(pid, "members")

    def _read_replica(self, worker: Worker) -> tuple[str, ...]:
        """Return the IDs of the workers in this one's split replica, or nothing if it has none."""
        return tuple(self._elastic.read_report(worker.process.pid, REPLICA) or ())

    def _is_last_replica(self, worker: Worker) -> bool:
        """Return whether all members belong to this worker's split replica."""
        replica = self._read_replica(worker)
        return bool(self.members) and all(member.id in replica for member in self.members)

    def _start_replacement(self, worker: Worker, pool: WorkerPool) -> None:
        elastic = replace(self._elastic, join=tuple(self.addresses), is_replacement=True)
        pool.start(worker.local_rank, elastic.environment())
        self._replacement_pids.add(pool.running[-1].process.pid)


@contextlib.contextmanager
def accepting_joins(
    job: ElasticJob,
    access: Access,
    ip: str,
    offer: Offer,
    owned_folder: RunFolder | None,
    update: Callable[[Offer], Offer],
) -> Iterator[Callable[[], None]]:
    """Send the recipe and the members to hosts that run `join`. Yield the `on_change` callback for `job.run`.

    Args:
        ip: This host's address.
        owned_folder: Where to record this host's position, unless another host maintains the run folder.
        update: Adds what the workers have chosen to the offer.
    """
    announced: set[str] = set()

    def current_offer(peer_ip: str) -> dict[str, Any] | None:
        if job.refusal and not job.members:
            return asdict(replace(offer, refusal=job.refusal))
        return asdict(replace(update(offer), members=job.addresses, seen_as=peer_ip)) if job.members else None

    def announce_joiner(peer_ip: str) -> None:
        if job.members and peer_ip not in announced:  # a joiner asks twice
            announced.add(peer_ip)
            print_line(f"A host at {peer_ip} is preparing to join. Training continues meanwhile.")

    def on_change() -> None:
        announced.clear()
        hosts = list(dict.fromkeys(member.host_id for member in job.members))
        if owned_folder is not None and job.host_id in hosts:
            record = replace(
                HostRecord.read(owned_folder), min_hosts=offer.rules.min_hosts, hosts=offer.rules.max_hosts
            )
            with contextlib.suppress(RunFolderError):  # a full disk must not stop training
                replace(record, position=hosts.index(job.host_id)).write(owned_folder)

    with access.serving_joins(ip, offer.launch_id, current_offer, announce_joiner, owned_folder):
        yield on_change
