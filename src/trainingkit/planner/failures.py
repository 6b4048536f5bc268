"""Model the recovery time and the goodput of a plan whose hosts fail. It extrapolates from a few measured hosts.

Hosts fail independently, so a job of H hosts fails at the Poisson rate L = H / MTBF. Training proceeds in segments,
each of which is lost if a failure interrupts it: one step with in-process recovery, or the steps between two snapshots
with restarts. A failure costs the downtime R, which starts again if another host fails meanwhile. A segment of S
seconds then takes

    exp(L R) (exp(L S) - 1) / L

seconds on average (Daly, "A higher order estimate of the optimum checkpoint interval for restart dumps", 2006).
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from trainingkit.core.errors import ConfigError
from trainingkit.planner.search import Plan

MAX_HOSTS = 10_000
HOST_COUNTS = (10, 100, 1000, MAX_HOSTS)
"""The host counts that are shown besides the cluster's own."""
MODEL_NOTE = (
    "This is a model, not a measurement: its times come from at most five CPU hosts. Other host counts keep the "
    "plan's step time. Only plain replicas (--fix tp=1,pp=1,shard=0) recover in process, with --hosts MIN:MAX. "
    "Restarts assume a spare host."
)

MEASURED_HOSTS = 3
REGROUP_S = 0.8
"""From a host's exit until the survivors train again. In `bench chaos`, the median of the pause minus half a step."""
RESTART_S = 26.0
"""From a host's exit until torchrun's new workers train. Measured once by `bench chaos`."""
START_S = 16.0
"""From the start of `trainingkit join` until the host can receive the state: `bench chaos`'s join minus its pause."""
LINK_SHARE = 0.9
"""Assumed: the fraction of the link rate that a transfer of the state reaches."""
PEER_CONNECT_S = 0.005
"""Assumed: five process groups each take a millisecond to connect to one more rank."""
COPY_BYTES_S, READ_BYTES_S = 1.2e9, 0.14e9
"""`bench recovery`, on one core: staging a snapshot, and finding, verifying and reading one."""
GRACE_S, TIMEOUT_S = 60.0, 300.0
"""The defaults of `membership.grace_s` and `sync.timeout_s`, after which a silent host is given up."""
STATE_BYTES = 12
"""An fp32 weight and Adam's two moments."""
_MAX_EXPONENT = 300.0


@dataclass(frozen=True)
class Recovery:
    """The time that host failures cost under one recovery method.

    Args:
        downtime_s: From a failure until training restarts.
        work_s: The training time of one segment.
        save_s: The pause for the snapshot that ends a segment.
        join_s: The pause when a host returns.
    """

    downtime_s: float
    work_s: float
    save_s: float = 0.0
    join_s: float = 0.0

    @property
    def recovery_s(self) -> float:
        """The mean time from an isolated failure until the lost work has been repeated."""
        return self.downtime_s + (self.work_s + self.save_s) / 2

    def goodput(self, failures_per_s: float) -> float:
        """Return the fraction of time spent on steps that are kept. Every failed host is assumed to rejoin."""
        exponents = [failures_per_s * seconds for seconds in (self.downtime_s + self.join_s, self.work_s + self.save_s)]
        if max(exponents) > _MAX_EXPONENT:
            return 0.0
        return self.work_s * failures_per_s * math.exp(-exponents[0]) / math.expm1(exponents[1])


@dataclass(frozen=True)
class FailureEstimate:
    """The predicted recovery time and goodput for one host count, recovery method and kind of failure.

    Args:
        method: "in process" or "restart".
        failure: "exit" if the host's connections close, or "silence" if it freezes or loses power.
        between_failures_s: The mean time between failures of any host.
        rejoin_s: From the start of a replacement host until it trains. None if it joins in the restart.
        snapshot_every_s: The best snapshot interval, or None if recovery needs no snapshot.
    """

    hosts: int
    method: str
    failure: str
    between_failures_s: float
    recovery_s: float
    goodput: float
    rejoin_s: float | None = None
    snapshot_every_s: float | None = None


def estimate_failures(plan: Plan, mtbf_s: float) -> list[FailureEstimate]:
    """Estimate failure costs at the plan's host count and at `HOST_COUNTS`, with fixed step time and state per host.

    Args:
        mtbf_s: The mean time between failures of one host.

    Raises:
        ConfigError: If `mtbf_s` is not positive, or the cluster has more than `MAX_HOSTS` hosts.
    """
    own = plan.cluster.host_count
    if not 0 < mtbf_s < math.inf:
        raise ConfigError(
            "`--mtbf` must be above zero.", field="--mtbf", found=mtbf_s, next_step="Write for example --mtbf 30d."
        )
    if own > MAX_HOSTS:
        raise ConfigError(
            "The cluster is too large for the failure model.",
            field="--mtbf",
            found=f"{own:,} hosts",
            expected=f"at most {MAX_HOSTS:,}",
            next_step="Omit --mtbf, or plan for fewer hosts.",
        )
    return [each for hosts in sorted({own, *HOST_COUNTS}) for each in _estimate_for_hosts(plan, hosts, hosts / mtbf_s)]


def with_best_interval(downtime_s: float, step_s: float, save_s: float, failures_per_s: float) -> Recovery:
    """Return the `Recovery` for restarting from snapshots, at the snapshot interval that maximizes goodput."""

    def recovery(steps: int) -> Recovery:
        return Recovery(downtime_s, steps * step_s, save_s)

    low, high = 1, max(1, math.ceil(1 / (failures_per_s * step_s)))  # the optimum is below the time between failures
    while low < high:
        middle = (low + high) // 2
        if recovery(middle + 1).goodput(failures_per_s) > recovery(middle).goodput(failures_per_s):
            low = middle + 1
        else:
            high = middle
    return recovery(low)


def _estimate_for_hosts(plan: Plan, hosts: int, rate: float) -> list[FailureEstimate]:
    job, cluster, layout = plan.job, plan.cluster, plan.layout
    whole_replicas = layout.is_plain
    state_bytes = STATE_BYTES * job.model.params() * job.trained_share / (1 if whole_replicas else cluster.host_count)
    connect_s = PEER_CONNECT_S * max(0, hosts * cluster.per_node - MEASURED_HOSTS)
    copy_s = state_bytes / COPY_BYTES_S
    estimates = []
    if whole_replicas and hosts > 1:
        regroup_s = REGROUP_S + connect_s + copy_s
        transfer_s = state_bytes / (LINK_SHARE * cluster.far_bytes_s * cluster.per_node)
        join_s = regroup_s + transfer_s * plan.time.exchange_s / plan.step_s  # the transfer delays the exchange
        for failure, detect_s in (("exit", 0.0), ("silence", GRACE_S)):
            model = Recovery(detect_s + regroup_s, plan.step_s, join_s=join_s)
            figures = (model.recovery_s, model.goodput(rate))
            rejoin_s = START_S + transfer_s + regroup_s
            estimates.append(FailureEstimate(hosts, "in process", failure, 1 / rate, *figures, rejoin_s=rejoin_s))
    for failure, detect_s in (("exit", 0.0), ("silence", TIMEOUT_S)):
        downtime_s = detect_s + RESTART_S + connect_s + state_bytes / READ_BYTES_S
        model = with_best_interval(downtime_s, plan.step_s, copy_s, rate)
        figures = (model.recovery_s, model.goodput(rate))
        estimates.append(FailureEstimate(hosts, "restart", failure, 1 / rate, *figures, snapshot_every_s=model.work_s))
    return estimates
