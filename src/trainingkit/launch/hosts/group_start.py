"""Start training on the hosts that the lobby has admitted.

The launchers check that they have the same run and can reach each other, and order themselves. Each of them then hands
over to its `Supervisor`. A host that finds the run already training starts alone, and is admitted later.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.compatibility import check_compatibility, continues_in_process, features_of
from trainingkit.config.recipe import Recipe, save_recipe
from trainingkit.config.rules import HOST_RANGE_RESTARTS, Feature, notice
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import announce_folder, announce_loading, has_snapshots, report_changes
from trainingkit.launch.hosts.access import Access, AlreadyTraining
from trainingkit.launch.hosts.host_group import HostGroup, rank_order, require_reachable
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.layout import agree_layout
from trainingkit.launch.hosts.lost_host import HostWait
from trainingkit.launch.hosts.offer import Offer, host_fingerprint, shared_table
from trainingkit.launch.workers.ending import NOT_NEEDED
from trainingkit.launch.workers.restarts import train_on_this_host, train_with_restarts
from trainingkit.launch.workers.supervisor import Supervisor
from trainingkit.launch.workload import RecipeWorkload
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.trainer.session.agreement import compare_fingerprints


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


def gather_and_train(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    offer: Offer,
    data: DataInfo,
    changes: Sequence[SettingChange],
    is_postponed: bool,
    wait: HostWait,
) -> Verdict:
    """Train as the first host. If the other hosts have kept the run alive, join it instead of starting a second one."""
    rules = offer.rules
    try:
        last_call_s = 0.0 if HostRecord.read(run).is_open else recipe.membership.start_s
        timeout_s = recipe.membership.wait_s if wait.is_active else math.inf
        group = access.wait_for_hosts(
            rules.max_hosts, asdict(offer), min_hosts=rules.min_hosts, last_call_s=last_call_s, timeout_s=timeout_s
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
        return join_late(access, access.lobby.address.host, recipe, run, current, wait, owns_folder=True)
    return train_with_group(recipe, run, access, group, offer, data, wait, changes=changes, is_postponed=is_postponed)


def train_with_group(
    recipe: Recipe,
    run: RunFolder,
    access: Access,
    group: HostGroup,
    offer: Offer,
    data: DataInfo,
    wait: HostWait,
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
        fingerprint=host_fingerprint(recipe, data),
        is_postponed=is_postponed,
        has_snapshots=has_snapshots(run),
    )
    hosts = parse_body(list[_HostInfo], group.gather_from_all(asdict(own)))
    run_id = next((host.run_id for host in hosts if host.run_id), "")
    compare_fingerprints(group.names, [{"run ID": host.run_id or run_id} | host.fingerprint for host in hosts])
    require_reachable(group)
    order = rank_order([host.position for host in hosts])
    host_of_rank = [index for index in order for _ in range(hosts[index].workers)]
    if any(host.is_postponed for host in hosts):
        is_new = not any(host.has_snapshots for host in hosts)
        choice = agree_layout(recipe, run, group, order, is_new=is_new, is_postponed=is_postponed)
        recipe = choice.apply(recipe)
        if choice.only_host == group.index:
            return _train_alone(recipe, run)
        if choice.only_host is not None:
            return _leave_run_to(choice.only_host, group)
        if recipe.parallel.spreads:
            offer = replace(offer, recipe=shared_table(recipe))
    rules = offer.rules.for_ranks(recipe, host_of_rank)
    offer = replace(offer, rules=rules)
    check_compatibility(recipe, world_size=len(host_of_rank))
    if owns_folder:
        position = order.index(group.index)
        record = replace(record, workers=tuple(hosts[index].workers for index in order))
        record = replace(record, needs_all_hosts=not rules.survivors_continue)
        replace(record, hosts=rules.max_hosts, min_hosts=rules.min_hosts, position=position).write(run)
        with run.written():
            save_recipe(run, recipe)
    report_changes(run, hosts[0].changes, record=order[0] == group.index)  # the other disks get a copy of rank 0's
    announce_folder(run)
    group.announce_ranks(host_of_rank)
    _announce_start(recipe, group, order, has_host_range=rules.is_range)
    restarts = max(host.restarts for host in hosts)
    if recipe.parallel.auto or not rules.survivors_continue:  # Each lost host may cost a restart.
        restarts += rules.optional_hosts
    if rules.is_range and not rules.survivors_continue:
        features = {*features_of(recipe, len(host_of_rank)), Feature.HOST_RANGE}
        if continues_in_process(recipe):
            features.add(Feature.HOSTS_SHARE_REPLICA)
        if HOST_RANGE_RESTARTS.matches(features):
            print_line(notice(HOST_RANGE_RESTARTS, features))
    supervisor = Supervisor(RecipeWorkload(recipe), run, group, offer, owns_folder=owns_folder, access=access)
    verdict = train_with_restarts(supervisor, host_of_rank, restarts)
    return wait.begin_if_needed(verdict, run, recipe, access, owns_folder=owns_folder)


def _train_alone(recipe: Recipe, run: RunFolder) -> Verdict:
    print_line("This host is faster without the others, which now exit. To use all hosts, set a layout in [parallel].")
    with run.written():
        save_recipe(run, recipe)
    announce_folder(run)
    return train_on_this_host(recipe, run)


def _leave_run_to(host: int, group: HostGroup) -> Verdict:
    """End the command of a host that is not needed. On the first host, success would promise a trained model."""
    text = printable(f"The run trains faster on {group.names[host]} alone, which keeps the result.")
    if group.index == 0:
        raise ConfigError(text, field="--hosts", next_step="Export the model on that host when it has finished.")
    print_line(text)
    return NOT_NEEDED


def join_late(
    access: Access, ip: str, recipe: Recipe, run: RunFolder, offer: Offer, wait: HostWait, *, owns_folder: bool
) -> Verdict:
    """Join a run that is already training. Its members are fetched again, as loading the model may have taken long."""
    wait.end()
    current = access.fetch_offer()
    if current is not None:
        offer = replace(offer, members=[*parse_body(Offer, current).members, *offer.members])
    if owns_folder:
        with run.written():
            save_recipe(run, recipe)
    announce_folder(run)
    print_detail("The run is already training. This host starts alone, catches up, and is then admitted.")
    supervisor = Supervisor(
        RecipeWorkload(recipe), run, HostGroup.alone(ip), offer, owns_folder=owns_folder, access=access
    )
    return train_with_restarts(supervisor, [0] * recipe.workers, max_restarts=0)


def _announce_start(recipe: Recipe, group: HostGroup, order: Sequence[int], *, has_host_range: bool) -> None:
    announce_loading()
    if recipe.trackers and order[0] != group.index:
        print_line(f"Note: This host's trackers are not used. Set them on {group.names[order[0]]}, which has rank 0.")
    # A range of hosts sets no minimum of workers, which is what `min_workers = 1` asks for.
    if recipe.run.min_workers is not None and not (has_host_range and recipe.run.min_workers == 1):
        print_line("Note: run.min_workers has no effect with --hosts. Use --hosts MIN:MAX to set the fewest hosts.")
