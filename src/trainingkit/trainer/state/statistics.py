"""Sum a model's step statistics (`models/step_statistics.py`) over a step's micro-batches and ranks, and apply them.

| Step            | Statistics that training uses, such as a router's bias | BatchNorm                                |
| --------------- | ------------------------------------------------------ | ---------------------------------------- |
| synchronous     | one all-reduce, before the update                      | in the same all-reduce                   |
| local or hidden | one all-reduce, which a later step waits for           | a moving average on each rank, until the |
|                 |                                                        | next evaluation or snapshot sums them    |

A snapshot changes neither the moving averages nor when sums are applied, and it stores both, so resuming is exact.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.messages import start_all_reduce
from trainingkit.cluster.transfer import collective_device
from trainingkit.models.batch_norm import BatchNormStatistics, tracking_layers
from trainingkit.models.step_statistics import StepStatistic, step_statistics
from trainingkit.sync.control import detect_lost_peers

STATISTICS_KEY = "trainingkit.statistics"
"""The name of `StepStatistics.state_dict` among a rank's tensors in a snapshot."""


@dataclass
class MovingMoments:
    """One rank's moving average of BatchNorm's moments in local steps. It outlives a change of the workers."""

    values: Tensor | None = None


@dataclass
class _Sum:
    """Values that are being summed in place over the ranks."""

    values: Tensor
    work: Any = None

    def wait(self) -> Tensor:
        if self.work is not None:
            with detect_lost_peers():
                self.work.wait()
            self.work = None
        return self.values


