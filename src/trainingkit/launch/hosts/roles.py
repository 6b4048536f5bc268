"""Start a multi-host run, as its first host (`--hosts`) or as a joining one (`join`).

Every host runs the loop of `run_host`: meet the others, train a `Workload`, and meet again if that can help.

Each host checks its inputs and locks its run folder. Once the `lobby` has admitted it, it continues in `group_start`.

Hosts that cannot continue without a lost one wait for it (`lost_host`), and meet again.
Elastic hosts also meet again if they have no majority and a host returns, or if the run has restarted without them.

An open run waits in no lobby. Its first host closes the lobby, and a joiner's `LobbyClient` fetches the offer from
`open_peers.Peers`. Each host checks its inputs here, and then continues in `open_run`.
"""

from __future__ import annotations

import abc
import contextlib
import math
import os
import shlex
import socket
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.network import Address
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.chosen_layout import chosen_settings, with_chosen_layout
from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import KitConfig, Recipe, load_run_recipe
from trainingkit.core import exitcodes, outcome
from trainingkit.core.errors import ClusterError, ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.output_paths import check_new_run_folder
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.data.read_files import recording_reads
from trainingkit.launch import console
from trainingkit.launch.checks import announce_checks, has_snapshots, report_changes, show_warnings
from trainingkit.launch.hosts.access import Access, InvitedAccess, first_host, introduce_host, joining_host
from trainingkit.launch.hosts.continuation import joined_run, joining_folder
from trainingkit.launch.hosts.group_start import gather_and_train, join_late, train_with_group
from trainingkit.launch.hosts.host_record import (
    GPU_VARIABLES,
    HostOptions,
    HostPart,
    HostRecord,
    ScriptRecord,
)
from trainingkit.launch.hosts.invitations import InviteOptions, explain_private, saved_path
from trainingkit.launch.hosts.kernels import compiling_ahead
from trainingkit.launch.hosts.last_lines import read_tail
from trainingkit.launch.hosts.layout import check_or_postpone
from trainingkit.launch.hosts.leaving import describe_requester
from trainingkit.launch.hosts.leftovers import Leftovers
from trainingkit.launch.hosts.lobby import LobbyClient, LobbyClosed
from trainingkit.launch.hosts.lost_host import HostWait, check_own_shards, check_worker_count, with_requirements
from trainingkit.launch.hosts.offer import (
    Offer,
    downloaded_inputs,
    host_fingerprint,
    inputs_to_share,
    local_recipe,
    local_run_folder,
    name_recipe,
    named_code,
    serve_inputs,
    shared_table,
    summarize_recipe,
)
from trainingkit.launch.hosts.open_run import SEARCH_S, check_open_run, open_offer, train_open
from trainingkit.launch.hosts.own_relay import join_through_own_relay
from trainingkit.launch.hosts.received_paths import input_digests
from trainingkit.launch.hosts.reconnect import with_earlier_invitation
from trainingkit.launch.hosts.retry import NO_CONTACT_S, Countdown, JoinRetry, is_network_failure
from trainingkit.launch.hosts.rules import RunRules, resolve_rules
from trainingkit.launch.phases.tokenizer import pack_tokenizer
from trainingkit.launch.sharing.shared_data import Download
from trainingkit.launch.workers.ending import REJOINING, WAITING
from trainingkit.launch.workers.fork_server import preload_workers
from trainingkit.launch.workers.supervisor import Conclude, interruptible
from trainingkit.launch.workers.worker_count import with_host_workers
from trainingkit.launch.workload import RecipeWorkload, Workload
from trainingkit.recovery.branches import read_lineage
from trainingkit.sync.codec_setting import AUTO_CODEC, parse_setting
from trainingkit.trainer.memory.sample_length import with_fitting_length
from trainingkit.trainer.session.agreement import compare_fingerprints
from trainingkit.trainer.setup.open_data import open_data_once

