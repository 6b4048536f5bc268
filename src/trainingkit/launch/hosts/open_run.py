"""The launcher of an open run (`--invite` without `--hosts`), which is the same loop on every host.

It asks the other hosts for their status, and does what `choose_action` says: start a branch from its own run folder,
join a branch that is ahead, or copy the result. It keeps asking while its workers train. If their branch has lost, they
save and exit, and new workers join the winner, so nothing in memory passes from one branch to another.

A host without the run's state starts its workers as soon as another host starts its own, so that both load at once.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import math
import signal
import socket
import time
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from trainingkit.cluster.membership.membership import ADDRESSES, ARRIVING, YIELD_SIGNAL, Elastic
from trainingkit.cluster.membership.states import Action, BranchComparison, Choice, HostStatus, State, choose_action
from trainingkit.config.sections import MembershipSection
from trainingkit.core import command_state, exitcodes, outcome
from trainingkit.core.errors import ClusterError, TrainingKitError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_plural, format_seconds
from trainingkit.launch.checks import announce_folder, announce_loading, has_snapshots
from trainingkit.launch.hosts.access import InvitedAccess
from trainingkit.launch.hosts.continuation import begin_command
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leaving import describe_requester
from trainingkit.launch.hosts.lobby import REMINDER_S
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.hosts.open_peers import Peers, Reply, fetch_result
from trainingkit.launch.hosts.retry import NO_CONTACT_S, Countdown
from trainingkit.launch.hosts.rules import OPEN_RULES
from trainingkit.launch.sharing.run_copies import SpareCopies, remove_interrupted_copies, stored_step
from trainingkit.launch.workers.elastic import ElasticJob, Interruption, ReadStatuses
from trainingkit.launch.workers.ending import FINISHED, FINISHED_ELSEWHERE, Attempt, NextAction
from trainingkit.launch.workers.supervisor import Supervisor
from trainingkit.launch.workers.survivors import run_with_survivors
from trainingkit.launch.workload import Workload
from trainingkit.recovery.branches import read_lineage
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.trainer.session.agreement import compare_fingerprints

POLL_S = 0.5
SEARCH_S = 3.0
"""How long a host looks for others before it trains alone. It keeps looking afterwards."""
NEWCOMER_S = 60.0
"""How long a finished host waits for one that is still loading."""
MAX_FAILURES = 3
"""After this many failures to join a host or to copy its result, it is ignored for `AVOID_S`."""
AVOID_S = 600.0
_FailureKey = tuple[str, bool]
"""A host's ID, and whether it has finished. Failures to join it do not count against copying its result."""


