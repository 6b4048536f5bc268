"""Route a level's traffic over hosts with unequal links, so that the `forecast` sees the busiest link.

A forecast takes one `Link`, which is the slowest uplink here. A routed load is stretched to the time that its
`ExchangePlan` takes, for example on the uplink of a first host that replies to everyone.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache

from trainingkit.core.exchange_plan import HIERARCHICAL, ExchangePlan, Traffic, plan_exchange, plan_flat_exchange
from trainingkit.core.topology import Topology
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast_level
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, adapt_levels

Links = Link | Topology
"""The network of a forecast: equal, direct links between all hosts, or each host's own."""


def slowest_link(links: Links) -> Link:
    """Return the link for which routed loads are stretched."""
    if isinstance(links, Link):
        return links
    return Link(links.slowest_upload or 1.0, links.latency_s)


def plan_level(level: Level, plan: ExchangePlan) -> ExchangePlan:
    """Return the plan of a level, given the plan with which these hosts exchange other compressed messages."""
    return _adapt_plan(plan, level.codec == PLAIN and not level.local_steps, level.low_rank, level.reply_size)


@lru_cache(maxsize=32)  # Many levels share a plan, which caches the loads of its links.
def _adapt_plan(plan: ExchangePlan, is_plain: bool, low_rank: bool, reply_size: float) -> ExchangePlan:
    if is_plain:
        return plan_exchange(plan.topology, compressed=False)
    if low_rank and plan.algorithm != HIERARCHICAL:
        return plan_exchange(plan.topology, low_rank=True, by_host=plan.by_host)
    return replace(plan, reply_size=reply_size)


def find_stretch(plan: ExchangePlan, buckets: int) -> float:
    """Return how many times as long an exchange takes as one rank's bytes need on the slowest uplink."""
    return plan.transfer_s(1.0, buckets) * slowest_link(plan.topology).bytes_per_s / plan.messages_per_rank


def route(load: ExchangeLoad, plan: ExchangePlan, *, messages: float) -> ExchangeLoad:
    """Return a load with the bytes, the delays and the busiest link of a level's `plan`.

    Args:
        messages: The number of uploads whose bytes `load` counts.
    """
    stretch = load.stretch * find_stretch(plan, len(load.bucket_bytes))
    return replace(load.scaled(plan.messages_per_rank / messages), trips=plan.trips, stretch=stretch)


def route_loads(loads: Mapping[Level, ExchangeLoad], plan: ExchangePlan) -> dict[Level, ExchangeLoad]:
    """Convert the loads of equal, direct links to those of `plan`, which has the same number of senders."""
    ranks = plan.senders.ranks
    return {
        level: route(load, plan_level(level, plan), messages=count_messages(level, ranks))
        for level, load in loads.items()
    }


def count_messages(level: Level, ranks: int) -> float:
    """Return what a rank sends in one exchange on equal, direct links, as a multiple of one upload."""
    return replace(plan_flat_exchange(ranks, low_rank=level.low_rank), reply_size=level.reply_size).messages_per_rank


def adapt_loads(loads: Mapping[Level, ExchangeLoad], ranks: int) -> dict[Level, ExchangeLoad]:
    """Return the loads of `adapt_levels` on equal, direct links, given those of the `Level.base` forms."""
    return {level: add_reply(level, loads[level.base], ranks) for level in adapt_levels(loads, ranks)}


def add_reply(level: Level, load: ExchangeLoad, ranks: int) -> ExchangeLoad:
    """Return a level's load on equal, direct links, given that of its `Level.base`."""
    if not level.reply:
        return load
    return load.scaled(count_messages(level, ranks) / count_messages(level.base, ranks))


def forecast_step_s(traffic: Traffic, compute_s: float, *, is_uniform: bool = False) -> float:
    """Predict the seconds per step of a running job, given those that the slowest rank computes, with its codec's.

    Args:
        is_uniform: Whether all steps take equally long, and no snapshot or evaluation interrupts them.
    """
    level = read_level(traffic)
    plan = replace(traffic.plan, reply_size=level.reply_size)
    transfer_s = plan.transfer_s(traffic.message_bytes, traffic.buckets)
    if plan.senders.slowest_upload is None or plan.senders.ranks < 2 or not transfer_s:
        return compute_s
    link = slowest_link(plan.topology)
    load = ExchangeLoad((link.bytes_per_s * transfer_s,), plan.trips, code_s=0.0, every=level.every, lag=level.tau)
    window = ComputeWindow(compute_s, hide_s=0.0, shared=0.0)
    if is_uniform:
        window = replace(window, drained=0.0, fit_share=1.0)
    return forecast_level(level, window, link, load, trial_s=0.0).step_s


def read_level(traffic: Traffic) -> Level:
    """Return the compression level that causes this traffic."""
    if traffic.level is not None:
        return Level(**traffic.level)
    if traffic.overlaps:
        return Level(START_CODEC, hidden=True, accumulate=traffic.every)
    return Level(START_CODEC, every=traffic.every)