ANSWER_WAIT_S = 20.0
"""How long the `resume` of a joined host looks for the others, which may be resuming at the same time."""


class Meeting(NamedTuple):
    """The result of one iteration of `run_host`, in which a host connects to the others and trains.

    `is_reported` says that the verdict has been printed already.
    """

    run: RunFolder
    access: Access
    config: KitConfig
    verdict: Verdict
    is_reported: bool = False


@dataclass(frozen=True)
class JoinRequest:
    """The options of `join`.

    Args:
        download: Fetches the data that the run shares with invited hosts.
        leftovers: Records what this command writes.
        needs_others: Whether to fail if no host answers, instead of continuing an unfinished run alone.
    """

    overrides: Sequence[str]
    folder: Path | None
    allow_code: bool
    download: Download | None = None
    leftovers: Leftovers | None = None
    needs_others: bool = False


class ScriptSupport(Protocol):
    """What a joining host needs of `integrations.scripts` if the run trains a script instead of a recipe."""

    def receive(self, offer: Offer, run: RunFolder) -> Workload:
        """Put the script of an open run into the run folder, and return it."""
        ...

    def restore(self, run: RunFolder, record: ScriptRecord) -> Workload:
        """Return the script that an earlier command has received."""
        ...

    def join_job(self, table: Any, access: Access, lobby: LobbyClient, choose_folder: Callable[[], Path]) -> Meeting:
        """Take part in one start of a job of `launch`. `table` is the offer as it was received."""
        ...


class HostRole(abc.ABC):
    """A host's role, which determines how it connects to the others."""

    @abc.abstractmethod
    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        """Connect, check the inputs and train. The connections and the folder's lock last until `stack` closes."""

    def prepare_return(self, meeting: Meeting) -> HostRole:
        """Return the role in which this host reconnects."""
        return self

    def explain_failure(self, meeting: Meeting) -> None:  # noqa: B027
        """Tell the first host why this one has failed, if it has."""

    def wait_or_raise(self, error: TrainingKitError) -> None:
        """Wait until another attempt is due, or raise the error if none can help."""
        raise error

    def compiling_kernels(self) -> contextlib.AbstractContextManager[None]:
        """Return the context that compiles the codecs. A joining host does not know them yet, and expects "auto"."""
        return compiling_ahead(parse_setting(AUTO_CODEC))


class RetryingHost(HostRole):
    """A joining host, which retries after network failures."""

    def __init__(self, retry: JoinRetry) -> None:
        self._retry = retry

    def prepare_return(self, meeting: Meeting) -> HostRole:
        """Start the retries afresh."""
        self._retry = JoinRetry(meeting.config.membership.wait_s)
        return self

    def explain_failure(self, meeting: Meeting) -> None:
        """Send the first host the last lines of a failed run. A job of `launch` has sent them with its reports."""
        verdict = meeting.verdict
        if verdict.status == "failed" and not meeting.is_reported and isinstance(meeting.access, InvitedAccess):
            meeting.access.report_failure(read_tail(meeting.run.output) + verdict.message)

    def wait_or_raise(self, error: TrainingKitError) -> None:
        """Wait after a network failure, and raise any other error."""
        self._retry.wait_or_raise(error)


def run_host(host: HostRole, conclude: Conclude) -> int:
    """Take part in a run until it is over for this host, and return the exit code."""
    with host.compiling_kernels(), HostWait(conclude) as wait:
        while True:
            try:
                with contextlib.ExitStack() as stack:
                    meeting = host.meet_and_train(stack, wait)
                    if meeting.verdict.status not in (REJOINING, WAITING):
                        host.explain_failure(meeting)
                        return _conclude_meeting(meeting, conclude)  # `stack` still holds the folder's lock.
                host = host.prepare_return(meeting)
            except TrainingKitError as error:
                host.wait_or_raise(error)
    return wait.exit_code  # `HostWait` has suppressed the error that ended its wait, and has concluded the run.


