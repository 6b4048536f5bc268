"""Measure a run's speed against its fastest host alone, and tell the user. Every entry point uses this module.

Each rank times its steps, and the part of them that it would also need alone. That gives its *solo speed*: its samples
per second without the other hosts, divided by those of the whole run. A host's solo speed is the sum over its ranks,
and the run's speedup is the inverse of the largest one. This assumes that compute time is proportional to the samples.

The reported figure is the gain in time to the same loss, as in `sync.auto.decision`: a step counts for less if its
compression level needs extra steps. A kit also counts its evaluations, joins and merges (`JobClock`). The last report
of `launch` counts the start and the steps at earlier levels (`SpeedMeter.overall_solo_speed`).

The solo speeds are attached to messages that no step waits for in addition: the control all-reduce of a kit, the
launchers' reports under `launch`, and the job's store under `compress`.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass

import psutil

from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.core.summary import SLOWDOWN, Speedup
from trainingkit.core.units import format_bytes

UNKNOWN = -float(1 << 20)
"""The solo speed of a rank that has no measurement yet. It keeps the sum over a host's ranks negative."""
MIN_STEPS, MIN_WINDOW_S, MAX_WINDOW_S = 8, 5.0, 300.0
LONG_S = 20.0
"""After this time, a window may have fewer than `MIN_STEPS`."""
WINDOW_GROWTH = 1.25
MIN_PERIODS_TO_TRIM = 3
REPORTED_CHANGE = 0.1


@dataclass
class StepTimes:
    """One rank's measurements of a step, or their sums over several.

    Attributes:
        compute_s, update_s: The parts of `seconds` that a host would also need alone. Only the first grows with the
            samples.
        samples, all_samples: The work of this rank and of all ranks, in any unit.
    """

    seconds: float = 0.0
    compute_s: float = 0.0
    update_s: float = 0.0
    samples: float = 0.0
    all_samples: float = 0.0

    def add(self, other: StepTimes) -> None:
        """Add the measurements of further steps."""
        self.seconds += other.seconds
        self.compute_s += other.compute_s
        self.update_s += other.update_s
        self.samples += other.samples
        self.all_samples += other.all_samples


class SpeedMeter:
    """Measures one rank's solo speed over consecutive windows of whole sync periods.

    Args:
        host_ranks: The number of ranks on this host, all of which run the update.

    Attributes:
        solo_speed: The result of the latest window at the current level, or `UNKNOWN`.
    """

    def __init__(self, host_ranks: int = 1) -> None:
        self.solo_speed = UNKNOWN
        self._host_ranks = host_ranks
        self._level: object = None
        self._overall_s = 0.0
        self._overall_alone_s = 0.0
        self._unmeasured_s = 0.0
        self._unmeasured_steps = 0
        self._window_s = MIN_WINDOW_S
        self._begin_window()

    def add(self, step: StepTimes, level: object, period: int = 1, extra_steps: float = 0.0) -> None:
        """Add a step at a compression level that sends once in `period` steps. A level's first step is not timed.

        Args:
            extra_steps: The additional steps that the level needs for the same loss, as a fraction.
        """
        self._unmeasured_s += step.seconds
        self._unmeasured_steps += 1
        if level != self._level:
            self._level = level
            self._window_s = MIN_WINDOW_S
            self.solo_speed = UNKNOWN
            self._begin_window()
            return
        if self._steps % period == 0:
            self._periods.append(StepTimes())
        self._periods[-1].add(step)
        self._steps += 1
        self._seconds += step.seconds
        has_enough_steps = self._steps >= MIN_STEPS or self._seconds >= LONG_S
        if self._steps % period == 0 and has_enough_steps and self._seconds >= self._window_s:
            self._end_window(extra_steps)

    def overall_solo_speed(self, lost_s: float) -> float:
        """Return the solo speed of all steps so far, in a job that has also lost `lost_s` outside its steps."""
        if self.solo_speed <= 0:
            return self.solo_speed
        seconds = self._overall_s + self._unmeasured_s + lost_s
        return seconds / (self._overall_alone_s + self._unmeasured_s / self.solo_speed)

    def _begin_window(self) -> None:
        self._periods: list[StepTimes] = []
        self._steps = 0
        self._seconds = 0.0

    def _end_window(self, extra_steps: float) -> None:
        periods = sorted(self._periods, key=lambda times: times.seconds)
        if len(periods) >= MIN_PERIODS_TO_TRIM:
            periods.pop()  # It may include compilation, an evaluation or a checkpoint.
        total = StepTimes()
        for times in periods:
            total.add(times)
        if total.samples > 0 and total.all_samples > 0 and total.compute_s > 0:
            alone_s = total.compute_s * total.all_samples / total.samples + self._host_ranks * total.update_s
            self.solo_speed = (1.0 + extra_steps) * total.seconds / alone_s
            self._count_window(total, len(periods) / len(self._periods))
        else:
            self.solo_speed = 0.0
        self._window_s = min(WINDOW_GROWTH * self._window_s, MAX_WINDOW_S)
        self._begin_window()

    def _count_window(self, usual: StepTimes, share: float) -> None:
        """Count the steps since the previous window. `usual` sums this `share` of the window, without its outlier."""
        alone_step_s = usual.seconds / (share * self._steps) / self.solo_speed
        # Extra computation, such as a checkpoint, would delay all ranks of a single host too.
        extra_s = sum(times.compute_s for times in self._periods) - usual.compute_s / share
        self._overall_s += self._unmeasured_s
        self._overall_alone_s += self._unmeasured_steps * alone_step_s + self._host_ranks * max(0.0, extra_s)
        self._unmeasured_s = 0.0
        self._unmeasured_steps = 0


