"""Start a multi-host run, as its first host (`--hosts`) or as a joining one (`join`).

Each host checks its inputs and locks its run folder. Once the `lobby` has admitted it, it continues in `group_start`.

With an invitation, `--hosts N` starts with N hosts and continues with any number, because machines on the internet come
and go. If a run cannot be elastic and loses its hub, its launchers wait for the hub and meet again.
Elastic hosts also meet again if they have no majority and a host returns, or if the run has restarted without them.

An open run has no lobby. Each host checks its inputs here, and then continues in `open_run`.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.network import Address, parse_address
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.compatibility import check_compatibility, continues_in_process
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.core import exitcodes
from trainingkit.core.errors import ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.launch import console
from trainingkit.launch.access import Access, InvitedAccess, first_host, joining_host
from trainingkit.launch.checks import announce_checks, check_host, has_snapshots, report_changes, show_warnings
from trainingkit.launch.continuation import joined_run, joining_folder
from trainingkit.launch.fork_server import preload_workers
from trainingkit.launch.group_start import gather_and_train, join_late, train_with_group
from trainingkit.launch.host_record import OPEN_RUN_HOSTS, HostOptions, HostRecord
from trainingkit.launch.invitations import InviteOptions, saved_path
from trainingkit.launch.layout import check_or_postpone, chosen_settings
from trainingkit.launch.lobby import LobbyClient
from trainingkit.launch.lost_stage import StageWait, check_own_shards, check_worker_count, with_requirements
from trainingkit.launch.offer import (
    Download,
    Offer,
    downloaded_inputs,
    host_fingerprint,
    inputs_to_share,
    local_recipe,
    local_run_folder,
    named_code,
    serve_inputs,
    shared_table,
    summarize_recipe,
)
from trainingkit.launch.open_run import NEWCOMER_S, SEARCH_S, check_open_run, open_offer, train_open, with_majority_rule
from trainingkit.launch.retry import JoinRetry
from trainingkit.launch.supervisor import DISCONNECTED, LOST_STAGE, REJOINING, Conclude, interruptible
from trainingkit.launch.worker_count import with_host_workers
from trainingkit.recovery.branches import read_lineage
from trainingkit.trainer.session.agreement import compare_fingerprints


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
    options, earlier = _with_earlier_invitation(options, run) if resuming else (options, None)
    invite, timeout_s = options.invite, math.inf
    if invite is not None and invite.share_data and recipe.data_section().per_host:
        raise ConfigError(
            "`--share-data` cannot be combined with `data.per_host`, with which each host trains on its own data.",
            field="--share-data",
            next_step="Remove one of them.",
        )
    if is_open := options.is_open:
        if continues_in_process(recipe) and not recipe.data_section().per_host:
            return _host_open_run(recipe, run, options, earlier, conclude, resuming=resuming, changes=changes)
        options = with_majority_rule(options, recipe)
    max_hosts = options.count if options.min_hosts or (invite is not None and continues_in_process(recipe)) else 0
    with StageWait(conclude) as wait:
        while True:
            with first_host(options, earlier=earlier, timeout_s=timeout_s) as access, contextlib.ExitStack() as stack:
                announce_checks()
                may_split = options.count > 1 and not options.min_hosts
                info, is_postponed = check_or_postpone(recipe, run, resuming=resuming, may_split=may_split)
                show_warnings(info)
                offer = Offer(
                    shared_table(recipe), run.root.name, uuid.uuid4().hex, resuming, options.min_hosts, max_hosts
                )
                shared = serve_inputs(recipe, inputs_to_share(recipe, invite), access.lobby.address.host, stack)
                offer = replace(offer, data=shared)
                if resuming and access.invited and recipe.parallel.spreads:
                    offer = with_requirements(offer, run, options.count, is_waiting=wait.is_active)
                    offer = replace(offer, fingerprint=host_fingerprint(recipe, info))
                stack.enter_context(_lock_folder(run, offer, access, is_open=is_open, wait=wait))
                verdict = gather_and_train(recipe, run, access, options.count, offer, info, changes, is_postponed, wait)
                if settings := chosen_settings(recipe, run):
                    recipe, max_hosts = recipe.with_layout(settings), 0
                if verdict.status == LOST_STAGE:
                    recipe = load_run_recipe(run)  # the workers may have chosen the layout
                elif verdict.status != REJOINING:
                    code = _conclude(run, verdict, conclude)
                    if not _awaits_hub(access, verdict, recipe):
                        return code
            if verdict.status == REJOINING and invite and isinstance(access, InvitedAccess) and access.has_relay:
                target = replace(invite, invitation=access.invitation, new=False)  # another host has the lobby or run
                return join_run(target, (), conclude, folder=run.root, allow_code=bool(named_code(offer.recipe)))
            options = replace(options, invite=options.invite and replace(options.invite, early_port=None))
            options, earlier = _with_earlier_invitation(options, run)
            resuming, changes, timeout_s = True, (), recipe.membership.wait_s
    return wait.exit_code


def join_run(
    target: Address | InviteOptions,
    overrides: Sequence[str],
    conclude: Conclude,
    *,
    folder: Path | None,
    allow_code: bool,
    download: Download | None = None,
) -> int:
    """Receive the recipe at an address or with an invitation, train with the other hosts, and return the exit code.

    Args:
        download: Fetches the data that the run shares with invited hosts.
    """
    preload_workers()
    retry, folders = JoinRetry.from_overrides(overrides), {}
    print_line(
        f"If the run does not answer or the network fails, this host retries for {format_seconds(retry.limit_s)}."
    )
    if isinstance(target, InviteOptions):
        repeated = (*(("--folder", str(folder)) if folder else ()), *["--allow-code"] * allow_code)
        target = replace(target, join_options=repeated)
    invite = target if isinstance(target, InviteOptions) else None
    with StageWait(conclude) as wait:
        while True:
            try:
                earlier = _run_to_continue(invite, folder)
                route = replace(invite, needs_hub=False) if invite and earlier else target
                with joining_host(route, timeout_s=retry.remaining_s) as access, contextlib.ExitStack() as stack:
                    if earlier and isinstance(access, InvitedAccess) and not access.finds_run(2 * SEARCH_S):
                        verdict = _continue_alone(earlier, access, overrides, stack, allow_code=allow_code)
                        return _conclude(earlier, verdict, conclude)
                    lobby = stack.enter_context(contextlib.closing(access.connect()))
                    offer = access.with_reachable_data(parse_body(Offer, lobby.receive_offer()))
                    print_line(f"Connected to {lobby.peer}. Looking for the model and the data on this host.")
                    with _reporting_failure(lobby):
                        if offer.run_name not in folders:
                            folders[offer.run_name] = joining_folder(offer, invite, folder).root
                        run = local_run_folder(offer, folders[offer.run_name])
                        check_own_shards(offer, run)
                        fetch = download if access.invited else None
                        recipe = local_recipe(offer, run, overrides, allow_code=allow_code, download=fetch)
                        recipe = with_host_workers(recipe, overrides, keep="workers" in recipe.model_fields_set)
                    verdict = _prepare_and_train(recipe, run, access, lobby, offer, stack, wait)
                    if verdict.status not in (REJOINING, LOST_STAGE):
                        code = _conclude(run, verdict, conclude)
                        if not _awaits_hub(access, verdict, recipe):
                            return code
                retry = JoinRetry(recipe.membership.wait_s)
            except TrainingKitError as error:
                retry.wait_or_raise(error)
    return wait.exit_code


def _host_open_run(
    recipe: Recipe,
    run: RunFolder,
    options: HostOptions,
    earlier: Path | None,
    conclude: Conclude,
    *,
    resuming: bool,
    changes: Sequence[SettingChange],
) -> int:
    """Start or resume an open run, print its invitation, and return the exit code."""
    assert options.invite is not None
    check_compatibility(recipe, world_size=recipe.workers)
    options = replace(options, invite=replace(options.invite, needs_hub=False))
    with first_host(options, earlier=earlier) as access, contextlib.ExitStack() as stack:
        assert isinstance(access, InvitedAccess)
        access.lobby.close()
        announce_checks()
        info = check_host(recipe, run, resuming=resuming)
        show_warnings(info)
        if access.has_relay and not resuming and access.finds_run(0.0):
            raise ConfigError(
                "A run with this invitation is still training on other hosts.",
                next_step="To join it, run `trainingkit join INVITE` here. To start another, stop it first.",
            )
        offer = open_offer(recipe, run, resuming=resuming)
        offer = replace(offer, data=serve_inputs(recipe, inputs_to_share(recipe, options.invite), access.ip, stack))
        owns_folder = stack.enter_context(_lock_folder(run, offer, access))
        report_changes(run, changes, record=owns_folder)
        access.show_invitation(OPEN_RUN_HOSTS)
        search_s = SEARCH_S if earlier else 0.0
        verdict = train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=search_s)
        return _conclude(run, verdict, conclude)


def _run_to_continue(invite: InviteOptions | None, folder: Path | None) -> RunFolder | None:
    """Return the open run that a repeated `join` can continue even if no host answers."""
    run = joined_run(invite.invitation, folder) if invite and invite.invitation and not invite.new else None
    return run if run is not None and run.recipe.is_file() and read_lineage(run) else None


def _continue_alone(
    run: RunFolder, access: InvitedAccess, overrides: Sequence[str], stack: contextlib.ExitStack, *, allow_code: bool
) -> Verdict:
    """Train the open run that this host has joined earlier, with its stored recipe."""
    print_line(printable(f"No other host answers. Continuing the unfinished run {short_path(run.root)} alone."))
    offer = open_offer(load_run_recipe(run), run, resuming=True)
    recipe = local_recipe(offer, run, overrides, allow_code=allow_code)
    recipe = with_host_workers(recipe, overrides, keep="workers" in recipe.model_fields_set)
    announce_checks()
    info = check_host(recipe, run, resuming=True)
    offer = replace(offer, data=serve_inputs(recipe, downloaded_inputs(recipe), access.ip, stack))
    owns_folder = stack.enter_context(_lock_folder(run, offer, access))
    with interruptible(run, "join again"):
        return train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=0.0)


def _with_earlier_invitation(options: HostOptions, run: RunFolder) -> tuple[HostOptions, Path | None]:
    """Return the options of a resumed run, and the file of its invitation if this host still has it.

    A hub keeps its addresses unless another port is given, so that the other hosts find it again.
    """
    invite, record, saved = options.invite, HostRecord.read(run), saved_path(run.root.resolve())
    if invite is None or not record.invited or not os.access(saved, os.R_OK):
        return options, None
    if not record.listen or (invite.invitation is not None and invite.invitation.is_relay):
        return options, saved
    listen = parse_address(record.listen, field="--listen", listening=True)
    if invite.listen is not None and invite.listen.port not in (0, listen.port):
        return options, saved
    listen = listen._replace(host=invite.listen.host) if invite.listen else listen
    public = invite.public or (parse_address(record.public, field="--public") if record.public else None)
    return replace(options, invite=replace(invite, listen=listen, public=public)), saved


def _prepare_and_train(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    lobby: LobbyClient,
    offer: Offer,
    stack: contextlib.ExitStack,
    wait: StageWait,
) -> Verdict:
    """Check and load the inputs of a joining host, and train. The run folder stays locked until `stack` closes."""
    print_line(printable(f"Recipe from {lobby.peer}, with this host's paths:\n{summarize_recipe(recipe, run)}"))
    if not access.invited:
        print_line(
            "Warning: This run has no --invite. Anyone who can reach its port can join, and nothing is encrypted."
        )
        if offer.seen_as not in ("", lobby.local_ip):
            print_line(
                f"Warning: This host is behind NAT: its connections arrive from {printable(offer.seen_as)}. It is "
                "admitted only if the other hosts can connect to it. Otherwise resume the run with --invite."
            )
    with _reporting_failure(lobby):
        check_worker_count(offer, recipe)
        announce_checks()
        may_split = not (offer.min_hosts or offer.members)
        info, is_postponed = check_or_postpone(recipe, run, resuming=offer.resuming, may_split=may_split)
        if offer.is_open:
            check_open_run(recipe, run, offer, info)
        elif offer.fingerprint:
            compare_fingerprints([lobby.peer, "the joining host"], [offer.fingerprint, host_fingerprint(recipe, info)])
        owns_folder = stack.enter_context(_lock_folder(run, offer, access, wait=wait))
    show_warnings(info)
    if access.invited and offer.data and offer.max_hosts:  # the sharing host may leave
        inputs = downloaded_inputs(recipe)
        if inputs.keys() >= set(offer.data.keys):
            offer = replace(offer, data=serve_inputs(recipe, inputs, lobby.local_ip, stack))
    if offer.is_open and isinstance(access, InvitedAccess):
        search_s = SEARCH_S if has_snapshots(run) else NEWCOMER_S
        with interruptible(run, "join again"):
            return train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=search_s)
    if offer.members:
        with interruptible(run, "join again"):
            return join_late(access, lobby.local_ip, recipe, run, offer, owns_folder=owns_folder)
    group = lobby.wait_for_start()
    with interruptible(run, "join again"):
        return train_with_group(
            recipe, run, access, group, offer, info, wait, owns_folder=owns_folder, is_postponed=is_postponed
        )


@contextlib.contextmanager
def _reporting_failure(lobby: LobbyClient) -> Iterator[None]:
    try:
        yield
    except TrainingKitError as error:
        lobby.report_failure(error.problem)
        raise


def _conclude(run: RunFolder, verdict: Verdict, conclude: Conclude) -> int:
    """Report the end of a launch. The invitation of a finished run is deleted, so that it is never used again."""
    if verdict.exit_code == exitcodes.DONE:
        _forget_invitation(run)
    with interruptible(run):
        return conclude(run, verdict)


def _forget_invitation(run: RunFolder) -> None:
    with contextlib.suppress(OSError):
        saved_path(run.root.resolve()).unlink()


def _awaits_hub(access: Access, verdict: Verdict, recipe: Recipe) -> bool:
    """Return whether the launch ended only because the hub was lost, and if so, print what happens next."""
    if verdict.status != DISCONNECTED or not access.has_lost_hub():
        return False
    how = "`trainingkit relay` is started again" if access.has_relay else "the inviting host resumes it with --invite"
    print_line(
        f"The run continues by itself if {how} within {format_seconds(recipe.membership.wait_s)}. "
        "To continue it from this host's newest snapshot instead, press Ctrl-C and use the command above."
    )
    return True


@contextlib.contextmanager
def _lock_folder(
    run: RunFolder, offer: Offer, access: Access, *, is_open: bool = False, wait: StageWait | None = None
) -> Iterator[bool]:
    """Lock the run folder. Yield False if another host of this launch has locked it first, on a shared disk."""
    is_new, launch_id = not run.root.exists(), offer.launch_id
    run.create()
    with contextlib.ExitStack() as stack:
        owns_folder = False
        wait_s = 0.0 if HostRecord.read(run).launch_id == launch_id and not offer.is_open else RELEASE_WAIT_S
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
            record = access.remember(HostRecord.read(run), saved_path(run.root.resolve()))
            record = replace(record, is_open=is_open or offer.is_open)
            replace(record, launch_id=launch_id, run_name=offer.run_name, machine=socket.gethostname()).write(run)
        console.record(run, owns_folder=owns_folder)
        try:
            yield owns_folder
        except TrainingKitError:
            if is_new and owns_folder and not run.recipe.exists():
                run.remove_unused()
                _forget_invitation(run)
            raise