class OpenRun:
    """One host of an open run. It answers other hosts until `close`.

    Args:
        offer: What joining hosts receive. Its `launch_id` is the run's ID.
        owns_folder: False if another host maintains the run folder. This host then only joins that host's branch.
        search_s: How long to look for other hosts before training alone for the first time.
        is_joiner: Whether this host needs the run's state from another before it may train alone.
        no_contact_s: How long it waits for that state while nobody answers, unless `membership.wait_s` is set.
    """

    def __init__(
        self,
        workload: Workload,
        run: RunFolder,
        access: InvitedAccess,
        offer: Offer,
        *,
        owns_folder: bool,
        search_s: float,
        is_joiner: bool,
        no_contact_s: float = NO_CONTACT_S,
    ) -> None:
        self._workload = workload
        self._run = run
        self._access = access
        self._offer = offer
        self._search_s = search_s
        self._is_joiner = is_joiner
        self._launched: tuple[ElasticJob, HostStatus | None] | None = None
        self._lacks_outputs = False
        self._next_action = NextAction.EXIT
        self._spare_copies = SpareCopies(run, workload.config.snapshot.keep)
        wait_s = workload.config.membership.wait_s
        self._no_contact_s = no_contact_s if wait_s == MembershipSection().wait_s else wait_s
        self._owns_folder = owns_folder
        self._may_train_alone = owns_folder
        self._host_id = uuid.uuid4().hex[:12]
        self._replies: dict[str, Reply] = {}
        self._failures: collections.Counter[_FailureKey] = collections.Counter()
        self._avoided_until: dict[_FailureKey, float] = {}
        self._lost_at_step = math.inf
        self._awaits_members_since: float | None = None
        self._is_spare = False
        self._comparison = BranchComparison()
        self._peers = Peers(access, offer, self._stored_status(State.SEARCHING), run if owns_folder else None)

    def train(self) -> Verdict:
        """Return when the run has finished, has failed on this host, or was stopped.

        Raises:
            ClusterError: If this host must not train alone, and finds no other within `membership.wait_s`.
        """
        # The launchers of an open run form no group, even while their workers train together. They only poll `Peers`.
        group = HostGroup.alone(self._access.ip)
        supervisor = Supervisor(
            self._workload, self._run, group, self._offer, owns_folder=self._owns_folder, access=self._access
        )
        has_finished_training = self._take_over_folder()
        verdict = FINISHED if has_finished_training else self._train_with_others(supervisor)
        with _until_signal():
            self._serve_others(verdict)
        if verdict.exit_code != exitcodes.DONE:
            self._peers.status = HostStatus(self._host_id, State.LEFT)
        elif self._lacks_outputs:
            remainder = self._workload.after_copied_result(reports=self._had_rank_zero())
            if remainder is not None:
                print_line("Running the script on the final snapshot, so that it writes its outputs on this host too.")
                job = ElasticJob(Elastic(max_hosts=1), max_replacements=0)
                return run_with_survivors(Supervisor(remainder, self._run, group), [0], job).verdict
        return verdict

    def close(self) -> None:
        """Stop answering other hosts."""
        self._peers.close()

    def _train_with_others(self, supervisor: Supervisor) -> Verdict:
        """Search for the other hosts, and join them, train alone, or copy their result."""
        while True:
            action, other = self._search(self._search_s)
            self._search_s = SEARCH_S
            if action == Action.STOP:
                message = "The run was stopped while this host was joining."
                if requester := outcome.read_stop_requester(self._run.stop):
                    message += f" {describe_requester(requester)}"
                with contextlib.suppress(OSError):
                    self._run.stop.unlink()
                self._next_action = NextAction.EXIT
                return Verdict(exitcodes.PREEMPTED, "preempted", message)
            if action != Action.FETCH:
                job = self._prepare_launch(other)
                attempt = run_with_survivors(supervisor, [0] * self._workload.workers, job)
                if not self._should_rejoin(attempt):
                    return attempt.verdict
            elif self._is_spare and self._spare_copies.is_slow:
                self._next_action = NextAction.EXIT
                return FINISHED_ELSEWHERE
            elif other is not None and self._fetch(other):
                self._next_action = NextAction.SHARE_RESULT
                return FINISHED

    def _take_over_folder(self) -> bool:
        """Take over the run folder, and return whether only what follows training remains to be done."""
        if not self._owns_folder:
            return False
        remove_interrupted_copies(self._run)
        if not begin_command(self._run, self._offer.fingerprint):
            return False
        self._access.finds_run(self._search_s)  # Hosts that wait for the result need time to reconnect.
        if any(each.progress > self._peers.status.progress for each in self._poll_peers()):
            return False
        print_line(f"Training has already finished, after step {self._peers.status.step}.")
        self._lacks_outputs = True
        self._next_action = NextAction.SHARE_RESULT
        return True

    def _had_rank_zero(self) -> bool:
        """Return whether this host had rank 0 at the end of training. A copied result names no process."""
        first = outcome.read(self._run).get(0)
        return first is not None and first.pid != 0 and first.host == socket.gethostname()

    def _serve_others(self, verdict: Verdict) -> None:
        """Do what the other hosts still need of this one before its command ends."""
        if self._next_action == NextAction.SHARE_RESULT:
            self._share_result()
            return
        self._peers.status = HostStatus(self._host_id, self._next_action.state)
        if verdict.exit_code == exitcodes.DONE:
            self._access.announce_finish()
        elif self._next_action == NextAction.ANNOUNCE_STOP:
            self._wait_for_others_to_stop()
        elif self._next_action == NextAction.FORWARD and self._can_others_continue():
            summary = verdict.message.partition("\n\n")[0]
            print_line(f"{summary}\nThis host no longer trains. To change that, press Ctrl-C and repeat the command.")
            self._access.keep_forwarding(self._can_others_continue)
            with contextlib.suppress(OSError):
                self._run.stop.unlink()

    def _can_others_continue(self) -> bool:
        """Return whether a connected host may have the run's state. Hosts without it wait for this one to return."""
        may_have_state = any(each.may_have_state for each in self._poll_peers())
        return (may_have_state or self._peers.unknown > 0) and not self._run.stop.exists()

    def _search(self, search_s: float) -> Choice:
        """Poll the other hosts until this host can choose an action, such as joining them or training alone."""
        own = self._stored_status(State.SEARCHING)
        # Workers finish their step after their branch has lost. Ignore that step, or the branch could win after all.
        own = replace(own, step=int(min(own.step, self._lost_at_step)))
        self._peers.status = own
        self._lost_at_step = math.inf
        wait_s = self._workload.config.membership.wait_s
        lacks_state = self._is_joiner and not (own.step or own.branch)
        may_train_alone = self._may_train_alone and not lacks_state
        began_s = self._awaits_members_since or time.monotonic()  # Workers that waited in vain do not extend `wait_s`.
        self._awaits_members_since = None
        remind_at_s = began_s
        countdown = Countdown(self._no_contact_s)
        failpoint("launcher.search")
        while not self._run.stop.exists():
            others = self._poll_peers()
            waited_s = time.monotonic() - began_s
            choice = choose_action(own, others, may_start=may_train_alone and waited_s >= search_s)
            if choice.action != Action.CONTINUE:
                return choice
            if lacks_state and not others:
                self._access.raise_if_run_has_ended()
            is_abandoned = lacks_state and not (self._replies or self._peers.unknown)
            if is_abandoned:
                countdown.tick()
            else:
                countdown.restart()
            if waited_s > wait_s:
                if may_train_alone:
                    return Choice(Action.START)
                if lacks_state:
                    raise ClusterError(
                        f"This host lacks the run's state, and could not join a host within {format_seconds(wait_s)}.",
                        field="membership.wait_s",
                        next_step="Continue the run on a host that has trained it, and join again.",
                    )
                raise ClusterError(
                    f"No host that uses this run folder has answered within {format_seconds(wait_s)}.",
                    field="membership.wait_s",
                    next_step="End the commands on those hosts, and run this command again.",
                )
            if lacks_state and self._owns_folder and choice.other is not None:
                self._awaits_members_since = began_s
                return Choice(Action.JOIN, choice.other)
            if time.monotonic() > remind_at_s:
                remind_at_s = time.monotonic() + REMINDER_S
                if choice.other is None and may_train_alone:
                    print_detail(f"Looking for other hosts for {format_seconds(search_s)} before training alone.")
                else:
                    limit = "" if is_abandoned else f" up to {format_seconds(wait_s - waited_s)}"
                    command_state.note("waiting", "Waiting for another host to start training.")
                    print_line(f"Waiting{limit} for another host to start training.")
            time.sleep(POLL_S)
        return Choice(Action.STOP)

    def _prepare_launch(self, other: HostStatus | None) -> ElasticJob:
        """Return a job whose workers join `other`, or train alone if it is None."""
        workers = self._workload.workers
        awaits_members = self._awaits_members_since is not None
        if other is None:
            print_detail(f"Starting {format_plural(workers, 'worker')}. Invited machines can join at any time.")
            self._peers.status = self._stored_status(State.STARTING)
        elif awaits_members:  # This host counts as searching until there are members to join.
            print_detail("Another host is starting the run. This host loads at the same time, and then joins it.")
        else:
            self._begin_joining(other)
        announce_loading()
        if self._owns_folder:
            outcome.clear(self._run)
        offer = self._offer
        members = other.members if other and not awaits_members else ()
        shares_folder = not self._owns_folder
        elastic = Elastic(
            1,
            offer.rules.max_hosts,
            join=members,
            open_run=offer.launch_id,
            shares_folder=shares_folder,
            awaits_members=awaits_members,
        )
        job = ElasticJob(elastic, self._workload.config.run.restarts, compare=self._compare_branches)
        self._launched = job, other
        return job

    def _begin_joining(self, other: HostStatus) -> None:
        print_detail(f"The run is training at step {other.step}. This host catches up, and is then admitted.")
        self._peers.status = self._stored_status(State.JOINING)

    def _await_members(self, job: ElasticJob, began_s: float) -> Interruption | None:
        """Continue the search while the workers load. Tell them whom to join, or end them if nobody is starting."""
        others = self._poll_peers()
        action, other = choose_action(self._peers.status, others)
        if self._run.stop.exists() or action == Action.STOP:
            return Interruption("The run has been stopped.", signal.SIGKILL)
        is_gone = other is None and not self._peers.unknown  # One unanswered request does not show that.
        if is_gone or action == Action.FETCH:
            return Interruption("The other host is no longer starting the run.", signal.SIGKILL)
        if action == Action.JOIN and other is not None and job.tell_workers(ADDRESSES, other.members):
            self._awaits_members_since = None
            self._launched = job, other
            self._begin_joining(other)
        elif time.monotonic() - began_s > self._workload.config.membership.wait_s:
            return Interruption("The other host has not started training in time.", signal.SIGKILL)
        return None

    def _should_rejoin(self, attempt: Attempt) -> bool:
        """Record how the last launch has ended, and return whether to search for the run again."""
        assert self._launched is not None
        job, other = self._launched
        if job.members:
            self._may_train_alone = not any(member.shares_folder for member in job.members)
        self._spare_copies.cancel()
        self._next_action = attempt.next_action
        if attempt.next_action == NextAction.REJOIN and self._owns_folder and not outcome.trained_step(self._run):
            outcome.clear(self._run)  # `status` would report a lost peer as this command's failure.
        if attempt.next_action == NextAction.REJOIN and other is not None and not job.rejoin_reason:
            self._count_failure(other)
        return attempt.next_action == NextAction.REJOIN or self._workload.adapt_to_failure(attempt.verdict)

    def _compare_branches(self, read_workers: ReadStatuses) -> Interruption | None:
        """Publish the status of this host's workers, and return an interruption if they must end."""
        assert self._launched is not None
        job, _ = self._launched
        if self._awaits_members_since is not None:
            return self._await_members(job, self._awaits_members_since)
        if self._owns_folder and outcome.trained_step(self._run):  # The rest of a script may take long.
            if self._peers.status.state != State.FINISHED:
                self._publish_result()
            return None
        others = self._poll_peers(except_ips=[member.host for member in self._peers.status.members], only_some=True)
        if self._peers.status.step == 0:
            job.tell_workers(ARRIVING, any(each.state in (State.SEARCHING, State.JOINING) for each in others))
        workers = read_workers()
        members = [each for each in workers if each.state.is_member]
        if members:
            self._peers.status = replace(max(members, key=lambda each: each.progress), host_id=self._host_id)
            self._failures.clear()
            self._is_spare = False
            self._peers.serve_spares(self._run)
        elif workers:
            self._peers.status = replace(self._peers.status, state=workers[0].state, members=())
        self._copy_as_spare(workers)
        if any(a.rollbacks == b.rollbacks and a.is_apart_from(b) for a, b in itertools.combinations(members, 2)):
            return Interruption("This host's workers are on different branches, so they restart.", signal.SIGKILL)
        own = self._peers.status
        action, other = self._comparison.choose(own, others)
        if other is None or own.state == State.LEFT:
            return None
        reason = f"The run has {'been stopped' if action == Action.STOP else 'finished'} on another host."
        if action == Action.JOIN:
            reason = f"Another branch has reached step {other.step}, and this one step {own.step}. This host joins it."
        self._lost_at_step = other.step if action == Action.JOIN and other.progress < own.progress else own.step
        self._peers.status = replace(own, state=State.SEARCHING, members=())
        return Interruption(reason, YIELD_SIGNAL if members else signal.SIGKILL)

    def _copy_as_spare(self, workers: Sequence[HostStatus]) -> None:
        """While all of this host's workers are spares, keep a recent snapshot of the members."""
        if not (self._owns_folder and workers and all(each.wants_snapshot for each in workers)):
            self._spare_copies.cancel()
            self._peers.status = replace(self._peers.status, wants_snapshot=False)
            return
        offers = [served for status, served in self._replies.values() if served and status.state.is_member]
        self._is_spare = True
        is_due = self._spare_copies.poll(offers)
        self._peers.status = replace(self._stored_status(State.JOINING), wants_snapshot=is_due)

    def _fetch(self, other: HostStatus) -> bool:
        """Copy the result of a finished host, and return whether this host has it now."""
        if not self._owns_folder:
            return True
        print_line("The run has already finished on another host, so this host has nothing left to train.")
        print_line(f"Downloading the result of step {other.step}.")
        try:
            aside = fetch_result(self._replies[other.host_id], self._run)
        except TrainingKitError as error:
            print_line(f"The result could not be copied. {error.problem}")
            self._count_failure(other)
            return False
        if aside is not None:
            print_line(f"The steps that this host trained separately are set aside in {short_path(aside)}.")
        self._peers.status = replace(self._peers.status, members=other.members)
        self._lacks_outputs = True
        return True

    def _share_result(self) -> None:
        """Stay until all connected hosts have the same result. Hosts that are away are not waited for."""
        began_s = time.monotonic()
        wait_s = self._workload.config.membership.wait_s
        remind_after_s = SEARCH_S
        own = self._publish_result()
        failpoint("result.share")
        while True:
            others = self._poll_peers()
            waited_s = time.monotonic() - began_s
            _, better = choose_action(own, others)
            if better is not None and self._fetch(better):
                own = self._publish_result()
            if any(_lacks_result(each, own) for each in others):
                limit_s = wait_s
            elif self._peers.unknown:  # A connected host has not answered, and may still be loading.
                limit_s = min(wait_s, NEWCOMER_S)
            else:
                limit_s = 0.0
            if waited_s >= limit_s:
                return
            if waited_s > remind_after_s:
                remind_after_s = waited_s + REMINDER_S
                left = format_seconds(limit_s - waited_s)
                print_line(f"The run has finished. Other hosts get up to {left} to copy the result; Ctrl-C ends that.")
            time.sleep(POLL_S)

    def _publish_result(self) -> HostStatus:
        """Serve the result, and then report this host as finished, which makes the others download it."""
        self._access.announce_finish()
        self._peers.serve_result(self._run)
        members = self._peers.status.members
        if self._launched is not None and not self._lacks_outputs:  # The status may predate the last admission.
            job, _ = self._launched
            members = tuple(job.addresses)
        self._peers.status = replace(self._stored_status(State.FINISHED), members=members)
        return self._peers.status

    def _wait_for_others_to_stop(self) -> None:
        """Wait until the other hosts have learned that the run was stopped. Joiners would otherwise train alone.

        This includes hosts that report training, because the status of a new spare is outdated for a moment.
        """
        deadline = time.monotonic() + self._workload.config.membership.open_grace_s
        while not all(each.state.has_ended for each in self._poll_peers()) or self._peers.unknown:
            if time.monotonic() > deadline:
                return
            time.sleep(POLL_S)

    def _poll_peers(self, *, except_ips: Sequence[str] = (), only_some: bool = False) -> list[HostStatus]:
        """Return the statuses of the other hosts that this one may act on."""
        replies = self._peers.ask(except_ips=except_ips, only_some=only_some)
        self._replies = {each.status.host_id: each for each in replies}
        now = time.monotonic()
        statuses = [reply.status for reply in self._replies.values()]
        others = [each for each in statuses if now > self._avoided_until.get(_failure_key(each), 0.0)]
        if self._owns_folder or self._peers.status.state.is_member:
            return others
        branches = [each.id for each in read_lineage(self._run)[-1:]]
        return [each for each in others if each.branch in branches or each.state == State.STOPPED]

    def _count_failure(self, other: HostStatus) -> None:
        key = _failure_key(other)
        self._failures[key] += 1
        if self._failures[key] >= MAX_FAILURES:
            self._avoided_until[key] = time.monotonic() + AVOID_S
            print_line(f"After {MAX_FAILURES} failures, that host is not tried again for {format_seconds(AVOID_S)}.")

    def _stored_status(self, state: State) -> HostStatus:
        """Build this host's status from the snapshots and history in its run folder."""
        lineage = read_lineage(self._run)
        step = stored_step(self._run)
        rollbacks = len(read_history(self._run).rollbacks)
        return HostStatus(self._host_id, state, step, rollbacks, lineage[-1].id if lineage else "")


