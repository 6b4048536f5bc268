"""Apply the `Dealer`'s speeds to a loader whose samples count as equal, as under `batch.size`.

The batch to divide is `batch.size` times the ranks. Equal speeds give the loader's own batches. A faster rank gets a
larger batch, as far as its memory allows.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Protocol, runtime_checkable

from trainingkit.core.errors import StepError
from trainingkit.trainer.balance.batch_split import Speed, Work, split_batch, without_tiny_shares
from trainingkit.trainer.balance.spare_memory import READ_INTERVAL_S


@runtime_checkable
class SplittableLoader(Protocol):
    """A loader that can split each global batch unequally across ranks, such as `data.loader.Loader`."""

    @property
    def global_batch(self) -> int:
        """The batch size summed over all ranks."""
        ...

    @property
    def counts(self) -> Sequence[int]:
        """The batch size of each rank."""
        ...

    def deal(self, counts: Sequence[int]) -> None:
        """Set the per-rank batch sizes, starting with the next batch."""
        ...


class CountedBatches:
    """Sets the batch sizes of a `SplittableLoader`. All ranks must call its setters with equal values.

    Args:
        batch_growth: Returns the factor by which this rank's batch could grow. None means that a larger batch needs no
            more memory.
        has_batch_norm: Whether a rank needs several samples if it has any.

    Attributes:
        loader: The loader of the current pass. A later one may replace it if its global batch is the same.
        next_sizes: The ranks' batch sizes from the next batch on.
        own_limit: The most samples that this rank takes since it has run out of memory.
    """

    def __init__(
        self,
        loader: SplittableLoader,
        rank: int,
        ranks: int,
        batch_growth: Callable[[], float] | None,
        *,
        has_batch_norm: bool = False,
    ) -> None:
        self._has_batch_norm = has_batch_norm
        self.loader = loader
        self.next_sizes = tuple(loader.counts)
        self.own_limit = math.inf
        self._rank = rank
        self._batch_growth = batch_growth
        # Until a step has been measured, only the batch size that the user has chosen is known to fit.
        self._equal_size = math.ceil(loader.global_batch / ranks) if batch_growth else loader.global_batch
        self._own_fitting: float = self._equal_size
        self._fitting: Sequence[float] = (self._equal_size,) * ranks
        self._limits: Sequence[float] = (math.inf,) * ranks
        self._speeds: Sequence[Speed] = (Speed(1.0),) * ranks
        self._required = frozenset(range(ranks))
        self._steps = 0
        self._measured_size = 0
        self._measured_s = -math.inf

    @property
    def global_batch(self) -> int:
        """The batch size summed over all ranks."""
        return self.loader.global_batch

    @property
    def work(self) -> Work | None:
        """This rank's samples in the latest batch, or None if it has none."""
        size = self.loader.counts[self._rank]
        return Work(size) if size else None

    def deal_by(self, speeds: Sequence[Speed], required: frozenset[int], _slack_s: float = 0.0) -> None:
        """Split the next batches by these speeds. The ranks in `required` get at least one sample."""
        self._speeds = speeds
        self._required = required
        self._deal()

    def measure_fitting_size(self) -> float:
        """Return the largest batch that should fit here, if batches may grow. Call it once after each step."""
        self._steps += 1
        if self._batch_growth is None or len(set(self._speeds)) == 1:
            self._own_fitting = self._equal_size
            self._measured_size = 0
            return self._own_fitting
        size = self.loader.counts[self._rank]
        is_due = size > self._measured_size or time.monotonic() - self._measured_s >= READ_INTERVAL_S
        # The first step's passes run before the optimizer has allocated its states.
        if self._steps > 1 and is_due:
            # The latest batch may be the short last one of an epoch.
            known = max(self._equal_size, self.next_sizes[self._rank])
            self._own_fitting = min(self.global_batch, max(known, size * self._batch_growth() // 1))
            self._measured_size = size
            self._measured_s = time.monotonic()
        return self._own_fitting

    def wanted_sizes(self, speeds: Sequence[Speed], required: Collection[int]) -> tuple[int, ...]:
        """Return the batch sizes that `deal_by` approaches as far as memory allows."""
        return self._split(speeds, self._limits, required)

    def set_fitting_sizes(self, sizes: Sequence[float]) -> None:
        """Set each rank's result of `measure_fitting_size`, for the next call of `deal_by`."""
        self._fitting = sizes

    def halve_own_batch(self) -> None:
        """Lower `own_limit` after this rank has run out of memory."""
        self.own_limit = self.loader.counts[self._rank] // 2

    def set_limits(self, limits: Sequence[float], name: Callable[[int], str]) -> list[int]:
        """Apply each rank's `own_limit`, and return the ranks that have lowered theirs.

        Raises:
            StepError: If the batch does not fit into these limits.
        """
        lowered = [rank for rank, limit in enumerate(limits) if limit < self._limits[rank]]
        if not lowered:
            return []
        if sum(limits) < self.global_batch or min(limits) < 1:
            raise StepError(
                f"A batch does not fit into the memory of {' and '.join(map(name, lowered))}, "
                "and the other ranks cannot take more.",
                field="batch.size",
                found=f"{self.global_batch} samples over {len(limits)} ranks",
                expected="a smaller batch",
                next_step="Lower batch.size, and raise step.accumulate by the same factor.",
            )
        self._limits = list(map(min, limits, self._limits, strict=False))
        self._deal()
        return lowered

    def _deal(self) -> None:
        limits = list(map(min, self._limits, self._fitting, strict=False))
        if sum(limits) < self.global_batch:
            limits = self._limits  # A rank has run out of memory, so the others must try more than is known to fit.
        self.next_sizes = self._split(self._speeds, limits, self._required)
        self.loader.deal(self.next_sizes)

    def _split(self, speeds: Sequence[Speed], limits: Sequence[float], required: Collection[int]) -> tuple[int, ...]:
        counts = split_batch(self.global_batch, speeds, limits, optional=set(range(len(speeds))).difference(required))
        return without_tiny_shares(counts, speeds, required, limits) if self._has_batch_norm else counts