def find_speedup(solo_speeds: Sequence[float]) -> float | None:
    """Return the run's speedup from each host's solo speed, or None for one host or incomplete measurements."""
    if len(solo_speeds) < 2 or min(solo_speeds) < 0 or not 0 < max(solo_speeds) < math.inf:
        return None
    return 1 / max(solo_speeds)


class JobClock:
    """Compares a whole job with one host. Time outside the steps of several hosts counts for both, unless it is lost.

    Attributes:
        saved_s: How much longer one host would have needed so far.
        fastest_host: The host that the latest measured steps were compared with, or "" if there were none.
        own_speed: This host's speed alone, relative to that host's.
    """

    def __init__(self) -> None:
        self.saved_s = 0.0
        self.fastest_host = ""
        self.own_speed = 1.0
        self._began_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        """The seconds since the job's first worker built its model."""
        return time.monotonic() - self._began_s

    def follow(self, elapsed_s: float, saved_s: float) -> None:
        """Continue from the clock of a worker that has trained for longer."""
        self._began_s = time.monotonic() - elapsed_s
        self.saved_s = saved_s

    def add_steps(self, seconds: float, speedup: float, fastest_host: str) -> None:
        """Count steps of several hosts."""
        self.saved_s += seconds * (speedup - 1.0)
        self.fastest_host = fastest_host

    def add_step_alone(self, seconds: float) -> None:
        """Count a step of this host alone, which the fastest host may have left behind."""
        self.saved_s += seconds * (self.own_speed - 1.0)

    def lose_since(self, began_s: float) -> None:
        """Count a pause that one host would not have needed, from a time of `time.monotonic` until now."""
        self.saved_s -= time.monotonic() - began_s

    def gain(self, remaining_s: float = 0.0, speedup: float = 1.0, merge_s: float = 0.0) -> float:
        """Return one host's time divided by the job's, if steps with this speedup and a merge are still to come."""
        elapsed_s = self.elapsed_s
        return max(0.0, elapsed_s + self.saved_s + speedup * remaining_s) / (elapsed_s + remaining_s + merge_s)


def describe_gain(speedup: Speedup) -> str:
    """Return the words with which the details state a speedup."""
    text = f"{speedup.factor:.2f} times that of the fastest host ({speedup.fastest_host}) alone"
    return f"{text}, so one host would be faster" if speedup.is_slowdown else text


class SpeedReport:
    """Describes a run's speed, this host's traffic, and the cost in quality.

    Args:
        hosts: The names of the hosts, in the order of their solo speeds.
    """

    def __init__(self, hosts: Sequence[str]) -> None:
        self._hosts = hosts
        self._reported: tuple[float, str] | None = None
        self._has_warned = False
        self._agent = active_agent()
        self._bytes_at_start = _read_interfaces()

    def speedup(self, solo_speeds: Sequence[float]) -> Speedup | None:
        """Return the run's speedup, or None for one host or incomplete measurements."""
        factor = find_speedup(solo_speeds)
        if factor is None:
            return None
        return Speedup(factor, self._hosts[solo_speeds.index(max(solo_speeds))])

    def take_news(self, solo_speeds: Sequence[float], quality: str) -> bool:
        """Return whether the user has yet to be told about this speed or quality note, and count it as told."""
        speedup = find_speedup(solo_speeds)
        if speedup is None:
            return False
        if self._reported is not None:
            earlier, earlier_quality = self._reported
            has_become_slower = speedup < SLOWDOWN <= earlier
            if abs(speedup / earlier - 1) < REPORTED_CHANGE and quality == earlier_quality and not has_become_slower:
                return False
        self._reported = speedup, quality
        return True

    def take_warning(self, solo_speeds: Sequence[float]) -> str:
        """Return a sentence the first time that one host would be faster, and otherwise ""."""
        speedup = self.speedup(solo_speeds)
        if self._has_warned or speedup is None or not speedup.is_slowdown:
            return ""
        self._has_warned = True
        return f"Note: The run is currently {speedup.describe()}."

    def describe(self, solo_speeds: Sequence[float], quality: str) -> dict[str, str]:
        """Return the entries "speed", "sent" and "quality", as far as they are known."""
        if len(self._hosts) < 2:
            return {}
        entries = {}
        if speedup := self.speedup(solo_speeds):
            entries["speed"] = describe_gain(speedup)
        with contextlib.suppress(OSError):  # The agent may have ended.
            entries["sent"] = self._describe_traffic()
        entries["quality"] = quality.removesuffix(".") or "no known cost"
        return entries

    def format(self, solo_speeds: Sequence[float], quality: str) -> str:
        """Return `describe` as one line."""
        labels = {"speed": "Measured speed", "sent": "Sent", "quality": "Quality"}
        return " ".join(f"{labels[name]}: {text}." for name, text in self.describe(solo_speeds, quality).items())

    def _describe_traffic(self) -> str:
        if self._agent is not None:
            return f"{format_bytes(self._agent.state(timeout_s=1.0).sent_bytes)} in all over this host's link"
        # A bridge or a VPN counts the same bytes again, so the interfaces are not summed.
        sent = (count - self._bytes_at_start.get(name, 0) for name, count in _read_interfaces().items())
        return f"{format_bytes(max([0, *sent]))} in all over this host's busiest interface, including other programs"


def _read_interfaces() -> dict[str, int]:
    with contextlib.suppress(OSError):
        return {name: count.bytes_sent for name, count in psutil.net_io_counters(pernic=True).items() if name != "lo"}
    return {}