@contextlib.contextmanager
def _until_signal() -> Iterator[None]:
    """Make Ctrl-C and SIGTERM exit the `with` block without an error, because the run is already saved."""
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        with contextlib.suppress(ValueError):  # only the main thread has signal handlers
            stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
        yield


def _failure_key(other: HostStatus) -> _FailureKey:
    return other.host_id, other.state == State.FINISHED


def _lacks_result(other: HostStatus, own: HostStatus) -> bool:
    if other.state == State.FINISHED:
        return other.branch != own.branch
    return other.state not in (State.LEFT, State.STOPPED) and other.rollbacks <= own.rollbacks


def open_offer(run: RunFolder, *, resuming: bool) -> Offer:
    """Describe the open run in this folder. It keeps its ID and its name, by which the other hosts recognize it."""
    record = HostRecord.read(run) if resuming else HostRecord()
    stored_id = read_history(run).run if has_snapshots(run) else ""
    if stored_id:
        run_id = stored_id
    elif record.is_open:
        run_id = record.launch_id
    else:
        run_id = uuid.uuid4().hex
    return Offer({}, record.run_name or run.root.name, run_id, resuming=True, rules=OPEN_RULES)


def check_open_run(run: RunFolder, offer: Offer, fingerprint: dict[str, Any]) -> None:
    """Raise `ConfigError` unless this host would train the same run as the one that has sent the offer."""
    run_id = (read_history(run).run or offer.launch_id) if has_snapshots(run) else offer.launch_id
    expected = {"run ID": offer.launch_id} | offer.fingerprint
    found = {"run ID": run_id} | fingerprint
    compare_fingerprints(["the inviting host", socket.gethostname()], [expected, found])


def train_open(
    workload: Workload,
    run: RunFolder,
    access: InvitedAccess,
    offer: Offer,
    stack: contextlib.ExitStack,
    *,
    owns_folder: bool,
    search_s: float,
    is_joiner: bool = False,
    no_contact_s: float = NO_CONTACT_S,
) -> Verdict:
    """Take part in an open run, and keep answering its other hosts until `stack` closes."""
    if owns_folder:
        replace(HostRecord.read(run), hosts=offer.rules.max_hosts, min_hosts=offer.rules.min_hosts).write(run)
        with run.written():
            workload.save(run)
    announce_folder(run)
    workload.announce_open_run()
    if workload.config.membership.grace_s != MembershipSection().grace_s:
        print_line("Note: An open run uses membership.open_grace_s instead of grace_s, unless hosts share a folder.")
    open_run = OpenRun(
        workload,
        run,
        access,
        workload.describe(offer),
        owns_folder=owns_folder,
        search_s=search_s,
        is_joiner=is_joiner,
        no_contact_s=no_contact_s,
    )
    stack.callback(open_run.close)
    return workload.restore_if_refused(run, open_run.train())