def coordinate_run(
    recipe: Recipe,
    run: RunFolder,
    options: HostOptions,
    conclude: Conclude,
    *,
    resuming: bool,
    changes: Sequence[SettingChange],
) -> int:
    """Wait for the other hosts, train with them, and return the exit code.

    Args:
        changes: The settings that this resume changes.
    """
    invite = options.invite
    if invite is not None and invite.share_data and recipe.data_section().per_host:
        raise ConfigError(
            "`--share-data` cannot be combined with `data.per_host`, with which each host trains on its own data.",
            field="--share-data",
            next_step="Remove one of them.",
        )
    rules = resolve_rules(options, recipe)
    if rules.is_open:
        check_compatibility(recipe, world_size=recipe.workers)
        workload = RecipeWorkload(recipe, chooses_length=True)
        return run_host(OpenHost(workload, run, options, resuming, changes), conclude)
    return run_host(_FirstHost(recipe, run, options, rules, resuming, changes), conclude)


def join_run(target: Address | InviteOptions, request: JoinRequest, scripts: ScriptSupport, conclude: Conclude) -> int:
    """Receive the run at an address or with an invitation, train with the other hosts, and return the exit code."""
    preload_workers()

    def join(route: Address | InviteOptions) -> int:
        return run_host(_JoiningHost(route, request, scripts), conclude)

    if isinstance(target, InviteOptions) and target.invitation is None:
        return join_through_own_relay(target, join)
    return join(target)


@dataclass
class _FirstHost(HostRole):
    """Waits in a lobby for the other hosts."""

    recipe: Recipe
    run: RunFolder
    options: HostOptions
    rules: RunRules
    resuming: bool
    changes: Sequence[SettingChange]
    timeout_s: float = math.inf

    def compiling_kernels(self) -> contextlib.AbstractContextManager[None]:
        return _compiling_for(self.recipe)

    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        recipe = self.recipe
        run = self.run
        rules = self.rules
        resuming = self.resuming
        options, earlier = with_earlier_invitation(self.options, run, resuming=resuming)
        access = stack.enter_context(first_host(options, earlier=earlier, timeout_s=self.timeout_s))
        announce_checks()
        may_split = not rules.is_range
        with recording_reads() as read_files, open_data_once():
            if not has_snapshots(run):
                recipe = with_fitting_length(recipe, hosts=max(2, rules.max_hosts))
            recipe, info, is_postponed = check_or_postpone(recipe, run, resuming=resuming, may_split=may_split)
        self.recipe = recipe
        show_warnings(info)
        offer = Offer(shared_table(recipe), run.root.name, uuid.uuid4().hex, resuming, rules)
        shared = serve_inputs(inputs_to_share(recipe, options.invite), access.lobby.address.host, stack, read_files)
        offer = replace(offer, data=shared, tokenizer=pack_tokenizer(recipe))
        if access.invited:
            offer = replace(offer, digests=input_digests(offer.recipe))
        if resuming and access.invited and recipe.parallel.spreads:
            offer = with_requirements(offer, run, rules.max_hosts, is_waiting=wait.is_active)
            offer = replace(offer, fingerprint=host_fingerprint(recipe, info))
        stack.enter_context(_lock_folder(run, offer, access, "first", is_open=options.is_open, wait=wait))
        verdict = gather_and_train(recipe, run, access, offer, info, self.changes, is_postponed, wait)
        return Meeting(run, access, recipe, verdict)

    def prepare_return(self, meeting: Meeting) -> HostRole:
        invite = self.options.invite
        access = meeting.access
        status = meeting.verdict.status
        if status == REJOINING and invite and isinstance(access, InvitedAccess) and access.has_relay:
            target = replace(invite, invitation=access.invitation, new=False)  # another host has the lobby or run
            request = JoinRequest((), self.run.root, allow_code=bool(named_code(shared_table(self.recipe))))
            return _JoiningHost(target, request, scripts=None)
        self.recipe = with_chosen_layout(self.recipe, self.run)
        if settings := chosen_settings(self.recipe, self.run):
            self.recipe = self.recipe.with_layout(settings)
        if status == WAITING:
            self.recipe = load_run_recipe(self.run)  # the workers may have chosen the layout
        options = replace(self.options, invite=invite and replace(invite, early_port=None))
        return replace(self, options=options, resuming=True, changes=(), timeout_s=self.recipe.membership.wait_s)