class StepStatistics:
    """Collects, sums and applies the statistics of one model. All ranks of the group make the same calls.

    Args:
        group: The ranks that hold the same modules and take different samples, or None if there is only this one.
            Only the training thread may use it.
        merges_batch_norm: Returns, on all ranks alike, whether BatchNorm's statistics come from the whole batch.
            Once it has been true, they always do. Until then, each layer updates its own.
        deadline: A streamed step's sums omit a host that misses it.

    Attributes:
        is_active: Whether there is anything to collect. If not, a step needs to call only `check_batch_norm`.
        has_unmerged: Whether `merge` has anything to do.
    """

    def __init__(
        self,
        model: nn.Module,
        group: dist.ProcessGroup | None,
        moving: MovingMoments,
        *,
        merges_batch_norm: Callable[[], bool],
        deadline: Deadline | None = None,
    ) -> None:
        self._group = group
        self._moving = moving
        self._merges_batch_norm = merges_batch_norm
        self._deadline = deadline
        self._others = step_statistics(model)
        self._layers = tracking_layers(model)
        self._batch_norm: BatchNormStatistics | None = None
        self._all = list(self._others)
        self.is_active = bool(self._all)
        self._own: dict[StepStatistic, Tensor] = {}
        self._summed: Tensor | None = None
        self._in_flight: deque[_Sum] = deque()
        self.check_batch_norm()
        # Ranks may bring moving averages from earlier workers. A rank that has joined cannot know that.
        self.has_unmerged = self._batch_norm is not None and group is not None

    def buffers(self) -> list[Tensor]:
        """Return the buffers that these statistics keep equal on all ranks."""
        return [buffer for statistic in self._all for buffer in statistic.buffers()]

    def check_batch_norm(self) -> None:
        """Start to collect BatchNorm's moments, if that has become necessary."""
        if self._layers and self._batch_norm is None and self._merges_batch_norm():
            self._batch_norm = BatchNormStatistics(self._layers)
            self._all.append(self._batch_norm)
            self.is_active = True

    def discard(self) -> None:
        """Forget the micro-batches that were counted."""
        self._own = {}
        self._summed = None

    @contextlib.contextmanager
    def collecting(self, *, counts: bool, is_whole_batch: bool) -> Iterator[None]:
        """Collect the statistics of the enclosed micro-batch.

        Args:
            counts: False for a filler, which must leave no trace.
            is_whole_batch: Whether the step has no other forward pass on any rank, so that BatchNorm needs no help.
        """
        statistics = self._others if is_whole_batch and counts else self._all
        for statistic in statistics:
            statistic.begin()
        try:
            yield
        finally:
            results = [statistic.end() for statistic in statistics]
        if counts:
            for statistic, values in zip(statistics, results, strict=True):
                self._own[statistic] = self._own.get(statistic, 0) + values.detach().double()

    def sum_step(self) -> None:
        """Sum a synchronous step's values over the ranks. Raise PeerLost if a peer has failed."""
        if self._group is not None:
            self._summed = self._start_sum(self._gather_own(self._all)).wait()

    def end_step(self, *, is_committed: bool, lag: int | None) -> None:
        """Update the model after the optimizer's step.

        Args:
            is_committed: Whether this rank has applied the step. In a local or hidden step, the others may differ.
            lag: The steps that a sum may take, or None in a synchronous step.
        """
        if not is_committed:
            self.discard()
        with torch.no_grad():
            if lag is None or self._group is None:
                self._end_synchronous_step()
            else:
                self._end_local_step(lag)
        self.discard()

    def merge(self) -> None:
        """Give all ranks BatchNorm's statistics of the local steps so far. Raise PeerLost if a peer has failed."""
        self.wait()
        if not self.has_unmerged or self._batch_norm is None:
            return
        own = self._moving.values
        sums = self._start_sum([self._zeros(self._batch_norm) if own is None else own]).wait()
        with torch.no_grad():
            self._batch_norm.replace(sums)
        self.has_unmerged = False

    def wait(self) -> None:
        """Wait for the sums in flight, without applying them."""
        for each in self._in_flight:
            each.wait()

    def state_dict(self, place: str) -> dict[str, Any]:
        """Return what the model's buffers do not hold yet, which is nothing in synchronous steps.

        Args:
            place: Names the step, this rank and the layout. No other place can continue from this state.
        """
        if self._moving.values is None and not self._in_flight:
            return {}
        return {"place": place, "moving": self._moving.values, "in_flight": [each.wait() for each in self._in_flight]}

    def load_state_dict(self, saved: dict[str, Any], place: str) -> None:
        """Continue from a result of `state_dict`, or else from the model's buffers alone."""
        if saved.get("place") != place:
            saved = {}
        self._moving.values = saved.get("moving")
        self._in_flight = deque(_Sum(values) for values in saved.get("in_flight", ()))

    def close(self) -> None:
        """Remove the wrappers from the model."""
        if self._batch_norm is not None:
            self._batch_norm.close()

    def _end_synchronous_step(self) -> None:
        self._apply_in_flight(keep=0)
        self._moving.values = None  # The buffers have included them since before this step.
        if self._group is None:
            for statistic, sums in self._own.items():
                statistic.apply(sums)
        elif self._summed is not None:
            _apply(self._all, self._summed)

    def _end_local_step(self, lag: int) -> None:
        if self._batch_norm is not None:
            (own,) = self._gather_own([self._batch_norm])
            self._moving.values = self._batch_norm.advance(self._moving.values, own)
            self._batch_norm.replace(self._moving.values)  # User code may run the model before the next merge.
            self.has_unmerged = True
        if self._others:
            deadline = self._deadline if lag > 1 else None
            self._in_flight.append(self._start_sum(self._gather_own(self._others), deadline))
            self._apply_in_flight(keep=lag)

    def _apply_in_flight(self, *, keep: int) -> None:
        while len(self._in_flight) > keep:
            _apply(self._others, self._in_flight.popleft().wait())

    def _gather_own(self, statistics: Sequence[StepStatistic]) -> list[Tensor]:
        """Return this rank's values, which are zeros if it had no samples."""
        return [self._own[each] if each in self._own else self._zeros(each) for each in statistics]

    def _zeros(self, statistic: StepStatistic) -> Tensor:
        return torch.zeros(statistic.width, dtype=torch.float64, device="cpu")

    def _start_sum(self, parts: Sequence[Tensor], deadline: Deadline | None = None) -> _Sum:
        assert self._group is not None
        device = collective_device(self._group)
        if len({part.device for part in parts}) == 1:
            values = torch.cat(list(parts)).to(device)  # A GPU is waited for only once.
        else:
            values = torch.cat([part.to(device) for part in parts])
        with detect_lost_peers():
            return _Sum(values, start_all_reduce(values, self._group, deadline=deadline))


def _apply(statistics: Sequence[StepStatistic], sums: Tensor) -> None:
    for statistic, part in zip(statistics, sums.split([each.width for each in statistics]), strict=True):
        statistic.apply(part)
