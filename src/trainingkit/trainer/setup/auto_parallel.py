"""Implement `parallel = "auto"`: measure the cluster, run the planner on rank 0, and use its best layout.

The layout is saved in the run's recipe, so a resumed run keeps it. If the model does not fit whole and the links are
slow, TrainingKit's own launchers have chosen already (`launch/hosts/layout.py`).

The links between consecutive hosts are measured with the model's own backend. They show the slowest link, and islands
of hosts. With GPUs, each host is described by its slowest GPU and its smallest memory, and links within a host come
from the planner's catalog.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import itertools
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.messages import all_gather_json, broadcast_json
from trainingkit.cluster.probe.collectives import PairLink, ProbeEffort, measure_neighbors
from trainingkit.cluster.probe.inventory import probe_cluster
from trainingkit.config.compatibility import allows_layout
from trainingkit.config.recipe import Recipe, load_run_recipe, save_recipe
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.section import check
from trainingkit.core.units import format_seconds
from trainingkit.device import gpu_name, total_bytes
from trainingkit.parallel.section import ParallelSection
from trainingkit.planner import Answer
from trainingkit.planner.cluster import Cluster, cluster_of, gpu_named, probed_cluster
from trainingkit.planner.cluster.spec import TCP_SHARE, HostSpec, with_hosts, with_islands
from trainingkit.planner.launch import recipe_settings
from trainingkit.planner.output import plan_table
from trainingkit.planner.search import Plan
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.trainer.balance.stages import UNEQUAL_SPEED_RATIO, record_speeds
from trainingkit.trainer.memory_model import GPU_SHARE, MemoryModel, streams_weights
from trainingkit.trainer.session.session import Session, build_mesh
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.planning import plan_recipe
from trainingkit.trainer.setup.prepare_model import cast_for_prediction, predicted_compute
from trainingkit.trainer.worker_memory import PROCESS_BYTES, SHARDING_RATE

LINK_PROBE_EFFORT = ProbeEffort(pings=6, transfers=2)
PROBE_TRIAL_S = 0.2
HEARTBEAT_POLL_S = 0.2
MIN_REPORTED_SPEEDUP = 1.5
"""The speedup from which an alternative, such as using fewer hosts, is named."""
STREAMING_SLOWDOWN = 1.7
"""The assumed cost of streaming frozen weights, including the activation checkpointing that comes with it."""


def choose_layout(recipe: Recipe, session: Session) -> tuple[Recipe, Session]:
    """Return the recipe with the chosen layout, and the session with its mesh. Every rank must call this."""
    choice: list[Any] = [{}, "there is only one process"]
    if session.group is not None and session.control_group is not None:
        choice = _choose_on_rank_zero(session, lambda: _previous_layout(session))
        if choice[0] is None:
            describe, speeds = _measure_cluster(session.rank, session.group, session.device)
            if session.rank == 0 and speeds and max(speeds) > UNEQUAL_SPEED_RATIO * min(speeds):
                record_speeds(session.run, speeds, step=0, reason="measured at the start, with blocks of a transformer")
            choice = _choose_on_rank_zero(session, lambda: _plan_layout(recipe, *describe(), session.world_size))
    settings, reason = choice
    # The user's own choices stay, unless the plan fits only with full checkpointing.
    layout = recipe.parallel.model_dump(include={"boundary", "tied_rows", "fast_step"}) | settings.get("parallel", {})
    if recipe.parallel.recompute != "none" and layout.get("recompute") != "full":
        layout["recompute"] = recipe.parallel.recompute
    # Under `batch.global`, the plan's batch size limits the micro-batches, and their number follows from that.
    step = settings.get("step", {}) if recipe.batch.global_size is None else {}
    chosen = recipe.model_copy(
        update={
            "parallel": check(ParallelSection, layout, field="parallel"),
            "batch": recipe.batch.model_copy(update=settings.get("batch", {})),
            "step": recipe.step.model_copy(update=step),
        }
    )
    mesh = chosen.degrees(session.world_size)
    if session.disks.is_leader:
        with session.run.written():
            save_recipe(session.run, chosen)
            if session.rank == 0:
                decisions.record(session.run.decisions, step=0, choice="parallel", value=str(mesh), reason=reason)
    notes = (*session.notes, ("parallel", f"Parallel: {mesh}: {reason}."))
    return chosen, dataclasses.replace(session, mesh=build_mesh(chosen, session.place, session.device), notes=notes)


def _choose_on_rank_zero(session: Session, choose: Callable[[], list[Any] | None]) -> list[Any]:
    """Return rank 0's layout settings and its reason on all ranks. They wait without a timeout while it works."""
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
    return broadcast_json(choice.result() or [None, None], session.control_group)


def _previous_layout(session: Session) -> list[Any] | None:
    """Return the layout chosen before a restart, or None if there is none that fits the current ranks."""
    if session.attempt == 1 or not session.run.recipe.exists():
        return None
    saved = load_run_recipe(session.run)
    try:
        saved.degrees(session.world_size)
    except TrainingKitError:
        return None
    if saved.parallel.auto:
        return None
    batch = {"size": saved.batch.size} if saved.batch.has_size else {}
    settings = {"parallel": saved.parallel.model_dump(exclude_none=True), "batch": batch}
    return [{**settings, "step": {"accumulate": saved.step.accumulate}}, "chosen when the run started"]


