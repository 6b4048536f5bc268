"""Decide which workers of an open run wait as spares, because they have nothing to do or would delay the finish.

A spare is outside the roster. It keeps its model loaded and its heartbeats running, and takes part in nothing else.

    before admission   the joiner checks the number of workers (`check_count`) and the forecast (`admission.py`)
    after a change     the members send away any workers beyond `batch.global` (`find_surplus`)
    at a review        they look for hosts that idle, or slow the run by forecast or measurement (`choose_spares`)

The first member recalls a spare once members are missing and the run has become slower than it was with that spare. A
spare that does not help after all returns with the new figures, so only another loss can recall it again.

These functions are pure. Ranks that pass the same values get the same result.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from trainingkit.cluster.membership.roster import Spare
from trainingkit.core.exchange_plan import Traffic
from trainingkit.core.topology import Topology
from trainingkit.core.units import format_plural
from trainingkit.sync.auto.decision import Decision, Job, decide, forecast_hosts
from trainingkit.sync.auto.forecast import ExchangeLoad
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.traffic import count_messages, read_level

MAX_SLOWDOWN = 1.05
FIRST_REVIEW = 16
"""Reviews begin this many steps after a change. Their intervals double, up to `REVIEW_EVERY`."""
LAST_TRIAL_REVIEW = 64
"""New hosts are accepted this many steps after a change."""
REVIEW_EVERY = 256
MIN_TIMED_STEPS, MAX_TIMED_STEPS = 3, 32
ERROR_MARGIN = 2.0
"""A slowdown counts only beyond this many standard errors of both measurements."""
IDLE_SHARE = 0.8
"""A host is idle if it has no samples in this share of the steps."""
IDLE_RECALL = 1.1
"""A slowdown by this factor can recall an idle host."""
SLOW_LINK_SHARE = 0.5
"""A link is slow if it has less than this share of the median rate."""


class Pace(NamedTuple):
    """The seconds per sample of a run, with their standard error. They include the extra steps of lossy compression."""

    sample_s: float
    error_s: float = 0.0

    @staticmethod
    def measure(step_seconds: Sequence[float], samples: float) -> Pace | None:
        """Return the pace of steps with this many samples each, or None if there are too few steps."""
        if len(step_seconds) < MIN_TIMED_STEPS:
            return None
        error_s = statistics.stdev(step_seconds) / math.sqrt(len(step_seconds))
        return Pace(statistics.fmean(step_seconds) / samples, error_s / samples)

    def scaled(self, factor: float) -> Pace:
        """Return the pace of steps that take `factor` times as long."""
        return Pace(factor * self.sample_s, factor * self.error_s)

    def is_slower_than(self, other: Pace) -> bool:
        """Return whether this pace is slower by more than `MAX_SLOWDOWN` and the noise."""
        return self.sample_s - MAX_SLOWDOWN * other.sample_s > ERROR_MARGIN * math.hypot(self.error_s, other.error_s)


class WorkerReport(NamedTuple):
    """What a member reports at a review.

    Attributes:
        is_new: Whether it has joined since the pace was last accepted.
        idle_share: The share of the timed steps in which it had no samples.
        busy_s, tokens: Its seconds per step without waiting, and its tokens per step if they are counted.
        step_s: Its seconds per step, including the waits.
        slowdown_s: How much longer its own passes take per step than before the latest join.
        passes_s: The part of `busy_s` that forward and backward take.
    """

    host_id: str
    must_stay: bool = False
    is_new: bool = False
    idle_share: float = 0.0
    busy_s: float = 0.0
    tokens: float = 0.0
    step_s: float = 0.0
    slowdown_s: float = 0.0
    passes_s: float = 0.0


class Load(NamedTuple):
    """What a step demands of the hosts.

    Attributes:
        is_fixed: Whether the number of samples stays the same if a host leaves, as under `batch.global`.
        traffic: The messages, or None if the links are unknown.
        job: The levels that "auto" may choose, or None for a named codec.
        extra_steps: The additional steps that the current level needs, as a fraction.
        is_settling: Whether the level or the shares have changed during the timed steps, or may be about to.
    """

    is_fixed: bool
    traffic: Traffic | None
    job: Job | None = None
    extra_steps: float = 0.0
    is_settling: bool = False


class SpareChoice(NamedTuple):
    """The ranks that become spares, and why."""

    ranks: list[int]
    spare: Spare


def is_review_due(steps: int) -> bool:
    """Return whether the members review each other after this many steps together."""
    return steps >= FIRST_REVIEW and (steps.bit_count() == 1 or steps % REVIEW_EVERY == 0)


def check_count(workers: int, max_workers: int | None) -> Spare | None:
    """Return why the last of `workers` workers is a spare, or None if a step has a sample for it."""
    if max_workers is None or workers <= max_workers:
        return None
    samples = format_plural(max_workers, "sample")
    return Spare(f"a step has only {samples} (batch.global), so further workers would have nothing to do", max_workers)


def with_remedy(reason: str, decision: Decision) -> str:
    """Extend a spare's reason by what would make it useful, if the decision says so."""
    return f"{reason}. {decision.remedy}" if decision.remedy else reason


