"""One launcher's part in a multi-host run: agree with the other hosts, launch workers, and share their outcomes.

Every launcher sees the outcomes of all ranks, so all print the same message and exit with the same code.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from trainingkit.cli.train.elastic_host import run_elastic_host
from trainingkit.cli.train.output import conclude, ignore_stop_signals, print_line, report_changes
from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.network import DEFAULT_PORT, serve_store
from trainingkit.cluster.rank import HostSlot
from trainingkit.config.changed_settings import SettingChange
from trainingkit.config.compatibility import check_compatibility, continues_in_process, features_of, restart_hosts
from trainingkit.config.recipe import Recipe, resolved_text, save_recipe
from trainingkit.config.rules import HOST_RANGE_RESTARTS, Feature, notice
from trainingkit.core import exitcodes, outcome
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import has_snapshots
from trainingkit.launch.host_group import GATHER_S, HostGroup, require_reachable
from trainingkit.launch.host_record import HostRecord
from trainingkit.launch.offer import Offer
from trainingkit.launch.supervisor import Attempt, judge_launch, launch_workers, report_restart, stopped_by_signal
from trainingkit.launch.verdicts import MemoryKills
from trainingkit.recovery.journal.rollback import read_history
from trainingkit.trainer.session.agreement import compare_fingerprints, inputs_fingerprint, settings_fingerprint


@dataclass(frozen=True)
class _HostInfo:
    """What a host announces before the first launch."""

    workers: int
    restarts: int
    position: int | None
    run_id: str
    changes: list[SettingChange]
    fingerprint: dict[str, Any]


@dataclass(frozen=True)
class _HostResult:
    """How a host's workers ended. `crashed` and `signal` are those of `LaunchResult`."""

    outcomes: list[Outcome]
    crashed: dict[int, str]
    signal: str | None


def rank_order(previous: Sequence[int | None]) -> list[int]:
    """Order the hosts so that each keeps its previous position. New hosts fill the gaps in order of arrival.

    >>> rank_order([1, 0]), rank_order([1, None]), rank_order([None, None]), rank_order([2, 0])
    ([1, 0], [1, 0], [0, 1], [1, 0])
    """
    kept = {position: previous.index(position) for position in range(len(previous)) if position in previous}
    others = (host for host in range(len(previous)) if host not in kept.values())
    return [kept[position] if position in kept else next(others) for position in range(len(previous))]


