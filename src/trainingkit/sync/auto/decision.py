"""Choose the hosts, their shares and the compression level that reach the same quality soonest.

`decide` forecasts the fastest host alone, then the two fastest, and so on. `forecast_hosts` forecasts one such set: it
divides the batch, and lets `sync.auto.rule` choose a level for the balanced step. Admission, spares, the running policy
and `trainingkit advise` all use these two functions, which are pure.

Given a `Topology`, they count the busiest link, which is often the uplink of a first host that replies to all others.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from trainingkit.core.exchange_plan import ExchangePlan, plan_exchange
from trainingkit.core.topology import Topology
from trainingkit.core.units import format_rate
from trainingkit.sync.auto.extra_steps import Pretraining
from trainingkit.sync.auto.forecast import ASSUMED_OVERLAP, ComputeWindow, ExchangeLoad, Forecast, Link
from trainingkit.sync.auto.levels import PLAIN, Level, is_watched
from trainingkit.sync.auto.rule import SLACK, Choice, choose_level
from trainingkit.sync.auto.traffic import Links, route_loads, slowest_link
from trainingkit.sync.merge_rule import expected_merge_s

USEFUL_GAIN = 1.1
"""A remedy must reach the same quality this many times as soon as the fastest host alone."""
OVERHEAD_TRIPS = 400
"""The one-way delays that a job spends on its join, its snapshots and its end, as in `bench scale --parts pace`."""
JOIN_BYTES_PER_VALUE = 0.25
"""What the download of a joiner costs, which takes about twice these bytes while the first host trains alone."""
MERGE_BUCKETS = 4
"""The buckets of the final merge whose uploads and replies are assumed to overlap."""
REMEDY_FACTORS = (2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 128, 256, 512, 1024)


@dataclass(frozen=True)
class Job:
    """What a step computes and sends, on whichever hosts it runs. `estimates.describe_job` derives it from a model.

    Args:
        loads: For a number of replicas on equal, direct links, returns the traffic and codec time of each allowed
            level, mildest first.
        samples: The global batch. If it is None, the hosts' times refer to a whole batch, which divides freely.
        update_s: The seconds of a step that do not depend on the share, such as the optimizer's.
        fixed_s: Further such seconds, which a trial step does not repeat, such as those that quantize frozen weights.
        shares: Each host's part of the batch, if load balancing cannot change it.
        imbalance: The measured compute time of a step, divided by the one that these shares would give.
        can_hide: Whether the loop can hide its exchange.
        overlap: The fraction of the compute time during which buckets become ready.
        shared: See `ComputeWindow`.
        spread: `ComputeWindow.spread_s` as a fraction of the compute time.
        finetuning, pretraining, prefers_local_steps: See `choose_level`.
        blocked_s: The seconds of a step in the script's own collectives, which one host alone would not need.
        plan: Returns how the job exchanges compressed messages on a topology.
        has_fixed_batch: Whether the batch stays the same if `decide` leaves hosts out. Otherwise it shrinks.
    """

    loads: Callable[[int], Mapping[Level, ExchangeLoad]]
    samples: int | None = None
    update_s: float = 0.0
    fixed_s: float = 0.0
    shares: Sequence[float] | None = None
    imbalance: float = 1.0
    can_hide: bool = False
    overlap: float = ASSUMED_OVERLAP
    shared: float = 1.0
    spread: float = 0.0
    finetuning: bool = False
    pretraining: Pretraining | None = None
    prefers_local_steps: bool = False
    blocked_s: float = 0.0
    plan: Callable[[Topology], ExchangePlan] = plan_exchange
    has_fixed_batch: bool = True


@dataclass(frozen=True)
class Decision:
    """A way to run a job, with its forecast.

    Args:
        hosts: The indices of the hosts that train.
        shares: Each of those hosts' fraction of the batch.
        choice: The compression level, which also determines the mode.
        step_s, alone_s: The seconds per step, and those of the fastest host alone.
        remedy: If several hosts gain nothing, a sentence that says what would change that.
    """

    hosts: tuple[int, ...]
    shares: tuple[float, ...]
    choice: Choice
    step_s: float
    alone_s: float
    remedy: str = ""

    @property
    def speedup(self) -> float:
        """The steps per second, relative to the fastest host alone."""
        return self.alone_s / self.step_s

    @property
    def gain(self) -> float:
        """The speedup to the same quality, which counts the extra steps that the level needs."""
        return self.speedup / (1.0 + self.choice.extra_steps)

    def job_gain(self, steps: int, overhead_s: float) -> float:
        """Return the `gain` of a job that one host would finish in `steps`, given its `job_overhead_s`."""
        return steps * self.alone_s / (steps * self.alone_s / self.gain + overhead_s)


def job_overhead_s(values: float, level: Level, links: Links, job_s: float, trained_s: float = math.inf) -> float:
    """Predict the seconds that a job with this many trainable values needs outside its steps.

    Args:
        links: The link of one further host, or the topology of a job whose first host serves all joiners.
        job_s: The time of its steps, which decides whether it ends with a dense merge.
        trained_s: How long the job has trained. An early joiner downloads nothing, and may halve that progress.
    """
    link = slowest_link(links)
    join_s = values * JOIN_BYTES_PER_VALUE / link.bytes_per_s
    merge_s = values * level.final_bytes_per_value / link.bytes_per_s
    if isinstance(links, Topology):
        join_s *= len(links.training_hosts) - 1
        merge_s = plan_exchange(links).transfer_s(values * level.final_bytes_per_value, MERGE_BUCKETS)
    return min(join_s, trained_s / 2) + expected_merge_s(merge_s, job_s) + OVERHEAD_TRIPS * link.latency_s


def without_watched_levels(job: Job) -> Job:
    """Return the job without the levels that the floor may withdraw. A second host must gain with the others."""

    def loads(ranks: int) -> dict[Level, ExchangeLoad]:
        return {level: load for level, load in job.loads(ranks).items() if not is_watched(level)}

    return replace(job, loads=loads)


def decide(
    job: Job,
    hosts: Sequence[float],
    links: Links,
    *,
    ranks: Sequence[int] | None = None,
    required: Collection[int] = (),
) -> Decision:
    """Return the fewest hosts that reach the same quality nearly as soon as any others would.

    Args:
        hosts: Each host's seconds per sample, with all of its ranks working.
        links: The slowest link among the hosts, or a topology whose training hosts are these, in the same order.
        ranks: Each host's number of replicas. The default is one. A topology has its own.
        required: The indices of the hosts that train in any case.
    """
    candidates = list_candidates(job, hosts, links, ranks=ranks, required=required)
    best = choose_candidate(candidates, lambda candidate: candidate.gain)
    if len(best.hosts) == 1 < len(hosts):
        return replace(best, remedy=find_remedy(job, hosts, links, ranks=sum(ranks) if ranks else None))
    return best


def list_candidates(
    job: Job,
    hosts: Sequence[float],
    links: Links,
    *,
    ranks: Sequence[int] | None = None,
    required: Collection[int] = (),
) -> list[Decision]:
    """Forecast the sets of hosts that `decide` compares, smallest first."""
    ranks = ranks or [1] * len(hosts)
    return [_forecast_subset(job, hosts, links, ranks, kept) for kept in _list_subsets(hosts, links, required)]


def choose_candidate(candidates: Sequence[Decision], gain_of: Callable[[Decision], float]) -> Decision:
    """Return the first candidate whose gain is nearly the highest."""
    best_gain = max(map(gain_of, candidates))
    return next(candidate for candidate in candidates if gain_of(candidate) * (1.0 + SLACK) >= best_gain)


def _list_subsets(hosts: Sequence[float], links: Links, required: Collection[int]) -> list[tuple[int, ...]]:
    """Return the sets of hosts to compare, smallest first: the fastest ones, and those with the best links."""
    by_speed = sorted(range(len(hosts)), key=lambda host: (host not in required, hosts[host]))
    orders = [by_speed]
    if isinstance(links, Topology):
        training = links.training_hosts
        rates = links.rates()
        hub = links.hub
        by_link = sorted(by_speed, key=lambda host: -min(rates[training[host]]))
        # The hub's link carries the traffic anyway, so several hosts always include it.
        orders = [
            sorted(order, key=lambda host: (host not in required, training[host] != hub))
            for order in (by_speed, by_link)
        ]
    subsets: list[tuple[int, ...]] = [] if len(required) > 1 else [(by_speed[0],)]
    for count in range(max(2, len(required)), len(hosts) + 1):
        subsets.extend(dict.fromkeys(tuple(sorted(order[:count])) for order in orders))
    return subsets


def _forecast_subset(
    job: Job, hosts: Sequence[float], links: Links, ranks: Sequence[int], kept: tuple[int, ...]
) -> Decision:
    """Forecast some of the hosts. The times refer to the batch of all hosts, and to the fastest of all."""
    if isinstance(links, Topology):
        training = links.training_hosts
        links = links.keeping({training[host] for host in kept})
    batch = 1.0 if job.has_fixed_batch else len(kept) / len(hosts)
    part = replace(job, shares=job.shares and [job.shares[host] for host in kept])
    times = [batch * hosts[host] for host in kept]
    forecast = forecast_hosts(part, times, links, ranks=sum(ranks[host] for host in kept))
    alone_s = (job.samples or 1) * min(hosts) + job.update_s + job.fixed_s
    return replace(forecast, hosts=kept, step_s=forecast.step_s / batch, alone_s=alone_s)


def forecast_hosts(
    job: Job, hosts: Sequence[float], links: Links, *, ranks: int | None = None, current: Level | None = None
) -> Decision:
    """Return the best shares and level if all of these hosts train. See `decide` for `hosts` and `links`.

    Args:
        ranks: The total number of replicas. The default is one per host. A topology has its own.
        current: The level in use, which is kept if it is about as good.
    """
    samples = job.samples or 1
    shares = _divide_batch(job, hosts)
    compute_s = job.imbalance * samples * max(share * sample_s for share, sample_s in zip(shares, hosts, strict=True))
    choice = Choice(Level(PLAIN), Forecast(compute_s, 0.0), 0.0)
    if len(hosts) > 1:
        if isinstance(links, Topology):
            plan = job.plan(links)
            ranks = plan.senders.ranks
            loads = route_loads(job.loads(ranks), plan)
        else:
            ranks = ranks or len(hosts)
            loads = job.loads(ranks)
        choice = choose_level(
            loads,
            slowest_link(links),
            ComputeWindow(compute_s, job.overlap * compute_s, job.shared, spread_s=job.spread * compute_s),
            trial_s=job.update_s if job.can_hide else None,
            prefers_local_steps=job.prefers_local_steps,
            current=current,
            finetuning=job.finetuning,
            pretraining=job.pretraining and replace(job.pretraining, ranks=ranks),
            replicas=ranks,
        )
    step_s = choice.step_s + job.update_s / choice.level.accumulate + job.fixed_s
    if len(hosts) > 1:
        step_s += job.blocked_s
    alone_s = samples * min(hosts) + job.update_s + job.fixed_s
    return Decision(tuple(range(len(hosts))), shares, choice, step_s, alone_s)


def find_remedy(job: Job, hosts: Sequence[float], links: Links, *, ranks: int | None = None) -> str:
    """Return a sentence, without its period, on what would make these hosts faster than the fastest one alone."""
    link = slowest_link(links)

    def gains(times: Sequence[float], network: Links) -> bool:
        return forecast_hosts(job, times, network, ranks=ranks).gain >= USEFUL_GAIN

    remedies = []
    for factor in REMEDY_FACTORS:
        rate = factor * link.bytes_per_s
        if gains(hosts, links.scaled(factor) if isinstance(links, Topology) else Link(rate, link.latency_s)):
            remedies.append(f"a link of {format_rate(rate)}")
            break
    for factor in REMEDY_FACTORS:
        if gains([factor * sample_s for sample_s in hosts], links):
            remedies.append(f"{factor} times the samples per step (gradient accumulation)")
            break
    if remedies:
        return "The hosts would gain with " + ", or with ".join(remedies)
    if gains([REMEDY_FACTORS[-1] * sample_s for sample_s in hosts], Link(math.inf, link.latency_s)):
        return "The link is far too slow for this many trainable parameters"
    return "A faster link would not help, because the hosts' speeds differ too much for their shares of the batch"


def _divide_batch(job: Job, hosts: Sequence[float]) -> tuple[float, ...]:
    """Return each host's fraction of the batch, in whole samples if their number is known."""
    weights = job.shares or [1.0 / sample_s for sample_s in hosts]
    shares = tuple(weight / math.fsum(weights) for weight in weights)
    if job.shares or job.samples is None:
        return shares
    counts = [int(share * job.samples) for share in shares]
    for _ in range(job.samples - sum(counts)):
        earliest = min(range(len(hosts)), key=lambda host: (counts[host] + 1) * hosts[host])
        counts[earliest] += 1
    return tuple(count / job.samples for count in counts)