@dataclass
class OpenHost(HostRole):
    """Starts or resumes an open run."""

    workload: Workload
    run: RunFolder
    options: HostOptions
    resuming: bool
    changes: Sequence[SettingChange] = ()

    def compiling_kernels(self) -> contextlib.AbstractContextManager[None]:
        """Compile the codecs while this host trains alone."""
        return _compiling_for(self.workload.config)

    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        """Print the invitation, and train at once."""
        workload = self.workload
        run = self.run
        resuming = self.resuming
        options, earlier = with_earlier_invitation(self.options, run, resuming=resuming)
        assert options.invite is not None
        options = replace(options, invite=replace(options.invite, needs_hub=False))
        access = stack.enter_context(first_host(options, workload.command, workload.join_arguments, earlier=earlier))
        assert isinstance(access, InvitedAccess)
        access.lobby.close()
        fingerprint = workload.check(run, resuming=resuming)
        if access.has_relay and not resuming and access.finds_run(0.0):
            raise ConfigError(
                "A run with this invitation is still training on other hosts.",
                next_step="To join it, run `trainingkit join INVITE` here. To start another, stop it first.",
            )
        shared = workload.serve(options.invite, access.ip, stack)
        offer = replace(open_offer(run, resuming=resuming), fingerprint=fingerprint, data=shared)
        owns_folder = stack.enter_context(_lock_folder(run, offer, access, "first"))
        report_changes(run, self.changes, record=owns_folder)
        access.show_invitation(offer.rules.max_hosts)
        search_s = SEARCH_S if earlier else 0.0
        verdict = train_open(workload, run, access, offer, stack, owns_folder=owns_folder, search_s=search_s)
        return Meeting(run, access, workload.config, verdict)


