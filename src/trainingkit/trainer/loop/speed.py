"""Report the measured speed of a kit's run on several hosts (see `cluster.speed`)."""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from dataclasses import asdict

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.speed import JobClock, SpeedMeter, SpeedReport, StepTimes, find_speedup
from trainingkit.core.logging import Detail
from trainingkit.core.records import SPEED_EVENT
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.rule import quality_note
from trainingkit.sync.contract import Sync
from trainingkit.sync.merge_rule import expected_merge_s
from trainingkit.trainer.balance.batch_split import split_own_time
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.state.control import Collectives

CLEAR_GAIN = 1.3


class SpeedNotices:
    """Announces the whole job's speed: as a projection once it is known and when it changes, and at the end.

    Args:
        host_of_rank: The key and the name of each rank's host.
    """

    def __init__(self, host_of_rank: Sequence[tuple[str, ...]], rank: int, events: Dispatcher, clock: JobClock) -> None:
        hosts = list(dict.fromkeys(host_of_rank))
        self._hosts = len(hosts)
        self._host = hosts.index(host_of_rank[rank])
        self._ranks = len(host_of_rank)
        self._events = events
        self._meter = SpeedMeter(host_of_rank.count(host_of_rank[rank]))
        self._report = SpeedReport([name for _, name in hosts])
        self._names = [name for _, name in hosts]
        self._clock = clock
        self._solo_speeds: Sequence[float] = ()
        self._uncounted_s = 0.0
        self._uncounted_steps = 0

    @staticmethod
    def across_hosts(collectives: Collectives, rank: int, events: Dispatcher, clock: JobClock) -> SpeedNotices | None:
        """Return the notices of a run, or None if all its ranks are on one host. All ranks call this."""
        own = (host_key(), socket.gethostname()), (clock.elapsed_s, clock.saved_s)
        rows = collectives.gather(own, doing="listing the hosts")
        clock.follow(*max(reading for _, reading in rows))
        hosts = [tuple(host) for host, _ in rows]
        return SpeedNotices(hosts, rank, events, clock) if len(set(hosts)) > 1 else None

    @property
    def are_all_hosts_useful(self) -> bool:
        """Whether the run is faster than it could be without any one of its hosts. This is equal on all ranks."""
        speedup = find_speedup(self._solo_speeds)
        if speedup is None:
            return False
        if self._hosts == 2:
            return speedup >= CLEAR_GAIN
        slowest, *others = sorted(self._solo_speeds)
        return slowest > 0 and math.fsum(others) < 1.0  # The others would not match the run even on a perfect link.

    def control_values(self) -> list[float]:
        """Return this rank's part of `Control.solo_speeds`."""
        return [self._meter.solo_speed if host == self._host else 0.0 for host in range(self._hosts)]

    def after_step(self, metrics: StepMetrics, solo_speeds: Sequence[float], sync: Sync, left: int | None) -> None:
        """Add a step, with the summed `Control.solo_speeds` and the number of steps that are left."""
        compute_s, _ = split_own_time(metrics.seconds, metrics.phases)
        samples = (metrics.local_tokens, metrics.tokens) if metrics.tokens else (1, self._ranks)
        times = StepTimes(metrics.seconds, compute_s, metrics.phases.get("update", 0.0), *samples)
        level = sync.current_level
        decided = 0.0
        if isinstance(sync.policy, AutoPolicy):
            decided = sync.policy.extra_steps
            sync.policy.add_update_time(times.update_s)
        self._meter.add(times, level, level.steps_per_message, decided or typical_extra_steps(level, self._hosts))
        self._uncounted_s += metrics.seconds
        self._uncounted_steps += 1
        if solo_speeds == self._solo_speeds or (speedup := find_speedup(solo_speeds)) is None:
            return
        self._solo_speeds = solo_speeds
        step_s = self._uncounted_s / self._uncounted_steps
        self.count_steps()
        gain = speedup
        if left is not None:
            merge_s = step_s * 8 * level.final_bytes_per_value / level.bits_per_step  # if the steps fill the link
            if isinstance(sync.policy, AutoPolicy):  # A named codec always ends with a merge.
                merge_s = expected_merge_s(merge_s, self._clock.elapsed_s + left * step_s)
            gain = self._clock.gain(left * step_s, speedup, merge_s)
        speeds = self._scaled_to(gain)
        if self._report.take_news(speeds, quality_note(level)):
            self._announce(speeds, level, brief=self._report.take_warning(speeds))

    def count_steps(self) -> None:
        """Add the steps since the last call to the job's clock, at the latest measured speed."""
        if speedup := find_speedup(self._solo_speeds):
            fastest = self._names[self._solo_speeds.index(max(self._solo_speeds))]
            self._clock.add_steps(self._uncounted_s, speedup, fastest)
            if own_speed := self._solo_speeds[self._host]:  # A host without samples has no measurement.
                self._clock.own_speed = own_speed * speedup
            self._uncounted_s = 0.0
            self._uncounted_steps = 0

    def finish(self, level: Level) -> None:
        """Announce the speed of the finished job."""
        self.count_steps()
        self._announce(self._scaled_to(self._clock.gain()), level)

    def _announce(self, solo_speeds: Sequence[float], level: Level, brief: str = "") -> None:
        text = self._report.format(solo_speeds, quality_note(level))
        speedup = self._report.speedup(solo_speeds)
        self._events.notify(SPEED_EVENT, Detail(text, brief), asdict(speedup) if speedup else None)

    def _scaled_to(self, gain: float) -> list[float]:
        """Return the hosts' solo speeds relative to a job with this gain."""
        return [speed / max(self._solo_speeds) / gain for speed in self._solo_speeds if gain]
