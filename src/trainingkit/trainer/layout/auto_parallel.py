"""Resolve `parallel = "auto"`: the workers measure the cluster, and rank 0 calls `choose_layout`.

They do so in a short session with fixed members, and store the layout in the run's recipe. The training session then
starts as if the user had named that layout, so it can be elastic. A restart, a resume and a joining worker take the
stored layout, unless the ranks cannot form it. If the model does not fit whole and the links are slow, TrainingKit's
own launchers have chosen already.

The links between consecutive hosts are measured with the model's own backend. They show the slowest link, and islands
of hosts. With GPUs, each host is described by its slowest GPU and its smallest memory, and links within a host come
from the planner's catalog.
"""

from __future__ import annotations

import contextvars
import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from trainingkit.cluster.backends import HostSoftware
from trainingkit.cluster.messages import all_gather_json, broadcast_json
from trainingkit.cluster.probe.collectives import PairLink, ProbeEffort, measure_neighbors
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.config.chosen_layout import AUTO_CHOICE, with_chosen_layout
from trainingkit.config.recipe import Recipe, save_recipe
from trainingkit.core import decisions, outcome
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.device import gpu_name, total_bytes
from trainingkit.planner.cluster import Cluster, cluster_of, gpu_named, probed_cluster
from trainingkit.planner.cluster.spec import TCP_SHARE, HostSpec, with_hosts, with_islands
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.trainer.balance.stages import UNEQUAL_SPEED_RATIO, record_speeds
from trainingkit.trainer.layout.layout_choice import Hardware, LayoutChoice, choose_layout
from trainingkit.trainer.memory_model import GPU_SHARE
from trainingkit.trainer.session.liveness import read_elastic_settings
from trainingkit.trainer.session.session import Session, open_session
from trainingkit.trainer.worker_memory import PROCESS_BYTES, Device, SlowestLink

LINK_PROBE_EFFORT = ProbeEffort(pings=6, transfers=2)
PROBE_TRIAL_S = 0.2
HEARTBEAT_POLL_S = 0.2


class ResolvedLayout(NamedTuple):
    """A recipe whose layout is no longer "auto", the run folder that stores it, and the notes for the user."""

    recipe: Recipe
    run: RunFolder | None
    notes: tuple[tuple[str, str], ...] = ()


def resolve_layout(recipe: Recipe, run: RunFolder | None, *, capture: bool, joins: bool) -> ResolvedLayout:
    """Replace "auto" with a layout, before the training session opens. Every rank must call this.

    Args:
        run, capture, joins: See `open_session`.
    """
    elastic = read_elastic_settings(recipe)
    if elastic is not None and elastic.is_joiner:
        folder = run or (RunFolder(recipe.run.folder) if recipe.run.folder else None)
        return ResolvedLayout(with_chosen_layout(recipe, folder) if folder else recipe, run)

    session = open_session(recipe, run=run, capture=capture, joins=joins, is_fixed=True)
    may_shrink = session.place.launcher == "trainingkit" and (recipe.run.min_workers or math.inf) < recipe.workers
    try:
        resolved = _choose_and_store(recipe, session, may_lose_ranks=elastic is not None or may_shrink)
    except BaseException as error:
        outcome.write_setup_failure(session.run, session.rank, error)
        LOG.error("Could not choose a layout", exc_info=error)
        session.fail()
        raise
    session.close()
    return resolved


def _choose_and_store(recipe: Recipe, session: Session, *, may_lose_ranks: bool) -> ResolvedLayout:
    """Choose a layout for the ranks of a session, and store it. Every rank must call this."""
    choice = LayoutChoice({}, "there is only one process")
    if session.world_size > 1 and session.group is not None:
        choice = _agree(session, lambda: _previous_choice(recipe, session))
        if choice.settings is None:
            describe, speeds = _measure_hardware(session.rank, session.group, session.device)
            if session.rank == 0 and speeds and max(speeds) > UNEQUAL_SPEED_RATIO * min(speeds):
                record_speeds(session.run, speeds, step=0, reason="measured at the start, with blocks of a transformer")
            choice = _agree(session, lambda: choose_layout(recipe, describe(), may_lose_ranks=may_lose_ranks))
    chosen = choice.apply(recipe)
    mesh = str(chosen.degrees(session.world_size))
    if session.disks.is_leader:
        with session.run.written():
            save_recipe(session.run, chosen)
            if session.rank == 0:
                decisions.record(session.run.decisions, step=0, choice=AUTO_CHOICE, value=mesh, reason=choice.reason)
    return ResolvedLayout(chosen, session.run, (("parallel", f"Parallel: {mesh}: {choice.reason}."),))


def _agree(session: Session, choose: Callable[[], LayoutChoice]) -> LayoutChoice:
    return LayoutChoice(*_choose_on_rank_zero(session, lambda: list(dataclasses.astuple(choose()))))