class _JoiningHost(RetryingHost):
    """Receives the workload from another host. `scripts` is None if this host returns to the run of its own recipe."""

    def __init__(self, target: Address | InviteOptions, request: JoinRequest, scripts: ScriptSupport | None) -> None:
        if isinstance(target, InviteOptions):
            consent = ("--allow-code",) if request.allow_code else ()
            target = replace(target, join_folder=request.folder, join_options=(*consent, *target.join_options))
        self._target = target
        self._request = request
        self._scripts = scripts
        self._invite = target if isinstance(target, InviteOptions) else None
        self._folders: dict[str, Path] = {}
        super().__init__(JoinRetry.from_overrides(request.overrides))
        limit = format_seconds(self._retry.limit_s)
        print_detail(f"Once it has connected, this host retries for {limit} if the network fails.")
        self._has_connected = bool(self._invite and self._invite.own_relay)

    def meet_and_train(self, stack: contextlib.ExitStack, wait: HostWait) -> Meeting:
        """Fetch the offer, and join what it describes: a job of `launch`, an open run, or a run with `--hosts`."""
        earlier = _run_to_continue(self._invite, self._request.folder)
        route = replace(self._invite, needs_hub=False) if self._invite and earlier else self._target
        no_contact_s = self._retry.no_contact_s
        is_first_contact = not (earlier or self._has_connected)
        if isinstance(route, InviteOptions) and route.invitation and is_first_contact:
            route = replace(route, on_wait=Countdown(no_contact_s, explain_private(route.invitation)).tick)
        access = stack.enter_context(joining_host(route, timeout_s=self._retry.remaining_s))
        self._has_connected = True
        search_s = ANSWER_WAIT_S if self._request.needs_others else 2 * SEARCH_S
        if earlier and isinstance(access, InvitedAccess) and not access.finds_run(search_s):
            if self._request.needs_others:
                raise _nobody_answers_error(earlier)
            print_line(
                printable(f"No other host answers. Continuing the unfinished run {short_path(earlier.root)} alone.")
            )
            self._track(earlier)
            return join_open_run(self._stored_workload(earlier), earlier, access, None, stack, wait)
        if isinstance(access, InvitedAccess) and not earlier:  # This runs before the tunnel closes for a retry.
            stack.push(lambda _, error, __: access.raise_if_run_has_ended() if is_network_failure(error) else None)
        lobby = self._connect(access, can_continue_alone=earlier is not None, is_first_contact=is_first_contact)
        stack.enter_context(contextlib.closing(lobby))
        table = lobby.receive_offer()
        offer = access.with_reachable_data(parse_body(Offer, table))
        print_detail(f"Connected to {lobby.peer}.")
        introduce_host(lobby, offer)
        if offer.script is not None and not offer.rules.is_open:
            return self._require_scripts().join_job(table, access, lobby, lambda: self._choose_job_folder(offer))
        with reporting_failure(lobby):
            if offer.run_name not in self._folders:
                self._folders[offer.run_name] = joining_folder(offer, self._invite, self._request.folder).root
            run = local_run_folder(offer, self._folders[offer.run_name])
            self._track(run)
            if offer.script is not None and isinstance(access, InvitedAccess):
                script = self._require_scripts().receive(offer, run)
                return join_open_run(script, run, access, offer, stack, wait, no_contact_s)
            print_detail("Looking for the model and the data on this host.")
            check_own_shards(offer, run)
            recipe = self._local_recipe(offer, run)
        summary = f"Recipe from {lobby.peer}, with this host's paths:\n{summarize_recipe(recipe, run)}"
        print_detail(printable(summary), brief=printable(name_recipe(recipe, lobby.host_name)))
        if offer.rules.is_open and isinstance(access, InvitedAccess):
            return join_open_run(RecipeWorkload(recipe), run, access, offer, stack, wait, no_contact_s)
        return Meeting(run, access, recipe, _prepare_and_train(recipe, run, access, lobby, offer, stack, wait))

    def _track(self, run: RunFolder) -> None:
        check_new_run_folder(run, field="--folder")
        if self._request.leftovers is not None:
            self._request.leftovers.begin(run)

    def _connect(self, access: Access, *, can_continue_alone: bool, is_first_contact: bool) -> LobbyClient:
        """Connect to a host that accepts joins. A relay outlasts its run, so do not wait there alone for long."""
        if not (isinstance(access, InvitedAccess) and access.has_relay):
            return access.connect()
        countdown = Countdown(self._retry.no_contact_s)
        has_folder = self._request.folder is not None and self._request.folder.exists()

        def check_for_hosts() -> None:
            if access.reachable_hosts():
                countdown.restart()
            elif can_continue_alone:  # The next attempt continues from this host's run folder.
                raise LobbyClosed("The other hosts have left the run.", next_step="Join again.")
            elif is_first_contact and not has_folder:
                countdown.tick()

        return access.connect(on_wait=check_for_hosts)

    def _require_scripts(self) -> ScriptSupport:
        if self._scripts is None:
            raise ConfigError("Another run is training with this invitation.", next_step="Stop it first.")
        return self._scripts

    def _choose_job_folder(self, offer: Offer) -> Path:
        folder = self._request.folder or joining_folder(offer, self._invite, None).root
        self._track(RunFolder(folder))
        return folder

    def _local_recipe(self, offer: Offer, run: RunFolder, *, is_own: bool = False) -> Recipe:
        request = self._request
        # In a trusted network, the hosts are the user's own.
        is_trusted = is_own or self._invite is None
        download = request.download if self._invite else None
        recipe = local_recipe(
            offer, run, request.overrides, allow_code=request.allow_code, is_trusted=is_trusted, download=download
        )
        return with_host_workers(recipe, request.overrides, keep="workers" in recipe.model_fields_set)

    def _stored_workload(self, run: RunFolder) -> Workload:
        record = ScriptRecord.read(run)
        if record is None:
            offer = replace(open_offer(run, resuming=True), recipe=shared_table(load_run_recipe(run)))
            return RecipeWorkload(self._local_recipe(offer, run, is_own=True))
        return self._require_scripts().restore(run, record)


