"""Start a multi-host run, as its first host (`--hosts`) or as a joining one (`join`).

Once the `lobby` has admitted them, the launchers check that they have the same run and can reach each other, and order
themselves. Each of them then hands over to its `Supervisor`.

With an invitation, `--hosts N` starts with N hosts and continues with any number, because machines on the internet come
and go. If a run cannot be elastic and loses its hub, its launchers wait for the hub and meet again.
Elastic hosts also meet again if they have no majority and a host returns, or if the run has restarted without them.

An open run has no lobby. Each host checks its inputs here, and then continues in `open_run`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import socket
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.network import Address, parse_address
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.compatibility import check_compatibility, continues_in_process, features_of
from trainingkit.config.local_settings import flatten
from trainingkit.config.recipe import Recipe, load_run_recipe, save_recipe
from trainingkit.config.rules import HOST_RANGE_RESTARTS, Feature, notice
from trainingkit.config.sections import MembershipSection
from trainingkit.core import exitcodes
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_plural, format_seconds
from trainingkit.launch import console
from trainingkit.launch.access import Access, AlreadyTraining, InvitedAccess, first_host, joining_host
from trainingkit.launch.checks import (
    announce_checks,
    announce_folder,
    check_host,
    has_snapshots,
    report_changes,
    show_warnings,
)
from trainingkit.launch.continuation import joined_run, joining_folder
from trainingkit.launch.fork_server import preload_workers
from trainingkit.launch.host_group import HostGroup, require_reachable
from trainingkit.launch.host_record import OPEN_RUN_HOSTS, HostOptions, HostRecord
from trainingkit.launch.invitations import InviteOptions, saved_path
from trainingkit.launch.layout import agree_layout, check_or_postpone, chosen_settings
from trainingkit.launch.lobby import LobbyClient
from trainingkit.launch.lost_stage import StageWait, check_own_shards, check_worker_count, with_requirements
from trainingkit.launch.offer import Download, Offer, local_recipe, local_run_folder, named_code, shared_table
from trainingkit.launch.open_run import NEWCOMER_S, SEARCH_S, OpenRun
from trainingkit.launch.retry import JoinRetry
from trainingkit.launch.shared_data import DataServer, SharedData, data_inputs, is_downloaded, model_inputs
from trainingkit.launch.supervisor import DISCONNECTED, LOST_STAGE, REJOINING, Conclude, Supervisor, interruptible
from trainingkit.launch.worker_count import with_host_workers
from trainingkit.recovery.branches import read_lineage
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.trainer.session.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint


@dataclass(frozen=True)
class _HostInfo:
    """The information that a host sends to the other hosts before workers are first launched."""

    workers: int
    restarts: int
    position: int | None
    run_id: str
    changes: list[SettingChange]
    fingerprint: dict[str, Any]
    is_postponed: bool = False
    has_snapshots: bool = False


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
        options = _with_majority_rule(options, recipe)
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
                shared = _serve_inputs(recipe, _inputs_to_share(recipe, invite), access.lobby.address.host, stack)
                offer = replace(offer, data=shared)
                if resuming and access.invited and recipe.parallel.spreads:
                    offer = with_requirements(offer, run, options.count, is_waiting=wait.is_active)
                    offer = replace(offer, fingerprint=_fingerprint(recipe, info))
                stack.enter_context(_lock_folder(run, offer, access, is_open=is_open, wait=wait))
                verdict = _gather_and_train(
                    recipe, run, access, options.count, offer, info, changes, is_postponed, wait
                )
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


def rank_order(previous: Sequence[int | None]) -> list[int]:
    """Order the hosts so that each keeps its previous position. New hosts fill the gaps in order of arrival.

    >>> rank_order([1, 0]), rank_order([1, None]), rank_order([None, None]), rank_order([2, 0])
    ([1, 0], [1, 0], [0, 1], [1, 0])
    """
    returning = {position: previous.index(position) for position in range(len(previous)) if position in previous}
    others = (host for host in range(len(previous)) if host not in returning.values())
    return [returning[position] if position in returning else next(others) for position in range(len(previous))]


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
        offer = _open_offer(recipe, run, resuming=resuming)
        offer = replace(offer, data=_serve_inputs(recipe, _inputs_to_share(recipe, options.invite), access.ip, stack))
        owns_folder = stack.enter_context(_lock_folder(run, offer, access))
        report_changes(run, changes, record=owns_folder)
        access.show_invitation(OPEN_RUN_HOSTS)
        search_s = SEARCH_S if earlier else 0.0
        verdict = _train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=search_s)
        return _conclude(run, verdict, conclude)


def _with_majority_rule(options: HostOptions, recipe: Recipe) -> HostOptions:
    """Return the `--hosts` that replaces an open run whose hosts cannot train apart, and say so."""
    if continues_in_process(recipe):
        print_line(
            "Note: With data.per_host, hosts must not train apart, so the majority rule applies: only a majority that "
            "reaches the inviting host or the relay continues."
        )
        return replace(options, count=OPEN_RUN_HOSTS, min_hosts=1)
    parallel = recipe.parallel
    count = max(2, math.ceil(parallel.shard * parallel.tensor * parallel.pipeline / recipe.workers))
    cause = "model parallelism" if recipe.membership.on_failure == "continue" else "membership.on_failure = 'restart'"
    print_line(
        f"Note: With {cause}, hosts can neither join later nor train apart. This run waits for {count} hosts, and "
        f"follows the rules of --hosts {count}. For another number, pass --hosts N."
    )
    return replace(options, count=count)


def _open_offer(recipe: Recipe, run: RunFolder, *, resuming: bool) -> Offer:
    """Describe the open run in this folder. It keeps its ID and its name, by which the other hosts recognize it."""
    record = HostRecord.read(run) if resuming else HostRecord()
    stored_id = read_history(run).run if has_snapshots(run) else ""
    run_id = stored_id or (record.launch_id if record.is_open else uuid.uuid4().hex)
    return Offer(shared_table(recipe), record.run_name or run.root.name, run_id, True, 1, OPEN_RUN_HOSTS, is_open=True)


def _run_to_continue(invite: InviteOptions | None, folder: Path | None) -> RunFolder | None:
    """Return the open run that a repeated `join` can continue even if no host answers."""
    run = joined_run(invite.invitation, folder) if invite and invite.invitation and not invite.new else None
    return run if run is not None and run.recipe.is_file() and read_lineage(run) else None


def _continue_alone(
    run: RunFolder, access: InvitedAccess, overrides: Sequence[str], stack: contextlib.ExitStack, *, allow_code: bool
) -> Verdict:
    """Train the open run that this host has joined earlier, with its stored recipe."""
    print_line(printable(f"No other host answers. Continuing the unfinished run {short_path(run.root)} alone."))
    offer = _open_offer(load_run_recipe(run), run, resuming=True)
    recipe = local_recipe(offer, run, overrides, allow_code=allow_code)
    recipe = with_host_workers(recipe, overrides, keep="workers" in recipe.model_fields_set)
    announce_checks()
    info = check_host(recipe, run, resuming=True)
    offer = replace(offer, data=_serve_inputs(recipe, _downloaded_inputs(recipe), access.ip, stack))
    owns_folder = stack.enter_context(_lock_folder(run, offer, access))
    with interruptible(run, "join again"):
        return _train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=0.0)


def _fingerprint(recipe: Recipe, data: DataInfo) -> dict[str, Any]:
    """Return what must be equal on all hosts, in the form in which another host receives it."""
    return json.loads(json.dumps(settings_fingerprint(recipe) | inputs_fingerprint(recipe, data)))


def _check_open_run(recipe: Recipe, run: RunFolder, offer: Offer, data: DataInfo) -> None:
    """Raise `ConfigError` unless this host would train the same run as the one that has sent the offer."""
    run_id = (read_history(run).run or offer.launch_id) if has_snapshots(run) else offer.launch_id
    expected, found = {"run ID": offer.launch_id} | offer.fingerprint, {"run ID": run_id} | _fingerprint(recipe, data)
    compare_fingerprints(["the inviting host", socket.gethostname()], [expected, found])


def _train_open(
    recipe: Recipe,
    run: RunFolder,
    access: InvitedAccess,
    offer: Offer,
    data: DataInfo,
    stack: contextlib.ExitStack,
    *,
    owns_folder: bool,
    search_s: float,
) -> Verdict:
    """Take part in an open run, and keep answering its other hosts until `stack` closes."""
    if owns_folder:
        replace(HostRecord.read(run), hosts=offer.max_hosts, min_hosts=offer.min_hosts).write(run)
        with run.written():
            save_recipe(run, recipe)
    announce_folder(run)
    if recipe.batch.global_size is None:
        print_line("Note: Each machine that joins enlarges the batch. To keep the training the same, set batch.global.")
    if recipe.membership.grace_s != MembershipSection().grace_s:
        print_line("Note: An open run uses membership.open_grace_s instead of grace_s, unless hosts share a folder.")
    offer = replace(offer, recipe=shared_table(recipe), fingerprint=_fingerprint(recipe, data))
    open_run = stack.enter_context(contextlib.closing(OpenRun(recipe, run, access, offer, owns_folder=owns_folder)))
    return open_run.train(search_s=search_s)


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


def _gather_and_train(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    hosts: int,
    offer: Offer,
    data: DataInfo,
    changes: Sequence[SettingChange],
    is_postponed: bool,
    wait: StageWait,
) -> Verdict:
    """Train as the first host. If the other hosts have kept the run alive, join it instead of starting a second one."""
    try:
        last_call_s = 0.0 if HostRecord.read(run).is_open else recipe.membership.start_s
        timeout_s = recipe.membership.wait_s if wait.is_active else math.inf
        group = access.wait_for_hosts(
            hosts, asdict(offer), min_hosts=offer.min_hosts, last_call_s=last_call_s, timeout_s=timeout_s
        )
    except AlreadyTraining as running:
        if not offer.resuming or changes:
            raise ConfigError(
                "A run with this invitation is still training on other hosts.",
                next_step="To join it, resume it here without --set. To change it or to start another, stop it first.",
            ) from None
        access.lobby.close()
        current = parse_body(Offer, running.offer)
        current = replace(current, data=offer.data or current.data)
        return _join_late(access, access.lobby.address.host, recipe, run, current, owns_folder=True)
    return _train(recipe, run, access, group, offer, data, wait, changes=changes, is_postponed=is_postponed)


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
    print_line(printable(f"Recipe from {lobby.peer}, with this host's paths:\n{_summarize_recipe(recipe, run)}"))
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
            _check_open_run(recipe, run, offer, info)
        elif offer.fingerprint:
            compare_fingerprints([lobby.peer, "the joining host"], [offer.fingerprint, _fingerprint(recipe, info)])
        owns_folder = stack.enter_context(_lock_folder(run, offer, access, wait=wait))
    show_warnings(info)
    if access.invited and offer.data and offer.max_hosts:  # the sharing host may leave
        inputs = _downloaded_inputs(recipe)
        if inputs.keys() >= set(offer.data.keys):
            offer = replace(offer, data=_serve_inputs(recipe, inputs, lobby.local_ip, stack))
    if offer.is_open and isinstance(access, InvitedAccess):
        search_s = SEARCH_S if has_snapshots(run) else NEWCOMER_S
        with interruptible(run, "join again"):
            return _train_open(recipe, run, access, offer, info, stack, owns_folder=owns_folder, search_s=search_s)
    if offer.members:
        with interruptible(run, "join again"):
            return _join_late(access, lobby.local_ip, recipe, run, offer, owns_folder=owns_folder)
    group = lobby.wait_for_start()
    with interruptible(run, "join again"):
        return _train(recipe, run, access, group, offer, info, wait, owns_folder=owns_folder, is_postponed=is_postponed)


@contextlib.contextmanager
def _reporting_failure(lobby: LobbyClient) -> Iterator[None]:
    try:
        yield
    except TrainingKitError as error:
        lobby.report_failure(error.problem)
        raise


def _inputs_to_share(recipe: Recipe, invite: InviteOptions | None) -> dict[str, Path]:
    """Return the inputs that `--share-data` and `--share-model` select, and say what other hosts will lack."""
    if invite is None:
        return {}
    data, model = data_inputs(shared_table(recipe)), model_inputs(shared_table(recipe))
    if invite.share_data and not data:
        print_line("Note: --share-data has no effect, because the run has no local data files.")
    if invite.share_model and not model:
        print_line("Note: --share-model has no effect, because the run has no local model, adapter or tokenizer.")
    if model and not invite.share_model:
        names = ", ".join(dict.fromkeys(short_path(path) for path in model.values()))
        print_line(printable(f"Note: Each machine needs its own copy of {names}, unless you add --share-model."))
    return (data if invite.share_data else {}) | (model if invite.share_model else {})


def _downloaded_inputs(recipe: Recipe) -> dict[str, Path]:
    """Return the inputs that this host has received from the run, and may therefore pass on."""
    table = shared_table(recipe)
    return {key: path for key, path in (data_inputs(table) | model_inputs(table)).items() if is_downloaded(path)}


def _serve_inputs(recipe: Recipe, inputs: dict[str, Path], ip: str, stack: contextlib.ExitStack) -> SharedData | None:
    """Serve these inputs to invited hosts until `stack` closes."""
    if not inputs:
        return None
    server = stack.enter_context(contextlib.closing(DataServer(ip, inputs, subset=recipe.data.get("subset"))))
    print_line(f"Invited hosts can download {server.describe()} from this one.")
    for warning in server.warnings():
        print_line(warning)
    return server.shared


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


def _train(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    group: HostGroup,
    offer: Offer,
    data: DataInfo,
    wait: StageWait,
    *,
    changes: Sequence[SettingChange] = (),
    owns_folder: bool = True,
    is_postponed: bool = False,
) -> Verdict:
    """Agree with the other hosts on the ranks, and train with them.

    Raises:
        ConfigError: On all hosts, if their settings or inputs differ. The stored recipe is left unchanged.
        ClusterError: On all hosts, if one cannot connect to another.
    """
    wait.end()
    record = HostRecord.read(run)
    own = _HostInfo(
        workers=recipe.workers,
        restarts=recipe.run.restarts,
        position=record.position if owns_folder else None,
        run_id=read_history(run).run if has_snapshots(run) else "",
        changes=list(changes),
        fingerprint=_fingerprint(recipe, data),
        is_postponed=is_postponed,
        has_snapshots=has_snapshots(run),
    )
    hosts = parse_body(list[_HostInfo], group.gather_from_all(asdict(own)))
    run_id = next((host.run_id for host in hosts if host.run_id), "")
    compare_fingerprints(group.names, [{"run ID": host.run_id or run_id} | host.fingerprint for host in hosts])
    if len(hosts) > 1:
        require_reachable(group)
    order = rank_order([host.position for host in hosts])
    host_of_rank = [index for index in order for _ in range(hosts[index].workers)]
    if any(host.is_postponed for host in hosts):
        is_new = not any(host.has_snapshots for host in hosts)
        recipe = agree_layout(recipe, run, group, order, is_new=is_new, is_postponed=is_postponed)
        offer = replace(offer, recipe=shared_table(recipe), max_hosts=0) if recipe.parallel.spreads else offer
    check_compatibility(recipe, world_size=len(host_of_rank))
    if owns_folder:
        position = order.index(group.index)
        record = replace(record, workers=tuple(hosts[index].workers for index in order))
        replace(record, hosts=offer.max_hosts or len(hosts), min_hosts=offer.min_hosts, position=position).write(run)
        with run.written():
            save_recipe(run, recipe)
    report_changes(run, hosts[0].changes, record=order[0] == group.index)  # the other disks get a copy of rank 0's
    announce_folder(run)
    _announce_start(recipe, group, order, hosts)
    restarts = max(host.restarts for host in hosts)
    if offer.min_hosts and not continues_in_process(recipe):  # each lost host costs a restart
        restarts += offer.max_hosts - offer.min_hosts
        features = {*features_of(recipe, len(host_of_rank)), Feature.HOST_RANGE}
        if HOST_RANGE_RESTARTS.matches(features):
            print_line(notice(HOST_RANGE_RESTARTS, features))
    supervisor = Supervisor(recipe, run, group, offer, owns_folder=owns_folder, access=access)
    verdict = supervisor.train(host_of_rank, restarts)
    if verdict.status == LOST_STAGE:
        wait.begin(run, recipe, verdict, owns_folder=owns_folder)
    return verdict


def _announce_start(recipe: Recipe, group: HostGroup, order: Sequence[int], hosts: Sequence[_HostInfo]) -> None:
    layout = ", ".join(f"{hosts[index].workers} on {group.names[index]}" for index in order)
    print_line(f"Starting {format_plural(sum(host.workers for host in hosts), 'worker')}: {layout}.")
    print_line("The workers load the model and compile uncached kernels, which can take a minute.")
    if recipe.trackers and order[0] != group.index:
        print_line(f"Note: This host's trackers are not used. Set them on {group.names[order[0]]}, which has rank 0.")
    if recipe.run.min_workers is not None:
        print_line("Note: run.min_workers has no effect with --hosts. A restart replaces the lost workers.")


def _summarize_recipe(recipe: Recipe, run: RunFolder) -> str:
    """Describe in a few lines what this host is about to train, and name the file with all settings."""
    table = flatten(shared_table(recipe))

    def describe(section: str) -> str:
        if f"{section}.config" in table:
            return "new, from the configuration in the recipe"
        keys = ("path", "ref", "kind")
        return str(next((table[f"{section}.{key}"] for key in keys if table.get(f"{section}.{key}")), "default"))

    epochs, lora, lr = recipe.run.epochs, recipe.lora.rank, table.get("optimizer.lr")
    length = f"{recipe.run.steps} steps" if epochs is None else f"{epochs:g} epoch{'s' * (epochs != 1)}"
    lines = {
        "model": describe("model") + (f", with LoRA of rank {lora}" if lora else ""),
        "data": describe("data"),
        "training": f"{length}, {describe('optimizer')}" + ("" if lr is None else f" at a learning rate of {lr:g}"),
        "code": ", ".join(f"{key} = {value}" for key, value in named_code(table).items()),
        "folder": f"{short_path(run.root)}; its recipe.toml lists all settings once training starts",
    }
    return "\n".join(f"  {name + ':':<10}{text}" for name, text in lines.items() if text)


def _join_late(access: Access, ip: str, recipe: Recipe, run: RunFolder, offer: Offer, *, owns_folder: bool) -> Verdict:
    """Join a run that is already training. Its members are fetched again, as loading the model may have taken long."""
    if (current := access.fetch_offer()) is not None:
        offer = replace(offer, members=[*parse_body(Offer, current).members, *offer.members])
    if owns_folder:
        with run.written():
            save_recipe(run, recipe)
    announce_folder(run)
    print_line("The run is already training. This host starts alone, catches up, and is then admitted.")
    supervisor = Supervisor(recipe, run, HostGroup.alone(ip), offer, owns_folder=owns_folder, access=access)
    return supervisor.train([0] * recipe.workers, restarts=0)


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