class HostJob:
    """Runs this host's workers together with those of the other hosts.

    Args:
        owns_folder: False if another host maintains the run folder on a shared disk.
        port: Where this host accepts further hosts in an elastic run.
    """

    def __init__(
        self,
        group: HostGroup,
        recipe: Recipe,
        run: RunFolder,
        offer: Offer,
        *,
        owns_folder: bool,
        port: int = DEFAULT_PORT,
    ) -> None:
        self._offer = offer
        self._port = port
        self._group = group
        self._recipe = recipe
        self._run = run
        self._owns_folder = owns_folder

    def run(self, data: DataInfo, changes: Sequence[SettingChange] = ()) -> int:
        """Train, restarting all workers up to `run.restarts` times, and return the exit code.

        Raises:
            ConfigError: On all hosts, if their settings or inputs differ. The stored recipe is left unchanged.
            ClusterError: On all hosts, if one cannot connect to another.
        """
        recipe, run, record = self._recipe, self._run, HostRecord.read(self._run)
        hosts = self._agree(data, changes, record)
        if len(hosts) > 1:
            require_reachable(self._group)
        order = rank_order([host.position for host in hosts])
        host_of_rank = [index for index in order for _ in range(hosts[index].workers)]
        world_size, restarts = len(host_of_rank), max(host.restarts for host in hosts)
        check_compatibility(recipe, world_size=world_size)
        if self._owns_folder:
            replace(
                record,
                hosts=self._offer.max_hosts or len(hosts),
                min_hosts=self._offer.min_hosts,
                position=order.index(self._group.index),
            ).write(run)
            with run.written():
                save_recipe(run, recipe)
        has_rank_zero = order[0] == self._group.index  # the other disks get a copy of rank 0's decisions
        report_changes(run, hosts[0].changes, record=has_rank_zero)
        layout = ", ".join(f"{hosts[index].workers} on {self._group.names[index]}" for index in order)
        print_line(f"Starting {world_size} workers: {layout}.")
        print_line("The workers load the model and compile uncached kernels, which can take a minute.")
        if recipe.trackers and not has_rank_zero:
            print_line(
                f"Note: This host's trackers are not used. Set them on {self._group.names[order[0]]}, which has rank 0."
            )
        if recipe.run.min_workers is not None:
            print_line("Note: run.min_workers has no effect with --hosts. A restart replaces the lost workers.")
        if self._offer.min_hosts and continues_in_process(recipe):
            verdict = self._run_elastic(host_of_rank)
        else:
            verdict = self._run_with_restarts(host_of_rank, restarts)
        with ignore_stop_signals():
            return conclude(run, verdict)

    def _run_elastic(self, host_of_rank: list[int]) -> Verdict:
        group, recipe = self._group, self._recipe
        _store, slot = self._open_launch(host_of_rank)
        verdict = run_elastic_host(
            recipe,
            self._run,
            self._offer,
            slot,
            port=self._port,
            owns_folder=self._owns_folder,
            should_kill=lambda: group.should_kill_workers(recipe.run.grace_s),
        )
        group.abort()  # only hosts whose workers have not met yet act on this
        return verdict

    def _run_with_restarts(self, host_of_rank: list[int], restarts: int) -> Verdict:
        """Restart all workers after a failure. With a range of hosts, lost ones are left out, except the first."""
        index, offer = self._group.index, self._offer
        if offer.min_hosts:
            restarts += offer.max_hosts - offer.min_hosts
            used = {*features_of(self._recipe, len(host_of_rank)), Feature.HOST_RANGE}
            if HOST_RANGE_RESTARTS.matches(used):
                print_line(notice(HOST_RANGE_RESTARTS, used))
        attempt, lost = self._launch(host_of_rank)
        for number in range(1, restarts + 1):
            remaining = restart_hosts(self._recipe, host_of_rank, lost, offer.min_hosts) if lost else host_of_rank
            if not remaining or not (attempt.again or lost):
                break
            sizes = len(host_of_rank), len(remaining)
            report_restart(self._run if remaining[0] == index else None, attempt, number, restarts, sizes, print_line)
            if index not in remaining:
                return Verdict(exitcodes.PREEMPTED, "preempted", "The smaller mesh has no place for this host.")
            host_of_rank = remaining
            attempt, lost = self._launch(host_of_rank)
        return attempt.verdict

    def _agree(self, data: DataInfo, changes: Sequence[SettingChange], record: HostRecord) -> list[_HostInfo]:
        """Exchange host descriptions, and check that all hosts have the same run, settings and inputs."""
        recipe, names = self._recipe, self._group.names
        own = _HostInfo(
            workers=recipe.workers,
            restarts=recipe.run.restarts,
            position=record.position if self._owns_folder else None,
            run_id=read_history(self._run).run if has_snapshots(self._run) else "",
            changes=list(changes),
            fingerprint=settings_fingerprint(recipe) | inputs_fingerprint(recipe, data),
        )
        hosts = parse_body(list[_HostInfo], self._group.gather_from_all(asdict(own)))
        run_id = next((host.run_id for host in hosts if host.run_id), "")
        compare_fingerprints(names, [{"run ID": host.run_id or run_id} | host.fingerprint for host in hosts])
        return hosts

    def _open_launch(self, host_of_rank: list[int]) -> tuple[object, HostSlot]:
        """Return the store, which lives as long as the caller keeps it, and this host's slot."""
        group = self._group
        if self._owns_folder:
            outcome.clear(self._run)
        store = serve_store(group.local_ip) if group.index == 0 else None  # a new one holds no stale addresses
        port = parse_body(int, group.gather_from_all(store.port if store else 0, among=host_of_rank)[0])
        first_rank = host_of_rank.index(group.index)
        return store, HostSlot(first_rank, len(host_of_rank), group.coordinator_ip, port, group.local_ip)

    def _launch(self, host_of_rank: list[int]) -> tuple[Attempt, set[int]]:
        """Run the workers once. Also return the hosts that were lost, if that is all that went wrong."""
        group, recipe, run = self._group, self._recipe, self._run
        _store, slot = self._open_launch(host_of_rank)
        kills = MemoryKills(recipe, run)
        with tempfile.TemporaryDirectory() as folder:
            recipe_file = Path(folder, "recipe.toml")  # on a shared disk, the stored recipe has another host's paths
            recipe_file.write_text(resolved_text(recipe), encoding="utf-8")
            result = launch_workers(
                recipe,
                (run.root, recipe_file),
                recipe.workers,
                print_line,
                slot=slot,
                should_kill=lambda: group.should_kill_workers(recipe.run.grace_s),
            )
        ranks = range(slot.first_rank, slot.first_rank + recipe.workers)
        outcomes = [each for each in outcome.read(run).values() if each.rank in ranks]
        if sum(each.status != "failed" for each in outcomes) < recipe.workers:
            group.abort()
        own = _HostResult(outcomes, result.crashed, result.signal.name if result.signal else None)
        with ignore_stop_signals():
            results = parse_body(list[_HostResult | None], group.all_gather(asdict(own), timeout_s=GATHER_S))
        attempt = self._judge(results, host_of_rank)
        verdict = kills.explain_verdict(attempt.verdict, result.crashed)
        lost = {host for host in host_of_rank if results[host] is None}
        ends = [each for each in results if each is not None]
        if any(end.signal or not all(each.secondary for each in end.outcomes) for end in ends):
            lost.clear()
        return replace(attempt, verdict=replace(verdict, message=printable(verdict.message))), lost

    def _judge(self, results: list[_HostResult | None], host_of_rank: list[int]) -> Attempt:
        """Store the outcomes of all ranks on this disk, and derive one verdict from them."""
        names, world_size = self._group.names, len(host_of_rank)
        answered = [(name, result) for name, result in zip(names, results, strict=True) if result is not None]
        outcomes = {each.rank: each for _, result in answered for each in result.outcomes}
        if self._owns_folder:
            with contextlib.suppress(OSError):  # a full disk must not hide the verdict
                for each in outcomes.values():
                    each.write(self._run)
        if lost := [host for host in host_of_rank if results[host] is None]:
            verdict = outcome.verdict(outcomes, 0, {})
            if all(each.secondary for each in outcomes.values()):
                message = f"Lost the connection to {names[min(lost)]}. Check that host and the network."
                verdict = Verdict(exitcodes.FAILED, "failed", message, step=verdict.step)
            return Attempt(verdict)
        crashed = {rank: f"{how} on {name}" for name, result in answered for rank, how in result.crashed.items()}
        attempt = judge_launch(outcomes, world_size, crashed)
        signals = [f"{result.signal} on {name}" for name, result in answered if result.signal]
        return stopped_by_signal(attempt, outcomes, world_size, signals[0]) if signals else attempt