def join_open_run(
    workload: Workload,
    run: RunFolder,
    access: InvitedAccess,
    offer: Offer | None,
    stack: contextlib.ExitStack,
    wait: HostWait,
    no_contact_s: float = NO_CONTACT_S,
) -> Meeting:
    """Train the open run that another host offers, or without an offer, the one that this host has joined earlier."""
    fingerprint = workload.check(run, resuming=True)
    if offer is None:
        search_s = 0.0  # The caller has already searched, and no host has answered.
        is_sharing = True
        offer = replace(open_offer(run, resuming=True), fingerprint=fingerprint)
    else:
        search_s = SEARCH_S
        is_sharing = offer.data is not None
    check_open_run(run, offer, fingerprint)
    wait.end()  # A lost hub may have resumed its run as an open one.
    owns_folder = stack.enter_context(_lock_folder(run, offer, access, "joined", wait=wait))
    if is_sharing:
        shared = workload.serve(None, access.ip, stack)  # the sharing host may leave
        offered_keys = offer.data.keys if offer.data else ()
        if shared and set(shared.keys) >= set(offered_keys):
            offer = replace(offer, data=shared)
    with interruptible(run, "join again"):
        verdict = train_open(
            workload,
            run,
            access,
            offer,
            stack,
            owns_folder=owns_folder,
            search_s=search_s,
            is_joiner=True,
            no_contact_s=no_contact_s,
        )
    return Meeting(run, access, workload.config, verdict)


def _nobody_answers_error(run: RunFolder) -> ClusterError:
    return ClusterError(
        f"No other host has answered within {format_seconds(ANSWER_WAIT_S)}, so this machine does not train. "
        "The run may have stopped or finished.",
        next_step="Repeat the command once its owner has resumed it. To continue on this machine alone: "
        f"trainingkit resume {shlex.quote(short_path(run.root))} --alone",
    )


def _compiling_for(config: KitConfig) -> contextlib.AbstractContextManager[None]:
    return compiling_ahead(config.sync.setting, on_cpu=config.run.device == "cpu")


def _run_to_continue(invite: InviteOptions | None, folder: Path | None) -> RunFolder | None:
    """Return the open run that a repeated `join` can continue even if no host answers."""
    if not (invite and invite.invitation) or invite.new:
        return None
    run = joined_run(invite.invitation, folder)
    if run is None:
        return None
    has_workload = run.recipe.is_file() or run.script.is_file()
    return run if has_workload and read_lineage(run) else None


def _prepare_and_train(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    lobby: LobbyClient,
    offer: Offer,
    stack: contextlib.ExitStack,
    wait: HostWait,
) -> Verdict:
    """Check and load the inputs of a joining host, and train. The run folder stays locked until `stack` closes."""
    if not access.invited:
        print_line(
            "Warning: This run has no invitation. Anyone who can reach its port can join, and nothing is encrypted."
        )
        if offer.seen_as not in ("", lobby.local_ip):
            print_line(
                f"Warning: This host is behind NAT: its connections arrive from {printable(offer.seen_as)}. It is "
                "admitted only if the other hosts can connect to it. Otherwise resume the run with an invitation."
            )
    with reporting_failure(lobby):
        check_worker_count(offer, recipe)
        announce_checks()
        may_split = not (offer.rules.is_range or offer.is_training)
        recipe, info, is_postponed = check_or_postpone(recipe, run, resuming=offer.resuming, may_split=may_split)
        if offer.fingerprint:
            compare_fingerprints([lobby.peer, "the joining host"], [offer.fingerprint, host_fingerprint(recipe, info)])
        owns_folder = stack.enter_context(_lock_folder(run, offer, access, "joined", wait=wait))
    show_warnings(info)
    if access.invited and offer.data and offer.rules.hosts_may_leave:  # the sharing host may leave
        inputs = downloaded_inputs(recipe)
        if inputs.keys() >= set(offer.data.keys):
            offer = replace(offer, data=serve_inputs(inputs, lobby.local_ip, stack))
    if offer.is_training:
        with interruptible(run, "join again"):
            return join_late(access, lobby.local_ip, recipe, run, offer, wait, owns_folder=owns_folder)
    group = lobby.wait_for_start()
    with interruptible(run, "join again"):
        return train_with_group(
            recipe, run, access, group, offer, info, wait, owns_folder=owns_folder, is_postponed=is_postponed
        )