def _measure_cluster(
    rank: int, group: dist.ProcessGroup, device: torch.device
) -> tuple[Callable[[], tuple[Cluster | None, float]], list[float] | None]:
    """Measure the hosts and their links. All ranks must call this.

    Returns:
        A function for rank 0 that returns the planner's cluster (None for an unknown GPU) and the smallest memory,
        and each CPU rank's FLOP/s.
    """
    if device.type != "cpu":
        gpus, links = measure_gpus(group, device)
        return lambda: (describe_cluster(gpus, links), min(gpu.memory_bytes for gpu in gpus)), None
    inventory = probe_cluster(rank, group, budget_s=None, try_s=PROBE_TRIAL_S)
    links = measure_neighbors(group, [host.name for host in inventory.hosts], device, LINK_PROBE_EFFORT)

    def describe() -> tuple[Cluster, float]:
        cluster = probed_cluster(dataclasses.replace(inventory, links=tuple(links)).table())
        return cluster, cluster.gpu.memory_bytes

    return describe, [each.flops[-1] for each in inventory.training]


def _plan_layout(recipe: Recipe, cluster: Cluster | None, memory_bytes: float, ranks: int) -> list[Any]:
    """Return the chosen settings by section, and the reason for the choice."""
    if cluster is None:
        return _fallback_layout(recipe, memory_bytes, ranks, "the planner does not know this device", on_gpu=True)
    try:
        answer = plan_recipe(recipe, cluster)
    except TrainingKitError as error:
        why = f"{error.problem[0].lower()}{error.problem[1:].rstrip('.')}"
        is_slow = len(cluster.hosts) > 1 and min(host.gbit for host in cluster.hosts) < 8e-9 * SHARDING_RATE
        return _fallback_layout(recipe, memory_bytes, ranks, why, on_gpu=cluster.workers is None, is_slow=is_slow)
    if streams_weights(recipe) and not answer.best.layout.is_plain:
        with contextlib.suppress(TrainingKitError):
            if STREAMING_SLOWDOWN * plan_recipe(recipe, cluster, streamed=True).best.step_s < answer.best.step_s:
                return [{}, f"streaming frozen weights is faster than {_format_mesh(answer.best)} on these links"]
    settings = recipe_settings(plan_table(answer.best))
    del settings["parallel"]["replicate"]  # derived from the worker count, which a restart may change
    return [settings, _explain(answer)]


def _fallback_layout(
    recipe: Recipe, memory_bytes: float, ranks: int, why: str, *, on_gpu: bool, is_slow: bool = False
) -> list[Any]:
    """Choose a layout without the planner: replicas if the model fits, else sharding, or a pipeline on slow links."""
    info = open_data(recipe).info
    if recipe.model_section().parameter_count(info):
        with torch.device("meta"):
            model = recipe.build_model(info, weights=False)
        cast_for_prediction(model, recipe, on_gpu=on_gpu)
        compute = predicted_compute(recipe, on_gpu=on_gpu, model=model)
        memory = MemoryModel.of(model, recipe, ranks=ranks, on_gpu=on_gpu, compute=compute)
        tokens = (info.seq_len or 0) * (1 if recipe.batch.global_size else recipe.batch.size)
        capacity = int(GPU_SHARE * memory_bytes if on_gpu else memory_bytes - PROCESS_BYTES)
        if memory.minimum(tokens) <= (capacity if tokens else capacity // 2):  # Images get half for activations.
            how = " by streaming frozen weights" if memory.streamed(capacity, tokens) else ""
            return [{}, f"{why}, and the model fits each worker{how}"]
        micro_batches = max(ranks, recipe.parallel.micro_batches) if recipe.batch.global_size else recipe.batch.size
        layout = {"pipeline": ranks, "micro_batches": micro_batches}
        if (
            is_slow
            and tokens
            and ranks <= min(micro_batches, memory.activations.blocks)
            and allows_layout(recipe, layout)
        ):
            return [{"parallel": layout}, f"{why}, and the links are too slow for sharding"]
    if not allows_layout(recipe, {"shard": ranks}):
        return [{}, f"{why}, and the recipe's other settings rule out sharding"]
    return [{"parallel": {"shard": ranks}}, f"{why}, and sharding takes the least memory"]


def _explain(answer: Answer) -> str:
    """Summarize the predicted step time of the best plan, of another mesh, and of a much faster alternative."""
    best, mesh = answer.best, _format_mesh(answer.best)
    text = f"the fastest of {answer.found.considered:,} layouts that run here, {format_seconds(best.step_s)} per step"
    other = next((plan for plan in answer.plans if _format_mesh(plan) != mesh), None)
    if len(answer.cluster.hosts) > answer.cluster.island > answer.cluster.per_node:
        text += f" on islands of {answer.cluster.island} hosts"
    if best.verdict == "tight":
        text += ", but memory is tight"
    if other is not None:
        text += f"; {_format_mesh(other)} would take {format_seconds(other.step_s)}"
    gains = [(each.plan.tokens_per_s / best.tokens_per_s, each.name) for each in answer.alternatives() if each.plan]
    speedup, name = max(gains, key=lambda gain: gain[0], default=(1.0, ""))
    if speedup > MIN_REPORTED_SPEEDUP:
        text += f'; the alternative "{name}" would be {speedup:.1f} times as fast'
    return text


def _format_mesh(plan: Plan) -> str:
    settings = recipe_settings(plan_table(plan))["parallel"]
    return str(check(ParallelSection, settings).degrees(plan.layout.devices))


class RankGpu(NamedTuple):
    """The GPU of one rank."""

    host: str
    name: str
    memory_bytes: int


def measure_gpus(group: dist.ProcessGroup, device: torch.device) -> tuple[list[RankGpu], list[PairLink]]:
    """Return each rank's GPU, and the links between consecutive hosts. All ranks must call this."""
    gpus = [RankGpu(*each) for each in all_gather_json([host_key(), gpu_name(device), total_bytes(device)], group)]
    return gpus, measure_neighbors(group, [gpu.host for gpu in gpus], device, LINK_PROBE_EFFORT)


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
