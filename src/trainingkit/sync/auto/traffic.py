"""Apply the `forecast` to the `Traffic` of a running job, whose hosts may have unequal links."""

from __future__ import annotations

from dataclasses import replace

from trainingkit.core.exchange_plan import Traffic, plan_flat_exchange
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast_level
from trainingkit.sync.auto.levels import START_CODEC, Level


def forecast_step_s(traffic: Traffic, compute_s: float, *, is_uniform: bool = False) -> float:
    """Predict the seconds per step, given those that the slowest rank computes, including its codec's.

    Args:
        is_uniform: Whether all steps take equally long, and no snapshot or evaluation interrupts them.
    """
    link = equivalent_link(traffic)
    if link is None:
        return compute_s
    level = _read_level(traffic)
    sent_bytes = link.bytes_per_s * traffic.plan.transfer_s(traffic.message_bytes, traffic.buckets)
    load = ExchangeLoad((sent_bytes,), traffic.plan.trips, code_s=0.0, every=level.every, lag=level.tau)
    window = ComputeWindow(compute_s, hide_s=0.0, shared=0.0)
    if is_uniform:
        window = replace(window, drained=0.0, fit_share=1.0)
    return forecast_level(level, window, link, load, trial_s=0.0).step_s


def equivalent_link(traffic: Traffic) -> Link | None:
    """Return the equal, direct links on which an exchange would take as long, or None if it uses no measured link."""
    topology = traffic.plan.senders
    byte_s = traffic.plan.transfer_s(1.0, traffic.buckets)
    if topology.slowest_upload is None or topology.ranks < 2 or not byte_s:
        return None
    return Link(plan_flat_exchange(topology.ranks).messages_per_rank / byte_s, topology.latency_s)


def _read_level(traffic: Traffic) -> Level:
    if traffic.level is not None:
        return Level(**traffic.level)
    if traffic.overlaps:
        return Level(START_CODEC, hidden=True, accumulate=traffic.every)
    return Level(START_CODEC, every=traffic.every)