@contextlib.contextmanager
def reporting_failure(lobby: LobbyClient) -> Iterator[None]:
    """Tell the host at the other end of `lobby` about an error that keeps this one from joining."""
    try:
        yield
    except TrainingKitError as error:
        lobby.report_failure(error.problem)
        raise


def _conclude_meeting(meeting: Meeting, conclude: Conclude) -> int:
    """Report the end of a launch. The invitation of a finished run is deleted, so that it is never used again."""
    run = meeting.run
    verdict = meeting.verdict
    if meeting.is_reported:
        return verdict.exit_code
    if verdict.exit_code == exitcodes.DONE:
        _forget_invitation(run)
    elif verdict.status == "preempted" and (requester := outcome.stop_requester(run)):
        verdict = replace(verdict, message=f"{verdict.message} {describe_requester(requester)}")
    with interruptible(run):
        return conclude(run, verdict)


def _forget_invitation(run: RunFolder) -> None:
    with contextlib.suppress(OSError):
        saved_path(run.root.resolve()).unlink()


@contextlib.contextmanager
def _lock_folder(
    run: RunFolder,
    offer: Offer,
    access: Access,
    part: HostPart,
    *,
    is_open: bool = False,
    wait: HostWait | None = None,
) -> Iterator[bool]:
    """Lock the run folder. Yield False if another host of this launch has locked it first, on a shared disk."""
    is_new = not run.root.exists()
    launch_id = offer.launch_id
    run.create()
    with contextlib.ExitStack() as stack:
        owns_folder = False
        wait_s = 0.0 if HostRecord.read(run).launch_id == launch_id and not offer.rules.is_open else RELEASE_WAIT_S
        if wait is not None:
            wait.release_folder()
        try:
            stack.enter_context(run.locked(wait_s=wait_s, shared=True))
            owns_folder = True
            if wait is not None:
                stack.callback(wait.hold_folder)
        except RunFolderError:
            if HostRecord.read(run).launch_id != launch_id:
                raise
            stack.enter_context(run.locked(joins=True))
        if owns_folder:
            earlier = HostRecord.read(run)
            if earlier.part == "first" or earlier.origin:  # The machine that has started a run may join it later.
                part = "first"
            record = access.remember(earlier, saved_path(run.root.resolve()))
            can_continue = offer.is_training  # For any other run, `train_with_group` decides.
            record = replace(record, part=part, needs_all_hosts=record.needs_all_hosts and not can_continue)
            record = replace(record, is_open=is_open or offer.rules.is_open)
            if part == "joined":
                chosen = {name: os.environ[name] for name in GPU_VARIABLES if name in os.environ}
                record = replace(record, gpu_variables=chosen)
            replace(record, launch_id=launch_id, run_name=offer.run_name, machine=socket.gethostname()).write(run)
        console.record(run, owns_folder=owns_folder)
        try:
            yield owns_folder
        except TrainingKitError:
            if is_new and owns_folder and not run.recipe.exists():
                run.remove_unused()
                _forget_invitation(run)
            raise
