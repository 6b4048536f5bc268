"""Step measurements, their combination over ranks, and the estimate of the link's rate and latency.

    seconds = latency + bytes / rate

A late peer or an overlapping transfer can only make a transfer look slower. The estimate therefore merges overlapping
transfers, and takes the upper quartile of the rates (weighted by bytes) and the lower quartile of the latencies.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import astuple, dataclass, fields

from trainingkit.core.plainsum import plain_sum
from trainingkit.exchange.meter import Transfer
from trainingkit.sync.auto.forecast import Link

UNKNOWN = -1.0
"""Marks a value that a rank could not measure. Measured values are not negative."""
RATE_SHARE = 0.75
LATENCY_SHARE = 0.25
LEAST_S = 1e-6


@dataclass(frozen=True)
class Measurement:
    """One rank's measurements of one step. Missing values are `UNKNOWN`.

    Args:
        window_s: Time from the start of forward to the last gradient.
        hide_s: Time from the first bucket to the last.
        exposed_s: Time from the last gradient to the end of the exchange.
        code_s: Total encoding and decoding time. Plain DDP on a GPU reports an estimate (`sync.auto.codec_probe`).
        rate: Link speed in bytes per second.
        latency_s: Latency of one collective.
        loss: The loss on this rank's samples.
        cosine: The lowest sampled cosine similarity between gradients and their decoded message.
        kept: Fraction of the squared norm that the message preserves.
        committed: 1.0 if the step was applied.
    """

    window_s: float = UNKNOWN
    hide_s: float = UNKNOWN
    exposed_s: float = UNKNOWN
    code_s: float = UNKNOWN
    rate: float = UNKNOWN
    latency_s: float = UNKNOWN
    loss: float = UNKNOWN
    cosine: float = UNKNOWN
    kept: float = UNKNOWN
    committed: float = 1.0

    def row(self) -> list[float]:
        """Return the fields as a list, for sending."""
        return list(astuple(self))

    @staticmethod
    def width() -> int:
        """Return the length of a row."""
        return len(fields(Measurement))

    @property
    def step_s(self) -> float:
        """The time from the start of forward to the end of the exchange."""
        return self.window_s + self.exposed_s

    @property
    def link(self) -> Link | None:
        """The measured link, or None if no transfer was measured."""
        return Link(self.rate, max(0.0, self.latency_s)) if self.rate > 0 else None


def combine_measurements(rows: Sequence[Sequence[float]]) -> Measurement:
    """Combine the measurements of all ranks, with a result that is bitwise equal on every rank.

    It takes the slowest step, the mean loss and the worst compression error. For the link it takes the highest rate and
    lowest latency, because only the last rank to arrive measures the network without waiting for peers.
    """
    views = [Measurement(*row) for row in rows]
    slowest = max(views, key=lambda view: view.step_s)
    losses = [view.loss for view in views if view.loss != UNKNOWN]
    return Measurement(
        window_s=slowest.window_s,
        hide_s=_mean([view.hide_s for view in views if view.hide_s != UNKNOWN]),
        exposed_s=slowest.exposed_s,
        code_s=_mean([view.code_s for view in views if view.code_s != UNKNOWN]),
        rate=max((view.rate for view in views if view.rate > 0), default=UNKNOWN),
        latency_s=min((view.latency_s for view in views if view.latency_s != UNKNOWN), default=UNKNOWN),
        loss=_mean(losses),
        cosine=min((view.cosine for view in views if view.cosine != UNKNOWN), default=UNKNOWN),
        kept=min((view.kept for view in views if view.kept != UNKNOWN), default=UNKNOWN),
        committed=min(view.committed for view in views),
    )


def _mean(values: Sequence[float]) -> float:
    return plain_sum(values) / len(values) if values else UNKNOWN


def fit(transfers: Sequence[Transfer]) -> Link | None:
    """Estimate the link from a step's transfers. Returns None if nothing was sent."""
    busy = busy_periods(transfers)
    if not busy:
        return None
    latency_s = 0.0
    rate = _rate(busy, latency_s)
    for _ in range(2):
        left = sorted(max(0.0, end - begin - sent / rate) for begin, end, sent in _select_unqueued_transfers(transfers))
        latency_s = left[int(LATENCY_SHARE * (len(left) - 1))]
        rate = _rate(busy, latency_s)
    return Link(rate, latency_s)


def _select_unqueued_transfers(transfers: Sequence[Transfer]) -> list[Transfer]:
    """Return the transfers that began on an idle link. The others also waited for earlier ones."""
    found, busy_until_s = list[Transfer](), -math.inf
    for each in sorted(transfers):
        found += [each] if each.begin_s >= busy_until_s else []
        busy_until_s = max(busy_until_s, each.end_s)
    return found


def busy_periods(transfers: Sequence[Transfer]) -> list[Transfer]:
    """Merge overlapping transfers, and drop empty ones."""
    periods: list[Transfer] = []
    for each in sorted(transfers):
        if periods and each.begin_s < periods[-1].end_s:
            last = periods[-1]
            joined = last.sent_bytes + each.sent_bytes
            periods[-1] = Transfer(last.begin_s, max(last.end_s, each.end_s), joined)
        else:
            periods.append(each)
    return [each for each in periods if each.sent_bytes > 0]


def _rate(busy: Sequence[Transfer], latency_s: float) -> float:
    """Return the byte-weighted `RATE_SHARE` quantile of the transfer rates, in bytes per second."""
    rates = sorted((sent / max(end - begin - latency_s, (end - begin) / 4, LEAST_S), sent) for begin, end, sent in busy)
    wanted = RATE_SHARE * sum(sent for _, sent in rates)
    passed = 0.0
    for rate, sent in rates:
        passed += sent
        if passed >= wanted:
            return rate
    return rates[-1][0]