def _choose_on_rank_zero(session: Session, choose: Callable[[], list[Any]]) -> list[Any]:
    """Return the result of rank 0's `choose` on all ranks. They wait without a timeout while it works."""
    choice: Future[list[Any] | None] = Future()

    def send_heartbeats() -> None:
        while futures.wait([choice], HEARTBEAT_POLL_S).not_done:
            keep_alive()

    def run() -> None:
        # The planner and the tokenizer report no progress, so another thread uses the group meanwhile.
        with ThreadPoolExecutor(1, thread_name_prefix="layout-heartbeats") as thread:
            thread.submit(contextvars.copy_context().run, send_heartbeats)
            try:
                choice.set_result(choose())
            except BaseException as error:  # `run_together` would report it as the failure of a snapshot.
                choice.set_exception(error)

    if session.rank != 0:
        choice.set_result(None)
    run_together(session.control_group, run if session.rank == 0 else lambda: None, doing="choosing the layout")
    return broadcast_json(choice.result(), session.control_group)


def _previous_choice(recipe: Recipe, session: Session) -> LayoutChoice:
    """Return the layout chosen before a restart. It has no settings if there is none, or the ranks cannot form it."""
    stored = with_chosen_layout(recipe, session.run)
    if session.attempt == 1 or stored.parallel.auto:
        return LayoutChoice()
    try:
        stored.degrees(session.world_size)
    except ConfigError:
        return LayoutChoice()
    return LayoutChoice(
        stored.parallel.model_dump(),
        "chosen when the run started",
        batch_size=stored.batch.size if stored.batch.has_size else None,
        accumulate=stored.step.accumulate,
    )


def _measure_hardware(
    rank: int, group: dist.ProcessGroup, device: torch.device
) -> tuple[Callable[[], Hardware], list[float] | None]:
    """Measure the hosts and their links. All ranks must call this.

    Returns:
        A function for rank 0 that describes them, and each CPU rank's FLOP/s.
    """
    if device.type != "cpu":
        gpus, links = measure_gpus(group, device)
        return lambda: describe_gpus(gpus, links), None
    inventory = probe_cluster(rank, group, budget_s=None, try_s=PROBE_TRIAL_S)
    names = [host.name for host in inventory.hosts]
    links = measure_neighbors(group, names, device, LINK_PROBE_EFFORT)
    speeds = [each.flops[-1] for each in inventory.training]

    def describe() -> Hardware:
        cluster = probed_cluster(dataclasses.replace(inventory, links=tuple(links)).table())
        devices = [Device(int(cluster.gpu.memory_bytes - PROCESS_BYTES), flops) for flops in speeds]
        return Hardware(_by_host(names, devices), _slowest(links), on_gpu=False, has_workers=True, cluster=cluster)

    return describe, speeds


def _by_host(names: Sequence[str], devices: Sequence[Device]) -> list[list[Device]]:
    hosts = itertools.groupby(zip(names, devices, strict=True), key=lambda pair: pair[0])
    return [[device for _, device in members] for _, members in hosts]


def _slowest(links: Sequence[PairLink]) -> SlowestLink:
    if not links:
        return SlowestLink()
    return SlowestLink(min(link.bandwidth_bps for link in links) / 8, max(link.latency_s for link in links))


class RankGpu(NamedTuple):
    """The GPU of one rank."""

    host: str
    name: str
    memory_bytes: int


def measure_gpus(group: dist.ProcessGroup, device: torch.device) -> tuple[list[RankGpu], list[PairLink]]:
    """Return each rank's GPU, and the links between consecutive hosts. All ranks must call this."""
    host = HostSoftware.of_this_host(device).key  # Invited hosts on one machine have no NCCL between them.
    gpus = [RankGpu(*each) for each in all_gather_json([host, gpu_name(device), total_bytes(device)], group)]
    return gpus, measure_neighbors(group, [gpu.host for gpu in gpus], device, LINK_PROBE_EFFORT)


def describe_gpus(gpus: Sequence[RankGpu], links: Sequence[PairLink]) -> Hardware:
    """Describe the workers' GPUs to `choose_layout`."""
    hosts = _by_host([gpu.host for gpu in gpus], [Device(int(GPU_SHARE * gpu.memory_bytes)) for gpu in gpus])
    return Hardware(hosts, _slowest(links), on_gpu=True, has_workers=True, cluster=describe_cluster(gpus, links))


def describe_cluster(gpus: Sequence[RankGpu], links: Sequence[PairLink]) -> Cluster | None:
    """Return the planner's cluster, or None if a GPU is not in its catalog."""
    hosts = []
    gbit = min((link.bandwidth_bps for link in links), default=0.0) / 1e9
    for key, members in itertools.groupby(gpus, key=lambda gpu: gpu.host):
        own = list(members)
        try:
            slowest = min(map(gpu_named, sorted({gpu.name for gpu in own})), key=lambda gpu: gpu.rate("bf16"))
        except ConfigError:
            return None
        gpu = slowest.model_copy(update={"memory_gib": min(gpu.memory_bytes for gpu in own) / 2**30})
        hosts.append(
            HostSpec(name=key.partition(" ")[0], gpu=gpu, devices=len(own), gbit=gbit or gpu.far_gbit * len(own))
        )
    table = {"gpu": hosts[0].gpu.name, "per_node": hosts[0].devices}
    if links:
        table["latency_us"] = max(link.latency_s for link in links) * 1e6
    cluster = with_hosts(cluster_of(table).model_copy(update={"far_share": TCP_SHARE}), hosts)
    return with_islands(cluster, list(map(dataclasses.asdict, links)), [gpu.host for gpu in gpus])