def find_surplus(workers: int, max_workers: int | None) -> SpareChoice | None:
    """Choose the last ranks as spares if the run has more workers than samples per step."""
    spare = check_count(workers, max_workers)
    return None if spare is None else SpareChoice(list(range(spare.workers, workers)), spare)


def choose_spares(reports: Sequence[WorkerReport], load: Load, now: Pace, before: Pace | None) -> SpareChoice | None:
    """Choose the hosts that do not help.

    These are the hosts without samples, or else those that `decide` leaves out, or else the weakest new host of a run
    that has become slower.

    Args:
        before: The pace before the new hosts joined, if it is known.
    """
    free = [ranks for ranks in _ranks_by_host(reports) if not any(reports[rank].must_stay for rank in ranks)]

    def choose(ranks: list[int], reason: str, recall_s: float) -> SpareChoice | None:
        staying = len(reports) - len(ranks)
        return SpareChoice(ranks, Spare(reason, staying, recall_s)) if staying else None

    idle_hosts = [ranks for ranks in free if all(reports[rank].idle_share >= IDLE_SHARE for rank in ranks)]
    if idle_hosts:
        idle = [rank for ranks in idle_hosts for rank in ranks]
        return choose(idle, "no share of the batch for it would shorten a step", IDLE_RECALL * now.sample_s)
    decision = _find_fewer_hosts(reports, load)
    if decision is not None:
        hosts = _ranks_by_host(reports)
        dropped = [host for host in range(len(hosts)) if host not in decision.hosts]
        if all(hosts[host] in free for host in dropped):
            delay = _slowdown(reports, load, decision) - 1
            reason = f"the run takes {delay:.0%} longer with its speed and link"
            if load.traffic is not None and set(dropped) <= _find_slow_links(load.traffic.plan.topology):
                reason = f"the run would take about {delay:.0%} longer with its slow link"
            ranks = [rank for host in dropped for rank in hosts[host]]
            return choose(ranks, with_remedy(reason, decision), now.sample_s)
    new = [ranks for ranks in free if all(reports[rank].is_new for rank in ranks)]
    if not new or before is None or (load.is_settling and decision is None):
        return None
    # A join gives the earlier hosts no more work. If their own passes have become slower, the cause lies elsewhere.
    unrelated = [each.slowdown_s / each.step_s for each in reports if each.step_s and not each.is_new]
    attributable = now.scaled(1.0 - max([0.0, *unrelated]))
    if not attributable.is_slower_than(before):
        return None
    weakest = max(new, key=lambda ranks: reports[ranks[0]].busy_s / max(1.0, reports[ranks[0]].tokens))
    reason = f"the run would take {attributable.sample_s / before.sample_s - 1:.0%} longer with its speed and link"
    return choose(weakest, reason, now.sample_s)


def find_faster_host(reports: Sequence[WorkerReport]) -> tuple[int, float] | None:
    """Return the first rank of a host that would be faster alone, and the run's measured speed relative to it."""
    batch_seconds = _batch_seconds(reports)
    speedup = (min(batch_seconds) + _update_s(reports)) / reports[0].step_s
    if speedup * MAX_SLOWDOWN >= 1.0:
        return None
    return _ranks_by_host(reports)[batch_seconds.index(min(batch_seconds))][0], speedup


def estimate_pace_before(reports: Sequence[WorkerReport], now: Pace) -> Pace | None:
    """Predict the first host's pace alone, for a run that the others have joined before its first step.

    All of its busy time is assumed to grow with its share of the work, so an error favors the new hosts.
    """
    work = _count_work(reports)
    first = [rank for rank, each in enumerate(reports) if not each.is_new]
    first_work = math.fsum(work[rank] for rank in first)
    if not first_work:
        return None
    alone_s = max(reports[rank].busy_s for rank in first) * math.fsum(work) / first_work
    return now.scaled(alone_s / reports[first[0]].step_s)


