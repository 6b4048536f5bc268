"""Start a multi-host run, as its first host (`--hosts`) or as a joining one (`join`).

Once the `lobby` has admitted them, the launchers check that they have the same run and can reach each other, and order
themselves. Each of them then hands over to its `Supervisor`.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.interface import host_addresses
from trainingkit.cluster.network import DEFAULT_PORT, Address
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.compatibility import check_compatibility, continues_in_process, features_of
from trainingkit.config.recipe import Recipe, save_recipe
from trainingkit.config.rules import HOST_RANGE_RESTARTS, Feature, notice
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ClusterError, RunFolderError, TrainingKitError
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import announce_checks, check_host, has_snapshots, report_changes, show_warnings
from trainingkit.launch.fork_server import preload_workers
from trainingkit.launch.host_group import HostGroup, require_reachable
from trainingkit.launch.host_record import HostOptions, HostRecord
from trainingkit.launch.lobby import Lobby, LobbyClient
from trainingkit.launch.offer import Offer, local_recipe, local_run_folder, shared_table
from trainingkit.launch.supervisor import Conclude, Supervisor, interruptible
from trainingkit.launch.worker_count import with_host_workers
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.trainer.session.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint

LOOKUP_TIMEOUT_S = 3.0
"""How long a late joiner waits for an updated list of members."""


@dataclass(frozen=True)
class _HostInfo:
    """The information that a host sends to the other hosts before workers are first launched."""

    workers: int
    restarts: int
    position: int | None
    run_id: str
    changes: list[SettingChange]
    fingerprint: dict[str, Any]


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
    hosts, listen, min_hosts = options.count, options.listen, options.min_hosts
    max_hosts = hosts if min_hosts else 0
    with contextlib.closing(Lobby(listen, print_line)) as lobby:
        announce_checks()
        info = check_host(recipe, run, resuming=resuming)
        show_warnings(info)
        offer = Offer(shared_table(recipe), run.root.name, uuid.uuid4().hex, resuming, min_hosts, max_hosts)
        with _lock_folder(run, offer.launch_id):
            is_default = listen == Address("", DEFAULT_PORT)
            replace(HostRecord.read(run), listen="" if is_default else str(listen)).write(run)
            where = "the other machine" if hosts == 2 else f"each of the other {hosts - 1} machines"
            print_line(f"Run this on {where}:\n  trainingkit join {lobby.address}")
            if not listen.host and (others := host_addresses()[1:]):
                print_line(f"To use another address of this machine, restart with --listen: {', '.join(others)}")
            last_call_s = recipe.membership.start_s
            group = lobby.wait_for_hosts(hosts, asdict(offer), min_hosts=min_hosts, last_call_s=last_call_s)
            return conclude(run, _train(recipe, run, group, offer, info, changes=changes, port=lobby.address.port))


def join_run(
    address: Address, overrides: Sequence[str], conclude: Conclude, *, folder: Path | None, allow_code: bool
) -> int:
    """Receive the recipe from `address`, train with the other hosts, and return the exit code."""
    preload_workers()
    with contextlib.closing(LobbyClient(address, print_line)) as lobby, contextlib.ExitStack() as stack:
        offer = parse_body(Offer, lobby.receive_offer())
        try:
            run = local_run_folder(offer, folder)
            recipe = local_recipe(offer, run, overrides, allow_code=allow_code)
            recipe = with_host_workers(recipe, overrides, keep="workers" in recipe.model_fields_set)
            print_line(printable(f"Recipe from {address}, with this host's paths:\n\n{_format_recipe(recipe)}"))
            announce_checks()
            info = check_host(recipe, run, resuming=offer.resuming)
            owns_folder = stack.enter_context(_lock_folder(run, offer.launch_id))
        except TrainingKitError as error:
            lobby.report_failure(error.problem)
            raise
        show_warnings(info)
        if offer.members:
            with interruptible(run, "join again"):
                return conclude(run, _join_late(address, lobby.local_ip, recipe, run, offer, owns_folder=owns_folder))
        group = lobby.wait_for_start()
        with interruptible(run):
            return conclude(run, _train(recipe, run, group, offer, info, owns_folder=owns_folder))


def rank_order(previous: Sequence[int | None]) -> list[int]:
    """Order the hosts so that each keeps its previous position. New hosts fill the gaps in order of arrival.

    >>> rank_order([1, 0]), rank_order([1, None]), rank_order([None, None]), rank_order([2, 0])
    ([1, 0], [1, 0], [0, 1], [1, 0])
    """
    returning = {position: previous.index(position) for position in range(len(previous)) if position in previous}
    others = (host for host in range(len(previous)) if host not in returning.values())
    return [returning[position] if position in returning else next(others) for position in range(len(previous))]


def _train(
    recipe: Recipe,
    run: RunFolder,
    group: HostGroup,
    offer: Offer,
    data: DataInfo,
    *,
    changes: Sequence[SettingChange] = (),
    owns_folder: bool = True,
    port: int = DEFAULT_PORT,
) -> Verdict:
    """Agree with the other hosts on the ranks, and train with them.

    Raises:
        ConfigError: On all hosts, if their settings or inputs differ. The stored recipe is left unchanged.
        ClusterError: On all hosts, if one cannot connect to another.
    """
    record = HostRecord.read(run)
    own = _HostInfo(
        workers=recipe.workers,
        restarts=recipe.run.restarts,
        position=record.position if owns_folder else None,
        run_id=read_history(run).run if has_snapshots(run) else "",
        changes=list(changes),
        fingerprint=settings_fingerprint(recipe) | inputs_fingerprint(recipe, data),
    )
    hosts = parse_body(list[_HostInfo], group.gather_from_all(asdict(own)))
    run_id = next((host.run_id for host in hosts if host.run_id), "")
    compare_fingerprints(group.names, [{"run ID": host.run_id or run_id} | host.fingerprint for host in hosts])
    if len(hosts) > 1:
        require_reachable(group)
    order = rank_order([host.position for host in hosts])
    host_of_rank = [index for index in order for _ in range(hosts[index].workers)]
    check_compatibility(recipe, world_size=len(host_of_rank))
    if owns_folder:
        position = order.index(group.index)
        replace(record, hosts=offer.max_hosts or len(hosts), min_hosts=offer.min_hosts, position=position).write(run)
        with run.written():
            save_recipe(run, recipe)
    report_changes(run, hosts[0].changes, record=order[0] == group.index)  # the other disks get a copy of rank 0's
    _announce_start(recipe, group, order, hosts)
    restarts = max(host.restarts for host in hosts)
    if offer.min_hosts and not continues_in_process(recipe):  # each lost host costs a restart
        restarts += offer.max_hosts - offer.min_hosts
        features = {*features_of(recipe, len(host_of_rank)), Feature.HOST_RANGE}
        if HOST_RANGE_RESTARTS.matches(features):
            print_line(notice(HOST_RANGE_RESTARTS, features))
    return Supervisor(recipe, run, group, offer, owns_folder=owns_folder, port=port).train(host_of_rank, restarts)


def _announce_start(recipe: Recipe, group: HostGroup, order: Sequence[int], hosts: Sequence[_HostInfo]) -> None:
    layout = ", ".join(f"{hosts[index].workers} on {group.names[index]}" for index in order)
    print_line(f"Starting {sum(host.workers for host in hosts)} workers: {layout}.")
    print_line("The workers load the model and compile uncached kernels, which can take a minute.")
    if recipe.trackers and order[0] != group.index:
        print_line(f"Note: This host's trackers are not used. Set them on {group.names[order[0]]}, which has rank 0.")
    if recipe.run.min_workers is not None:
        print_line("Note: run.min_workers has no effect with --hosts. A restart replaces the lost workers.")


def _format_recipe(recipe: Recipe) -> str:
    """Return the recipe as TOML, without most defaults and without settings that others override."""
    table = recipe.model_dump(mode="json", exclude_defaults=True)
    if recipe.lora.rank:
        table["lora"] = recipe.lora.model_dump(mode="json")
    if table.get("schedule", {}).get("warmup_share") is not None:
        table["schedule"].pop("warmup_steps", None)
    return toml.dump(table)


def _join_late(
    address: Address, ip: str, recipe: Recipe, run: RunFolder, offer: Offer, *, owns_folder: bool
) -> Verdict:
    """Join a run that is already training. Its members are fetched again, as loading the model may have taken long."""
    with (
        contextlib.suppress(ClusterError),
        contextlib.closing(LobbyClient(address, print_line, timeout_s=LOOKUP_TIMEOUT_S)) as again,
    ):
        offer = replace(offer, members=[*parse_body(Offer, again.receive_offer()).members, *offer.members])
    if owns_folder:
        with run.written():
            save_recipe(run, recipe)
    print_line("The run is already training. This host starts alone, catches up, and is then admitted.")
    supervisor = Supervisor(recipe, run, HostGroup.alone(ip), offer, owns_folder=owns_folder)
    return supervisor.train([0] * recipe.workers, restarts=0)


@contextlib.contextmanager
def _lock_folder(run: RunFolder, launch_id: str) -> Iterator[bool]:
    """Lock the run folder. Yield False if another host of this launch has locked it first, on a shared disk."""
    is_new = not run.root.exists()
    run.create()
    with contextlib.ExitStack() as stack:
        owns_folder = False
        wait_s = 0.0 if HostRecord.read(run).launch_id == launch_id else RELEASE_WAIT_S
        try:
            stack.enter_context(run.locked(wait_s=wait_s, shared=True))
            owns_folder = True
        except RunFolderError:
            if HostRecord.read(run).launch_id != launch_id:
                raise
            stack.enter_context(run.locked(joins=True))
        if owns_folder:
            replace(HostRecord.read(run), launch_id=launch_id, listen="").write(run)
        try:
            yield owns_folder
        except TrainingKitError:
            if is_new and owns_folder and not run.recipe.exists():
                run.remove_unused()
            raise
