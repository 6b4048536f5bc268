"""What "auto" learns from past steps: how long they compute, how fast each host is, and whether the link has changed.

All ranks feed `StepHistory` and `LinkMonitor` the same measurements, and so reach the same results.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from itertools import pairwise

from trainingkit.sync.auto.forecast import ASSUMED_OVERLAP, ComputeWindow, Link
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement, combine_measurements

RECENT_STEPS = 16
MIN_SPREAD_SAMPLES = 8
MEDIAN_CHANGE = 0.954
"""The median distance between two independent normal values, in standard deviations."""

SLOWER_FACTOR, SLOWER_STEPS = 1.15, 3
"""The link counts as slower after this many consecutive exchanges were slower by this factor."""
FASTER_FACTOR, FASTER_STEPS = 1.5, 5
"""The same for a faster link. The number of steps doubles whenever such a conclusion is reversed."""
MIN_WIRE_S = 0.1
MIN_WAIT_SHARE = 0.05
"""A slow exchange counts only if it took `MIN_WIRE_S`, and training waited for this fraction of its compute time."""
TRUSTED_BYTES, TRUSTED_S = 1 << 20, 0.25
"""A fast exchange counts only if it was this large, or was expected to take this long."""
LONG_S = 0.25
"""An uninterrupted transfer of this duration measures the link better than the probe does."""
RECHECK_S, RECHECK_STEPS = 600.0, 200
"""A link that may have become faster is probed after this much compute time, and at least this many steps."""
EARLY_RECHECK_SHARE = 1 / 8
"""After a fall, the first probe comes after this fraction of the interval. The fraction then doubles each time."""
REFUTED_FACTOR = 2.0
"""Once a probe has shown that slow exchanges were not the link's fault, they must become this much slower to count."""

ProbeRate = Callable[[Link], float]
"""Measures the link's bytes per second, given a link on which the messages in flight would certainly arrive.

The result is 0 if a late host has cancelled the probe.
"""


class StepHistory:
    """The measurements of all ranks in the latest steps. The first step includes warm-up, so the second replaces it.

    Attributes:
        steps: Number of steps with timings so far.
    """

    def __init__(self) -> None:
        self.steps = 0
        self._rows: deque[Sequence[Measurement]] = deque(maxlen=RECENT_STEPS)
        self._leads_s: deque[float] = deque(maxlen=2 * RECENT_STEPS)

    def add(self, ranks: Sequence[Measurement], steps: int = 1) -> bool:
        """Record the ranks' mean measurements of `steps` steps, and return whether they include timings."""
        step = combine_measurements(ranks)
        if not (step.window_s > 0 and step.tokens > 0):
            return False
        if self.steps == 1:
            self._rows.clear()
        self._rows.extend([ranks] * steps)
        self.steps += steps
        first, last = ranks[0], ranks[-1]
        if first.window_s > 0 and last.window_s > 0:
            # The mean of several steps varies less than one step does.
            self._leads_s.append((first.window_s - last.window_s) * math.sqrt(steps))
        return True

    def window(self) -> ComputeWindow:
        """Return the compute time of a typical step: the median seconds per token times the mean tokens per step."""
        steps = [combine_measurements(ranks) for ranks in self._rows]
        tokens = math.fsum(step.tokens for step in steps) / len(steps)
        compute_s = tokens * statistics.median_low(step.window_s / step.tokens for step in steps)
        shares = [min(1.0, step.hide_s / step.window_s) for step in steps if step.hide_s != UNKNOWN]
        hide_s = compute_s * statistics.median_low(shares or [ASSUMED_OVERLAP])
        return ComputeWindow(compute_s, hide_s, 1.0, spread_s=self._find_spread_s())

    def _find_spread_s(self) -> float:
        """Return `ComputeWindow.spread_s`. A lasting difference does not count, because no delay would absorb it."""
        changes_s = [abs(after - before) for before, after in pairwise(self._leads_s)]
        return statistics.median_low(changes_s) / MEDIAN_CHANGE if len(changes_s) >= MIN_SPREAD_SAMPLES else 0.0

    def blocked_s(self) -> float:
        """Return the seconds that a typical step spends in the script's own collectives."""
        return statistics.median_low([combine_measurements(ranks).blocked_s for ranks in self._rows] or [0.0])

    def update_s(self) -> float:
        """Return the seconds of a step that do not grow with the samples, or 0 if the loop does not report them."""
        return combine_measurements(self._rows[-1]).update_s if self._rows else 0.0

    def batch_seconds(self, hosts: Sequence[int]) -> list[float]:
        """Return the seconds in which each busy host alone would compute a step. `hosts` names each rank's host."""
        speeds = dict.fromkeys(hosts, 0.0)
        tokens = 0.0
        for host, steps in zip(hosts, zip(*self._rows, strict=True), strict=True):
            busy = [step for step in steps if step.window_s > 0 and step.tokens > 0]
            if busy:
                speeds[host] += statistics.median_high(step.tokens / step.window_s for step in busy)
                tokens += math.fsum(step.tokens for step in busy) / len(self._rows)
        return [tokens / speed for speed in speeds.values() if speed]


