"""Repartition a pipeline during training when its ranks run at different speeds.

Each rank reports its forward and backward time in the control all-reduce, and rank 0 reviews the times every `WINDOW`
steps. Moving blocks requires a restart from a snapshot. That happens once the current partition has wasted as much time
as a restart costs, so brief slowdowns are ignored and the total loss is at most about twice the minimum.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.units import format_seconds
from trainingkit.parallel.stage_partition import StagePartition, slowest_speed_per_stage
from trainingkit.trainer.balance.balance import LoadBalancer
from trainingkit.trainer.balance.dealing import Speed
from trainingkit.trainer.balance.following import SplitChange
from trainingkit.trainer.balance.known_speeds import SpeedCache, name_workers
from trainingkit.trainer.balance.memory import Memory
from trainingkit.trainer.balance.stage_speeds import record_block_limits, record_speeds, repartition_count
from trainingkit.trainer.setup.session import Session

WINDOW = 10
"""The number of steps over which the median time is taken."""
WARMUP_STEPS = 2
"""Initial steps that are ignored because they include one-time setup."""
MIN_GAIN = 0.05
"""A new partition must shorten the step by at least this fraction."""


@dataclass(frozen=True)
class Repartition:
    """A new stage partition whose gain justifies a restart.

    Args:
        speeds: The measured speed of each rank.
        most: The number of blocks that fit in each stage's memory.
        reason: An explanation with the measurements behind the change.
    """

    cut: StagePartition
    speeds: tuple[float, ...]
    most: tuple[int, ...]
    reason: str


class RepartitionPolicy:
    """Decides when to repartition the pipeline. Runs on one rank only.

    Args:
        cut: The current partition.
        places: Each rank's position in its pipeline.
        cost_s: The duration of a restart in seconds.
        name: Formats a rank for messages.
    """

    def __init__(
        self,
        cut: StagePartition,
        places: Sequence[int],
        *,
        cost_s: float,
        name: Callable[[int], str] = "rank {}".format,
    ) -> None:
        self._cut = cut
        self._places = places
        self._cost_s = cost_s
        self._name = name
        self._seen = 0
        self._window: list[Sequence[float]] = []
        self._lost_s = 0.0

    def observe(
        self, seconds: Sequence[float], *, left: int | None, room: Sequence[float] | None = None
    ) -> Repartition | None:
        """Record one step, and return a new partition if one is worthwhile.

        Args:
            seconds: Each rank's compute time, excluding waiting.
            left: The number of remaining steps, if known.
            room: The factor by which each rank's memory use could grow.
        """
        self._seen += 1
        if self._seen <= WARMUP_STEPS or not all(seconds):
            return None
        self._window.append(seconds)
        if len(self._window) < WINDOW:
            return None
        usual = [statistics.median(each) for each in zip(*self._window, strict=True)]
        self._window = []
        speeds = self._cut.speeds(usual, self._places)
        slowest = slowest_speed_per_stage(speeds, self._places)
        most = self._block_limits(room or [math.inf] * len(speeds))
        best = self._cut.with_speeds(slowest, most)
        now_s, then_s = self._cut.step_s(slowest), best.step_s(slowest)
        if now_s - then_s <= MIN_GAIN * now_s:
            self._lost_s = 0.0
            return None
        self._lost_s += WINDOW * (now_s - then_s)
        if self._lost_s < self._cost_s or (left is not None and left * (now_s - then_s) < self._cost_s):
            return None
        return Repartition(
            best, tuple(speeds), most, f"{self._describe_slowest(speeds)}; {_gain(self._cut, best, now_s, then_s)}"
        )

    def _block_limits(self, room: Sequence[float]) -> tuple[int, ...]:
        """Return each stage's block limit: its current blocks scaled by its memory headroom."""
        times = slowest_speed_per_stage(room, self._places)
        place = {stage: place for place, own in enumerate(self._cut.by_rank) for stage in own}
        everything = len(self._cut.costs)
        return tuple(int(min(times[place[stage]] * own, everything)) for stage, own in enumerate(self._cut.blocks))

    def _describe_slowest(self, speeds: Sequence[float]) -> str:
        slowest = min(range(len(speeds)), key=speeds.__getitem__)
        usual = statistics.median(speed for rank, speed in enumerate(speeds) if rank != slowest)
        return f"{self._name(slowest)}: {usual / speeds[slowest]:.1f}x slower for the same blocks"


