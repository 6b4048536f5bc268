"""Fit a cluster's device speeds, update and codec times, link rate and fixed overheads to the phases of a short run.

The trainer reads an `ObservedRun` from a run folder. Its machines are first described as a cluster, whose constants are
then fitted. With plain replicas, each constant has its own phase. A sharded, tensor-parallel or pipeline-parallel model
communicates within forward and backward, so such a run determines only one of the device speed and the link rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_seconds
from trainingkit.planner.cluster.catalog import find_gpu
from trainingkit.planner.cluster.spec import (
    TCP_SHARE,
    Calibration,
    Cluster,
    Gpu,
    HostSpec,
    list_hosts,
    typical_workers,
    with_hosts,
    with_link,
)
from trainingkit.planner.cost.stages import pipe_costs, scale_pass_times
from trainingkit.planner.cost.step import StepTime, assemble_step, predict
from trainingkit.planner.cost.update import codec_seconds, optimizer_seconds, trained_params
from trainingkit.planner.layout import Layout, TrainingJob

MIN_WAIT_SHARE = 0.2
"""A shorter wait, as a fraction of the step, may be jitter and does not replace a stated link rate."""
MAX_STRETCH = 1.25
"""A compressed exchange does not quite saturate a link. Within this factor, the stated rate is kept."""
MIN_GBIT, MAX_GBIT = 1e-6, 1e4


@dataclass(frozen=True)
class ObservedStep:
    """The measured timings of one training step on one rank.

    Args:
        samples: The rank's share of the global batch.
        compute_s: Input, forward and backward.
        wait_s: Waiting for the network or for other ranks.
        codec_s, hidden_codec_s: Encoding and decoding after backward, and during it.
    """

    samples: float
    step_s: float
    compute_s: float
    update_s: float
    wait_s: float = 0.0
    codec_s: float = 0.0
    hidden_codec_s: float = 0.0
    other_s: float = 0.0


@dataclass(frozen=True)
class ObservedHost:
    """A host of the run.

    Args:
        device: "cpu", the GPU's name, or "" for a GPU whose name was not recorded.
        memory_bytes: The memory of one device, or 0 if it was not recorded.
        ranks: The steps of each rank. All ranks of the run list the same steps.
    """

    name: str
    device: str
    memory_bytes: float
    ranks: tuple[tuple[ObservedStep, ...], ...]


@dataclass(frozen=True)
class ObservedRun:
    """A measured run: its job, layout and step timings after warm-up. `notes` lists missing measurements."""

    job: TrainingJob
    layout: Layout
    hosts: tuple[ObservedHost, ...]
    notes: tuple[str, ...] = ()

    def typical(
        self,
        value: Callable[[ObservedStep], float],
        over_ranks: Callable[[Sequence[float]], float] = fmean,
        host: ObservedHost | None = None,
    ) -> float:
        """Return the interquartile mean of a value over sync rounds, which ignores outliers.

        Args:
            over_ranks: Combines the ranks' values for one sync round.
            host: Limits the ranks to this host.
        """
        ranks = [rank for each in ([host] if host else self.hosts) for rank in each.ranks]
        every = self.layout.every
        starts = range(0, len(ranks[0]) - every + 1, every)
        rounds = sorted(over_ranks([fmean(map(value, rank[at : at + every])) for rank in ranks]) for at in starts)
        trim = (len(rounds) + 1) // 4
        return fmean(rounds[trim : len(rounds) - trim])


def calibrate(run: ObservedRun, stated: Cluster | None = None) -> Cluster:
    """Return a cluster whose constants reproduce the run.

    Args:
        stated: The machines to plan for, by default those of the run. It may have more or fewer hosts of the same kind.

    Raises:
        ConfigError: If the run does not match `stated`, or cannot be interpreted without it.
    """
    cluster = recorded_cluster(run) if stated is None else matched_cluster(run, stated)
    if cluster.workers is not None:
        workers = cluster.workers.model_copy(update={"precision": run.job.precision})
        cluster = cluster.model_copy(update={"workers": workers})
    cluster = cluster.model_copy(update={"calibration": Calibration()})
    fit = _fit_data_parallel if run.layout.is_plain else _fit_model_parallel
    cluster, note = fit(run, cluster, link_known=stated is not None)
    steps, step_s = len(run.hosts[0].ranks[0]), run.typical(lambda step: step.step_s)
    speeds = ", ".join(f"{host.name} {host.speed:.2f}" for host in cluster.hosts)
    summary = f"Calibrated on {steps} steps of {format_seconds(step_s)}. Speed relative to the cost model: {speeds}."
    cluster = _with_calibration(cluster, notes=(summary, note, *run.notes))
    if stated is None or has_same_hosts(run, stated):
        return cluster
    fitted = {"speed": cluster.speed, "calibration": cluster.calibration, "workers": cluster.workers, "hosts": ()}
    return with_link(stated.model_copy(update=fitted), cluster.far_gbit * cluster.per_node)


def _fit_data_parallel(run: ObservedRun, cluster: Cluster, *, link_known: bool) -> tuple[Cluster, str]:
    job, layout = run.job, run.layout
    cluster = with_hosts(
        cluster, [_fit_host_speed(run, cluster, *pair) for pair in zip(cluster.hosts, run.hosts, strict=True)]
    )
    predicted_codec_s = codec_seconds(cluster, layout, trained_params(job, layout))
    measured_codec_s = run.typical(lambda step: step.codec_s + _codec_contention_s(step))
    cluster = _with_calibration(
        cluster,
        update=run.typical(lambda step: step.update_s, max) / optimizer_seconds(job, cluster, layout),
        codec=measured_codec_s / predicted_codec_s if predicted_codec_s and measured_codec_s else 1.0,
        host_s=run.typical(lambda step: step.other_s),
    )
    # A short run may not have balanced its batches yet, so the measured compute time replaces the predicted one.
    compute_s = max(run.typical(_compute_s, host=host) for host in run.hosts)
    costs = pipe_costs(job, cluster, layout)
    costs = scale_pass_times(costs, compute_s / costs.busiest_s / layout.micro_batches(job.global_batch))

    def step_time(candidate: Cluster) -> StepTime:
        return assemble_step(job, candidate, layout, costs, compute_s)

    step_s, note = run.typical(lambda step: step.step_s), "The run used one host, so the link rate is not calibrated."
    if len(run.hosts) > 1:
        jitter_s = max(0.0, run.typical(_compute_s, max) - compute_s)
        cluster, note = _fit_link(run, cluster, lambda each: step_time(each).step_s + jitter_s, link_known=link_known)
    sync_s = max(0.0, step_s - step_time(cluster).step_s) if layout.devices > 1 else 0.0
    return _with_calibration(cluster, sync_s=sync_s * layout.every), note


def _fit_link(
    run: ObservedRun, cluster: Cluster, predicted_s: Callable[[Cluster], float], *, link_known: bool
) -> tuple[Cluster, str]:
    """Fit the link rate to the step time that compute does not explain, if all ranks waited for the network."""
    step_s, wait_s = run.typical(lambda step: step.step_s), run.typical(lambda step: step.wait_s, min)
    waited, stated_gbit = wait_s > MIN_WAIT_SHARE * step_s, cluster.far_gbit * cluster.per_node
    target_s = step_s if waited else predicted_s(with_link(cluster, MAX_GBIT)) + wait_s
    gbit = _solve(lambda rate: predicted_s(with_link(cluster, rate)), target_s, MIN_GBIT, MAX_GBIT)
    if not waited and link_known and gbit < stated_gbit:
        return cluster, "The run hardly waited for the network, so the link rate is that of --cluster."
    if not waited:
        note = f"The run hardly waited for the network, so the link may be faster than the assumed {_as_mbit(gbit)}."
        return _with_slowest_link(cluster, gbit), note
    if link_known and run.layout.codec != "none" and gbit < stated_gbit < MAX_STRETCH * gbit:
        note = (
            f"The compressed exchange reached {gbit / stated_gbit:.0%} of the expected rate on {_as_mbit(stated_gbit)}."
        )
        return _with_calibration(cluster, stretch=stated_gbit / gbit), note
    return _with_slowest_link(cluster, gbit), f"The run measured a link of {_as_mbit(gbit)}."


def _fit_host_speed(run: ObservedRun, cluster: Cluster, host: HostSpec, observed: ObservedHost) -> HostSpec:
    """Return `host` with its speed factor fitted so that the predicted compute time matches the measured one."""
    alone = with_hosts(cluster, [host.model_copy(update={"speed": 1.0})])
    micros = run.layout.micro_batches(run.job.global_batch)
    samples = run.typical(lambda step: step.samples, host=observed) / micros
    whole = max(1, math.floor(samples))
    low, high = (pipe_costs(run.job, alone, replace(run.layout, micro_batch=n)).busiest_s for n in (whole, whole + 1))
    predicted_s = micros * (low + max(0.0, samples - whole) * (high - low))
    return host.model_copy(update={"speed": predicted_s / run.typical(_compute_s, host=observed)})


def _codec_contention_s(step: ObservedStep) -> float:
    """Return how long compression delayed the backward pass, assuming that the two share the device equally."""
    return min(step.hidden_codec_s, step.compute_s) / 2


def _compute_s(step: ObservedStep) -> float:
    return step.compute_s - _codec_contention_s(step)


def _fit_model_parallel(run: ObservedRun, cluster: Cluster, *, link_known: bool) -> tuple[Cluster, str]:
    if len(run.hosts) > 1 and not link_known:
        raise ConfigError(
            "A model-parallel run on several hosts does not separate compute time from network time.",
            field="--calibrate",
            found="a run with parallel.shard, parallel.tensor or parallel.pipeline",
            expected="a run with plain replicas, or a --cluster that states the link rate",
            next_step="Add --cluster with a file that has `node_gbit`, or calibrate with a smaller model or with LoRA.",
        )

    def step_s(candidate: Cluster) -> float:
        return predict(run.job, candidate, run.layout).step_s

    def faster(factor: float) -> Cluster:
        return with_hosts(cluster, [host.model_copy(update={"speed": host.speed * factor}) for host in cluster.hosts])

    measured_s = run.typical(lambda step: step.step_s)
    if step_s(cluster) > 2 * step_s(with_link(cluster, MAX_GBIT)):
        gbit = _solve(lambda rate: step_s(with_link(cluster, rate)), measured_s, MIN_GBIT, MAX_GBIT)
        fitted, what = _with_slowest_link(cluster, gbit), f"the link rate ({_as_mbit(gbit)})"
    else:
        fitted, what = (
            faster(_solve(lambda factor: step_s(faster(factor)), measured_s, 1e-4, 100)),
            "the device speed",
        )
    if not math.isclose(step_s(fitted), measured_s, rel_tol=0.01):
        return cluster, "No constant was changed, because none explains this model-parallel run. Use plain replicas."
    return fitted, f"The run was model-parallel, so only {what} is calibrated."


def _with_slowest_link(cluster: Cluster, gbit: float) -> Cluster:
    """Return the cluster with its slowest link set to `gbit`, and any other link raised to at least that rate."""
    slowest = min(host.gbit for host in cluster.hosts)
    hosts = [h.model_copy(update={"gbit": gbit if h.gbit == slowest else max(gbit, h.gbit)}) for h in cluster.hosts]
    return with_hosts(cluster, hosts)


def _solve(seconds: Callable[[float], float], target_s: float, low: float, high: float) -> float:
    """Return the smallest rate in [low, high] with `seconds(rate) <= target_s`, by bisection on a log scale."""
    for _ in range(40):
        middle = math.sqrt(low * high)
        low, high = (middle, high) if seconds(middle) > target_s else (low, middle)
    return high


def _with_calibration(cluster: Cluster, **changes: object) -> Cluster:
    return cluster.model_copy(update={"calibration": cluster.calibration.model_copy(update=changes)})


def _as_mbit(gbit: float) -> str:
    return f"{1000 * gbit:,.1f} Mbit/s"


def recorded_cluster(run: ObservedRun) -> Cluster:
    """Build a cluster from the run's own records. Its link rate is a placeholder.

    Raises:
        ConfigError: If the records do not name a GPU of the catalog.
    """
    hosts = [
        HostSpec(name=host.name, gpu=_recorded_device(host), devices=len(host.ranks), gbit=1.0) for host in run.hosts
    ]
    workers = typical_workers(run.job.precision) if run.hosts[0].device == "cpu" else None
    base = Cluster(gpu=hosts[0].gpu, nodes=1, per_node=1, island=1, far_gbit=1.0, far_share=TCP_SHARE, workers=workers)
    return with_hosts(base, hosts)


def has_same_hosts(run: ObservedRun, stated: Cluster) -> bool:
    """Return whether the run used as many hosts and devices as the cluster has."""
    sizes = sorted(len(host.ranks) for host in run.hosts)
    return len(sizes) == stated.host_count and sizes == sorted(host.devices for host in list_hosts(stated))


def matched_cluster(run: ObservedRun, stated: Cluster) -> Cluster:
    """Return the cluster `stated` with only the run's hosts, in rank order. Hosts match by name, or else by speed.

    Raises:
        ConfigError: If the run used other devices, or only part of a cluster with several GPU models.
    """
    _check_devices(run, stated)
    if not has_same_hosts(run, stated):
        gbit = stated.far_gbit * stated.per_node
        hosts = [HostSpec(name=host.name, gpu=stated.gpu, devices=len(host.ranks), gbit=gbit) for host in run.hosts]
        return with_hosts(stated, hosts)
    named = {(host.name, host.devices): host for host in list_hosts(stated)}
    keys = [(host.name, len(host.ranks)) for host in run.hosts]
    if sorted(named) == sorted(keys):
        return with_hosts(stated, [named[key] for key in keys])
    speeds = [(len(host.ranks), run.typical(lambda s: s.samples / s.compute_s, host=host)) for host in run.hosts]
    order = sorted(range(len(speeds)), key=speeds.__getitem__)
    ranked = dict(zip(order, sorted(list_hosts(stated), key=lambda h: (h.devices, h.device_rate)), strict=True))
    return with_hosts(stated, [ranked[at].model_copy(update={"name": host.name}) for at, host in enumerate(run.hosts)])


def _check_devices(run: ObservedRun, stated: Cluster) -> None:
    offered = {"cpu"} if stated.workers else {host.gpu.name for host in stated.hosts} or {stated.gpu.name}
    used = {"cpu" if host.device == "cpu" else getattr(find_gpu(host.device), "name", "GPU") for host in run.hosts}
    matches = used == offered or ("GPU" in used and not stated.workers)
    if not matches or (len(offered) > 1 and not has_same_hosts(run, stated)):
        raise ConfigError(
            "The run did not use the devices of `--cluster`.",
            field="--calibrate",
            found=f"{run.layout.devices} x {', '.join(sorted(used))}",
            expected=f"a run on {', '.join(sorted(offered))}" + (" that uses all hosts" if len(offered) > 1 else ""),
            next_step="Omit --cluster to plan for the run's own machines, or calibrate with a run on that cluster.",
        )


def _recorded_device(host: ObservedHost) -> Gpu:
    memory_gib = host.memory_bytes / 2**30
    if host.device == "cpu":  # `Workers` gives the times, so these rates only scale the column "of peak"
        rates = {"fp32": 0.1}
        links = {"memory_gbps": 10.0, "near_gbps": 1.0, "far_gbit": 1.0}
        return Gpu.model_validate(
            {"name": "cpu", "memory_gib": memory_gib, "peak": rates, "achievable": rates, "units": 1, **links}
        )
    gpu = find_gpu(host.device)
    if gpu is None:
        raise ConfigError(
            "The run's records do not name a GPU that the planner knows.",
            field="--calibrate",
            found=repr(host.device) if host.device else "no GPU name",
            expected="a GPU in the catalog",
            next_step="Add --cluster with the most similar GPU, such as rtx4090:2x1. Calibration corrects its speed.",
        )
    return gpu.model_copy(update={"memory_gib": memory_gib or gpu.memory_gib})