class UpdateTimes:
    """One rank's recent seconds per step that do not grow with the samples."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=RECENT_STEPS)

    def add(self, seconds: float) -> None:
        """Record a step."""
        self._seconds.append(seconds)

    def mean_s(self) -> float:
        """Return the mean, since a median would miss work that only some steps have."""
        usual = sorted(self._seconds)[:-1]  # The longest may include compilation, so it counts like the next one.
        return statistics.fmean([*usual, usual[-1]]) if usual else 0.0


class LinkMonitor:
    """Detects a lasting change of the link's rate, from the transfers of training and from probes.

    A late peer makes a transfer look slow, and the more so the smaller it is. Slow transfers for which training had to
    wait therefore only start a probe. A message that fits into socket buffers or a traffic shaper's burst looks fast,
    so a fast one counts only if it was large. Small messages cannot show a faster link, which `recheck` finds instead.

    Attributes:
        link: The probed link, or the latest one that was detected.
    """

    def __init__(self, link: Link, probe: ProbeRate) -> None:
        self.link = link
        self._probe = probe
        self._refuted_rate = math.inf
        self._rate_before_fall = 0.0
        self._recheck_share = 1.0
        self._steps_since_probe = 0
        self._rates: list[float] = []
        self._long_rates: deque[float] = deque(maxlen=RECENT_STEPS)
        self._faster_steps = FASTER_STEPS
        self._got_faster = False

    def refine(self, *, may_lower: bool) -> None:
        """Replace the probed rate with that of long transfers, if there were any, since those include all overheads."""
        if not self._long_rates:
            return
        rate = statistics.median_low(self._long_rates)
        if may_lower or rate > self.link.bytes_per_s:
            self.link = Link(rate, self.link.latency_s)
            self._rates = []

    def observe(self, step: Measurement, sent_bytes: float, *, at_once: bool) -> bool:
        """Record a step's exchange, and return whether `link` has changed.

        Args:
            sent_bytes: Bytes that each rank sent.
            at_once: Whether all buckets were sent together, and not one by one during backward.
        """
        if step.rate <= 0:
            return False
        if at_once and sent_bytes >= LONG_S * step.rate:
            self._long_rates.append(step.rate)
        rate = self.link.bytes_per_s
        waited = sent_bytes >= MIN_WIRE_S * step.rate and step.exposed_s >= MIN_WAIT_SHARE * step.window_s
        is_slower = waited and step.rate * SLOWER_FACTOR < rate and step.rate * REFUTED_FACTOR < self._refuted_rate
        is_faster = sent_bytes >= min(TRUSTED_BYTES, TRUSTED_S * rate) and step.rate > FASTER_FACTOR * rate
        earlier = [each for each in self._rates if (each < rate) == is_slower]
        self._rates = [*earlier, step.rate] if is_slower or is_faster else []
        if len(self._rates) < (SLOWER_STEPS if is_slower else self._faster_steps):
            return False
        observed = statistics.median_low(self._rates)
        self._rates = []
        if is_slower:
            return self._lower_if_confirmed(observed)
        self._set_rate(observed)
        self._got_faster = True
        return True

    def recheck(self, steps: int, compute_s: float, *, would_gain: bool) -> bool:
        """Count steps, probe the link if that is due, and return whether `link` has become faster.

        Args:
            compute_s: The compute time of one step.
            would_gain: Whether a faster link would allow a better compression level.
        """
        self._steps_since_probe += steps
        if self._steps_since_probe < self._recheck_share * max(RECHECK_STEPS, RECHECK_S / compute_s):
            return False
        self._steps_since_probe = 0
        self._recheck_share = min(1.0, 2 * self._recheck_share)
        self._refuted_rate = math.inf  # The link may have slowed down by less than `REFUTED_FACTOR` since.
        rate = self.link.bytes_per_s
        has_fallen = SLOWER_FACTOR * rate < self._rate_before_fall
        if not (would_gain or has_fallen):
            return False
        probed = self._probe(self.link)
        # A probe lacks the overheads of an exchange, so only a return to an earlier rate needs no wide margin.
        if probed <= rate * (SLOWER_FACTOR if has_fallen else FASTER_FACTOR):
            return False
        self._set_rate(probed)
        return True

    def _lower_if_confirmed(self, observed: float) -> bool:
        """Probe the link after slow transfers at the rate `observed`, and return whether `link` has changed."""
        probed = self._probe(Link(observed, self.link.latency_s))
        if not probed:  # The late host explains the slow transfers too.
            return False
        # Both are lower bounds. The probe uses Gloo, which may be slower than the exchange's own path.
        rate = max(observed, probed)
        self._steps_since_probe = 0
        self._refuted_rate = observed if observed * SLOWER_FACTOR < rate else math.inf
        if rate * SLOWER_FACTOR >= self.link.bytes_per_s:
            return False
        if self._got_faster:
            self._faster_steps *= 2
        self._got_faster = False
        self._rate_before_fall = max(self._rate_before_fall, self.link.bytes_per_s)
        self._recheck_share = EARLY_RECHECK_SHARE
        self._set_rate(rate)
        return True

    def _set_rate(self, rate: float) -> None:
        self.link = Link(rate, self.link.latency_s)
        self._rates = []
        self._long_rates.clear()