def _gain(old: StagePartition, new: StagePartition, now_s: float, then_s: float) -> str:
    took = f"forward and backward time from {format_seconds(now_s)} to about {format_seconds(then_s)}"
    return f"using {new} blocks per stage instead of {old} reduces {took}"


class StageBalance(LoadBalancer):
    """Balances a pipeline by moving blocks between stages. Batch sizes stay equal.

    Args:
        session: A session with a device mesh.
        cut: The current partition.
        places: The host and device of each rank.
        notify: Called with (event, text) to show a message.
    """

    def __init__(
        self,
        session: Session,
        cut: StagePartition,
        *,
        places: Sequence[tuple[str, str]],
        notify: Callable[[str, str], None],
    ) -> None:
        super().__init__(NO_BALANCE, rank=session.data_rank, ranks=session.data_ranks, notify=notify)
        assert session.mesh is not None
        self._session = session
        self._places = session.mesh.degrees.pipeline_places
        self._cut = cut
        self._hosts = [host for host, _ in places]
        self._earlier = SpeedCache(name_workers(places), task="")
        self._stage_follower: RepartitionPolicy | None = None
        self._memory = Memory(session.device, sharing=self._hosts.count(self._hosts[session.rank]))
        self._spent_s = self._room = 0.0
        self._wanted = False

    @property
    def width(self) -> int:
        """The number of control values: time and memory headroom per rank, plus rank 0's restart flag."""
        return 2 * len(self._places) + 1

    def figures(self) -> list[float]:
        """Return this rank's values for the previous step, with zeros in the other ranks' slots."""
        values = [0.0] * self.width
        values[self._session.rank] = self._spent_s
        values[len(self._places) + self._session.rank] = self._room
        values[-1] = float(self._wanted)
        return values

    def record_step(
        self,
        step: int,
        phases: Mapping[str, float],
        agreed: Sequence[float],
        *,
        left: int | None,
        ran_out: bool = False,
    ) -> SplitChange | None:
        """Record a finished step and request a restart if needed. Returns None, since batch sizes never change."""
        self._spent_s = phases.get("forward", 0.0) + phases.get("backward", 0.0)
        if step % WINDOW == 0 or not self._room:
            self._room = self._memory.headroom_factor()
        self.begins_anew = agreed[-1] > 0 and self.beginning_s is not None and left != 0
        if self._session.rank == 0 and not self._wanted:
            recut = self._follow(agreed, left)
            if recut is not None:
                self._wanted = True
                self._report(recut, step)
        return None

    def _follow(self, agreed: Sequence[float], left: int | None) -> Repartition | None:
        if self._stage_follower is None:
            name = lambda rank: f"rank {rank} ({self._hosts[rank]})"  # noqa: E731
            cost_s = (self.beginning_s or 0.0) * 2 ** repartition_count(self._session.run)  # Exponential backoff.
            self._stage_follower = RepartitionPolicy(self._cut, self._places, cost_s=cost_s, name=name)
        ranks = len(self._places)
        return self._stage_follower.observe(agreed[:ranks], left=left, room=agreed[ranks:-1])

    def _report(self, recut: Repartition, step: int) -> None:
        record_speeds(self._session.run, recut.speeds, step=step, reason=recut.reason)
        fits = "estimated from each rank's current memory use"
        record_block_limits(self._session.run, recut.most, step=step, reason=fits)
        self._earlier.keep([Speed(min(recut.speeds) / speed) for speed in recut.speeds], [0] * len(recut.speeds))
        how = "Restarting from a snapshot to apply this" if self.beginning_s is not None else "Resume to apply this"
        self._notify("balance", f"{recut.reason[0].upper()}{recut.reason[1:]}. {how}.")