def _ranks_by_host(reports: Sequence[WorkerReport]) -> list[list[int]]:
    hosts: dict[str, list[int]] = {}
    for rank, report in enumerate(reports):
        hosts.setdefault(report.host_id, []).append(rank)
    return list(hosts.values())


def _batch_seconds(reports: Sequence[WorkerReport]) -> list[float]:
    """Return the seconds that each host's passes would take for the whole batch. They are infinite for an idle one."""
    work = _count_work(reports)
    rates = [amount / report.passes_s if report.passes_s else 0.0 for amount, report in zip(work, reports, strict=True)]
    host_rates = [math.fsum(rates[rank] for rank in ranks) for ranks in _ranks_by_host(reports)]
    return [math.fsum(work) / rate if rate else math.inf for rate in host_rates]


def _update_s(reports: Sequence[WorkerReport]) -> float:
    return max(0.0, min(report.busy_s - report.passes_s for report in reports))


def _find_fewer_hosts(reports: Sequence[WorkerReport], load: Load) -> Decision | None:
    """Return the decision for these hosts, if it clearly beats both the forecast and the measured steps of all."""
    traffic = load.traffic
    hosts = _batch_seconds(reports)
    if traffic is None or math.inf in hosts or len(hosts) < 2:
        return None
    topology = traffic.plan.topology
    if topology.slowest_upload is None or len(topology.training_hosts) != len(hosts):
        return None
    job = load.job
    required: set[int] = set()
    if job is None:
        # The user has chosen this codec for these hosts, so only a link that is slower than the others' counts.
        job = _describe_named_codec(traffic)
        required = set(range(len(hosts))) - _find_slow_links(topology)
    job = replace(job, update_s=_update_s(reports), plan=traffic.plan_compressed, has_fixed_batch=load.is_fixed)
    decision = decide(job, hosts, topology, required=required)
    predicted = decision.gain / forecast_hosts(job, hosts, topology).gain
    return decision if min(predicted, _slowdown(reports, load, decision)) > MAX_SLOWDOWN else None


def _describe_named_codec(traffic: Traffic) -> Job:
    """Return the job whose only level is the one in use."""
    level = read_level(traffic)

    def loads(ranks: int) -> dict[Level, ExchangeLoad]:
        bucket_bytes = count_messages(level, ranks) * traffic.message_bytes / traffic.buckets
        return {level: ExchangeLoad((bucket_bytes,) * traffic.buckets, 1, 0.0, every=level.every, lag=level.tau)}

    return Job(loads)


def _find_slow_links(topology: Topology) -> set[int]:
    """Return the positions among the training hosts of those whose link is much slower than the others'."""
    all_rates = topology.rates()
    rates = [all_rates[index] for index in topology.training_hosts]
    slow = set()
    for host, own in enumerate(rates):
        others = rates[:host] + rates[host + 1 :]
        usual = [statistics.median_low(direction) for direction in zip(*others, strict=True)]
        if any(rate < SLOW_LINK_SHARE * typical < math.inf for rate, typical in zip(own, usual, strict=True)):
            slow.add(host)
    return slow


def _slowdown(reports: Sequence[WorkerReport], load: Load, decision: Decision) -> float:
    """Return the measured time to the same quality, relative to the one that a decision predicts."""
    # The pace charges a named codec no extra steps, so its forecast must not either.
    gain = decision.speedup if load.job is None else decision.gain
    return reports[0].step_s * (1.0 + load.extra_steps) * gain / decision.alone_s


def _count_work(reports: Sequence[WorkerReport]) -> list[float]:
    """Return each worker's tokens per step, or equal amounts if tokens are not counted."""
    return [each.tokens for each in reports] if any(each.tokens for each in reports) else [1.0] * len(reports)


def choose_recalls(spares: Sequence[Spare], workers: int, pace: Pace | None) -> list[int]:
    """Return the indices of the spares that would help the run now.

    Args:
        workers: The number of members, plus the workers that are joining.
    """
    recalled: list[int] = []
    for index in sorted(range(len(spares)), key=lambda each: spares[each].sample_s):
        spare = spares[index]
        if workers + len(recalled) < spare.workers and spare.sample_s <= (pace.sample_s if pace else 0.0):
            recalled.append(index)
    return recalled
