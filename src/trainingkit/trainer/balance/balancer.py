"""Exchange the ranks' step timings for load balancing, and store their speeds for later runs.

Timings are exchanged in the step's control all-reduce (`timing_slots.py`). They describe the previous step, and a new
split applies from the next batch.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple
from typing import NamedTuple, Protocol, runtime_checkable

import torch
import torch.distributed as dist

from trainingkit.device import empty_cache
from trainingkit.sync.control import max_over_ranks
from trainingkit.trainer.balance.batch_split import (
    HISTORY_STEPS,
    SCALING_PHASES,
    Speed,
    SpeedFit,
    StepTiming,
    Work,
)
from trainingkit.trainer.balance.history import SpeedHistory, Workload, median_speed
from trainingkit.trainer.balance.known_speeds import KnownSpeeds, SpeedCache
from trainingkit.trainer.balance.split_policy import (
    MAX_WINDOW,
    MIN_WINDOW,
    SpeedTracker,
    Straggler,
)
from trainingkit.trainer.balance.timing_slots import TimingSlots

FIXED_PHASES = ("encode", "decode", "update", "other")
"""Phases whose duration does not depend on the batch size. `wire` and `stall` are idle time and do not count."""
STORED_AFTER = (MIN_WINDOW, MAX_WINDOW, HISTORY_STEPS)
"""The numbers of steps with the same split after which the speeds are stored for later runs."""
EARLIER_RUNS = "as in earlier runs on these machines"


@runtime_checkable
class RewindableLoader(Protocol):
    """A loader that can rewind and yield its latest batches again with a different split."""

    def again(self, batches: int) -> None:
        """Rewind the loader, so that it yields its last `batches` batches again."""
        ...


class RankReport(NamedTuple):
    """What a rank sends with its timing.

    Attributes:
        exchange_s: The duration of its hidden exchange.
        fitting_size: The largest batch that should fit in its memory, if samples are dealt by count.
        loss_communicates: Whether its script's loss function has run a collective.
    """

    exchange_s: float
    fitting_size: float
    loss_communicates: bool


ROW_VALUES = len(SCALING_PHASES) + 4 + len(RankReport._fields)
"""What a rank sends: the seconds of each batch-dependent phase, fixed seconds, three measures of work and a report."""


class Balancer:
    """The part of the `Dealer` that exchanges the ranks' step timings and caches their speeds for later runs.

    Args:
        setting: The recipe's `balance`. A manual list has one share per rank.
        tracker: Fits the ranks' speeds. Without one, no timings are exchanged.
        rank, ranks: This rank's index in the data-parallel group, and the size of that group.
        known: Speeds that are known before the first step. Those of rank 0 apply.
        speed_cache: The cache in which this rank stores speeds for later runs.
        history: The ranks' speeds in earlier runs with any model. It takes effect with `set_workload`.
        name: Formats a rank for messages.
        notify: Called with (event, text) to show a message.

    Attributes:
        restart_s: The loop's startup time in seconds, or None if it cannot restart itself.
        wants_restart: Whether all ranks should now restart from a snapshot to repartition the pipeline.
        straggler: A rank that the latest step has shown to slow the run down, or None.
    """

    def __init__(
        self,
        setting: str | Sequence[float],
        tracker: SpeedTracker | None,
        *,
        rank: int,
        ranks: int,
        known: KnownSpeeds | None = None,
        speed_cache: SpeedCache | None = None,
        history: SpeedHistory | None = None,
        name: Callable[[int], str] = "rank {}".format,
        notify: Callable[[str, str], None] = lambda event, text: None,
    ) -> None:
        self.restart_s: float | None = None
        self.wants_restart = False
        self.straggler: Straggler | None = None
        self.name = name
        self._notify = notify
        self._rank = rank
        self._ranks = ranks
        self._manual_shares = None if isinstance(setting, str) else list(setting)
        self._tracker = tracker
        self._known: KnownSpeeds | None = known
        self._speed_cache, self._history = speed_cache, history
        self._overwrites_cache = known is not None
        self.workload: Workload | None = None
        self._warned = False
        self._store_after = STORED_AFTER
        fit_values = 0 if tracker is None or tracker.fits_all else len(SpeedFit().to_row())
        self._slots = TimingSlots(rank, ranks, ROW_VALUES + fit_values)

    @property
    def has_unequal_shares(self) -> bool:
        """Whether replicas that span several ranks take different numbers of samples in the current step."""
        return False

    def set_workload(self, workload: Workload | None) -> None:
        """Set the workload before the first step, and predict the ranks' speeds on it from earlier runs."""
        self.workload = workload
        if workload is None or self._history is None:
            return
        if (speeds := self._history.predict(workload)) is not None:
            self._known = KnownSpeeds(speeds, EARLIER_RUNS)

    def control_values(self) -> list[float]:
        """Return this rank's timings of the previous step, with zeros in the other ranks' slots."""
        return [] if self._tracker is None else self._slots.control_values()

    def work_by_rank(self, agreed: Sequence[float]) -> list[tuple[float, float, float]]:
        """Return each rank's batch size, its seconds, and the fixed seconds, from the summed `control_values`.

        The list is empty if balancing does not time the ranks.
        """
        if self._tracker is None:
            return []
        end = 1 + len(SCALING_PHASES)
        return [(row[0], sum(row[1:end]), row[end]) for row in self._slots.latest_rows(agreed)]

    def _broadcast_speeds(
        self, speeds: Sequence[Speed] | None, values: Sequence[float], group: dist.ProcessGroup | None
    ) -> tuple[tuple[Speed, ...] | None, list[float]]:
        """Return rank 0's `speeds`, and the maximum of each of `values` over all ranks, from a single collective."""
        width = len(astuple(Speed(1.0)))
        own = [value for each in speeds for value in astuple(each)] if speeds and self._rank == 0 else None
        maxima = max_over_ranks(group, [*values, *(own or [-math.inf] * (width * self._ranks))])
        rows = [maxima[at : at + width] for at in range(len(values), len(maxima), width)]
        return tuple(Speed(*row) for row in rows) if rows[0][0] > 0 else None, maxima[: len(values)]

    def _exchange_timings(
        self, agreed: Sequence[float], step: int, work: Work, phases: Mapping[str, float], report: RankReport
    ) -> tuple[list[StepTiming], list[RankReport]]:
        """Store this rank's timing for the next all-reduce, and return all ranks' earlier timings and reports.

        Both lists are empty while the ranks of a large job are still taking their turns.
        """
        assert self._tracker is not None
        self.straggler = None
        scaling_s = [phases.get(phase, 0.0) for phase in SCALING_PHASES]
        fixed_s = sum(phases.get(phase, 0.0) for phase in FIXED_PHASES)
        own = [float(work.samples), *scaling_s, fixed_s, work.labels, work.attention, *report]
        if not self._tracker.fits_all:
            own += self._tracker.fit_own(self._read_row(step, own)[0]).to_row()
        rows = [self._read_row(step - 1, row) for row in self._slots.exchange(step, own, agreed)]
        return [timing for timing, _ in rows], [report for _, report in rows]

    def _read_row(self, step: int, row: Sequence[float]) -> tuple[StepTiming, RankReport]:
        samples, *scaling_s, fixed_s, labels, attention, exchange_s, fitting_size, communicates = row[:ROW_VALUES]
        fit = SpeedFit.from_row(row[ROW_VALUES:]) if len(row) > ROW_VALUES else None
        timing = StepTiming(step, int(samples > 0), tuple(scaling_s), fixed_s, Work(samples, labels, attention), fit)
        return timing, RankReport(exchange_s, fitting_size, bool(communicates))

    def _conclude_step(self, *, is_equal: bool) -> None:
        """Update `straggler`, and save the measured speeds for later runs once they have been stable long enough.

        Args:
            is_equal: Whether the ranks count as equally fast. Their timing noise is then not stored.
        """
        assert self._tracker is not None
        self.straggler, self._tracker.straggler = self._tracker.straggler, None
        history, workload = self._history, self.workload
        cache = self._speed_cache if self._overwrites_cache or not is_equal else None
        if not self._store_after or (cache is None and (history is None or workload is None)):
            return
        if (speeds := self._tracker.settled_speeds(self._store_after[0])) is None:
            return
        self._store_after = self._store_after[1:]
        speeds = [median_speed(speeds)] * self._ranks if is_equal else speeds
        if cache is not None:
            cache.store(speeds)
            self._overwrites_cache = True
        if history is not None and workload is not None:
            history.store(speeds[self._rank], workload)


def free_memory(device: torch.device) -> None:
    """Release the memory that a failed step left behind."""
    gc.collect()
    empty_cache(device)
