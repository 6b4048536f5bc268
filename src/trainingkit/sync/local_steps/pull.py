"""Measure whether something pulls this rank away from the others, such as another kind of data.

For a fixed sample of the weights, the meter sums three changes over each window of at least eight steps:

    progress      what this rank's optimizer did
    mean          what the sync rounds delivered from all ranks
    correction    what the rounds took back from this rank

It compares each window with those that are two and three windows older. A window shows a pull if both of these hold:

1. The correction keeps its direction. Between interchangeable ranks, it is noise.
2. The progress follows this rank's earlier progress more closely than the earlier mean. This excludes the backlog of a
   sparse codec and rounding in bf16, which also keep their direction, but affect all ranks alike.

Sparse messages hide a part of a pull, so they lower the limit of the first condition. That does not apply to a sparse
reply to several ranks. It holds back progress that all of them have given up, and repeating that resembles a weak pull.

The meter sends nothing, never waits for a GPU, and holds 112 KiB. Its limits are empirical, and `bench streaming`
checks them.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim import Optimizer

from trainingkit.device import HostCopy, to_device
from trainingkit.sync.footprint import PULL_SAMPLES
from trainingkit.sync.local_steps.bucket import ModelBucket

LAGS = (2, 3)
"""The ages of the compared windows. Momentum correlates adjacent windows, and an epoch can match one lag."""
MIN_WINDOW_STEPS = 8
LONG_WINDOW_STEPS = 24
EARLY_PERSISTENCE = 0.45
LATE_PERSISTENCE = 0.6
LIMIT_WINDOWS = (16, 32)
"""The limit rises between these windows. Even random shards differ once a model has begun to memorize them."""
MIN_PREFERENCE = 0.17
SPARSE_DENSITY = 0.4
MIN_EVIDENCE = 2
MAX_EVIDENCE = 16
WINDOWS_PER_EVIDENCE = 8
"""A longer run has more chances of a false alarm, and loses less by waiting. It therefore needs more evidence."""

Values = NDArray[np.floating[Any]]


class Window(NamedTuple):
    """The sums of one window, each of shape [samples]. Like an update, they are old minus new weights."""

    progress: Values
    mean: Values
    correction: Values


class BucketSample(NamedTuple):
    """The sampled elements of a bucket: their `indices` in its flat tensors, and their `columns` in the meter."""

    indices: torch.Tensor
    columns: NDArray[np.int64]


@dataclass
class PullCounters:
    """The steps of the open window and the latest share, the number of closed windows, and what they have shown."""

    steps: int = 0
    relative_share: float = 1.0
    windows: int = 0
    evidence: int = 0
    is_pulled_apart: bool = False

    def close_window(self, *, shows_pull: bool) -> None:
        """Count a window. One without a pull cancels two with a pull."""
        self.steps = 0
        self.windows += 1
        self.evidence = self.evidence + 1 if shows_pull else max(0, self.evidence - 2)
        if self.evidence >= min(MAX_EVIDENCE, MIN_EVIDENCE + self.windows // WINDOWS_PER_EVIDENCE):
            self.is_pulled_apart = True


class PullMeter:
    """Samples the sync rounds of one rank. Ranks may reach different verdicts, so their caller must combine them.

    Args:
        period: The steps between two rounds of a bucket.
    """

    def __init__(self, buckets: Sequence[ModelBucket], optimizers: Sequence[Optimizer], period: int) -> None:
        self._optimizers = optimizers
        self._period = period
        self._has_sparse_reply = any(bucket.has_sparse_reply for bucket in buckets)
        self._samples = choose_samples(buckets)
        self._counters = PullCounters()
        self._unread_updates: list[tuple[BucketSample, HostCopy]] = []
        self._unread_results: list[tuple[BucketSample, HostCopy]] = []

        columns = sum(len(sample.columns) for sample in self._samples.values())
        windows = max(LAGS) + 1
        self._values = np.zeros((2 + windows * len(Window._fields), columns), dtype=np.float32)
        self._update = self._values[0]  # of the latest round
        self._kept = self._values[1]  # The part of an update that stayed in the weights, and so is in the next one.
        self._windows = self._values[2:].reshape(windows, len(Window._fields), columns)  # The open one is first.

    @property
    def is_pulled_apart(self) -> bool:
        """Whether enough windows have shown a pull. It then stays true."""
        return self._counters.is_pulled_apart

    @property
    def backlog(self) -> float:
        """The squared distance of the sampled weights from the shared ones, when each was last sent."""
        return float(np.square(self._update, dtype=np.float64).sum())

    def count_step(self, relative_share: float) -> None:
        """Count a step, given this rank's share of the batch divided by an equal share."""
        self._counters.relative_share = relative_share
        self._counters.steps += 1

    def record_update(self, bucket: ModelBucket, select_update: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Sample the difference global - local with which a round starts."""
        sample = self._samples[bucket]
        self._unread_updates.append((sample, HostCopy(select_update(sample.indices))))

    def record_result(self, bucket: ModelBucket, select_mean: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Sample a round that is about to be applied."""
        sample = self._samples[bucket]
        weights = [] if bucket.launched is None else [bucket.global_weights, bucket.launched]
        rows = torch.stack([select_mean(sample.indices), *(flat.index_select(0, sample.indices) for flat in weights)])
        self._unread_results.append((sample, HostCopy(rows)))

    def evaluate(self) -> None:
        """Close the window if it is full. Call this after each start of a round, which has just waited for the GPU."""
        self._read_samples()
        counters = self._counters
        if counters.steps < MIN_WINDOW_STEPS or counters.steps < window_steps(self._optimizers, self._period):
            return
        windows = [Window(*sums) for sums in self._windows.astype(np.float64)]
        counters.close_window(shows_pull=shows_pull(windows, counters, has_sparse_reply=self._has_sparse_reply))
        self._windows[1:] = self._windows[:-1]
        self._windows[0] = 0.0

    def state_dict(self) -> dict[str, Any]:
        """Return the measurements, without a copy. They do not depend on how the model is divided into buckets."""
        self._read_samples()
        return {"counters": asdict(self._counters), "values": torch.from_numpy(self._values.reshape(-1))}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the measurements of the same model, or restart them if the state is empty."""
        self._unread_updates.clear()
        self._unread_results.clear()
        self._counters = PullCounters(**state_dict.get("counters", {}))
        if "values" in state_dict:
            torch.from_numpy(self._values.reshape(-1)).copy_(state_dict["values"])
        else:
            self._values.fill(0.0)

    @np.errstate(all="ignore")  # The weights of a diverging run may overflow.
    def _read_samples(self) -> None:
        window = Window(*self._windows[0])
        for (_, columns), copy in self._unread_results:
            mean, *weights = copy.wait().numpy()
            update = self._update[columns]
            removed = weights[0] - weights[1] if weights else update
            window.progress[columns] += update - self._kept[columns]
            window.mean[columns] += mean
            window.correction[columns] += removed - mean
            self._kept[columns] = update - removed
        self._unread_results.clear()

        # These belong to later rounds than the results above.
        for (_, columns), copy in self._unread_updates:
            update = copy.wait().numpy()
            self._update[columns] = np.where(np.isfinite(update), update, 0.0)
        self._unread_updates.clear()


@np.errstate(all="ignore")
def shows_pull(windows: Sequence[Window], counters: PullCounters, *, has_sparse_reply: bool = False) -> bool:
    """Return whether the first window meets both conditions in this module's docstring. Older windows follow it."""
    latest = windows[0]
    limit = _persistence_limit(latest, counters, has_sparse_reply=has_sparse_reply)
    correction = _sideways_correction(latest)
    # A rank with a small share hardly affects the mean, and its tiny batches keep it away from the others.
    discount = math.sqrt(min(1.0, counters.relative_share))
    for earlier in (windows[lag] for lag in LAGS):
        persistence = _agreement(correction, _sideways_correction(earlier), standard_errors=1.0)
        # A sparse mean says nothing about the elements that it omits.
        with_own = _agreement(latest.progress, earlier.progress * (earlier.mean != 0))
        with_mean = _agreement(latest.progress, earlier.mean)
        if not (persistence > limit and discount * (with_own - with_mean) > MIN_PREFERENCE):
            return False
    return True


def _persistence_limit(window: Window, counters: PullCounters, *, has_sparse_reply: bool) -> float:
    early_limit = EARLY_PERSISTENCE
    if not has_sparse_reply:
        # Very sparse messages arrive as rare spikes, which hide a part of the pull.
        density = np.count_nonzero(window.mean) / max(1, np.count_nonzero(window.progress))
        early_limit *= math.sqrt(np.clip(density / SPARSE_DENSITY, 0.25, 1.0))
    limit = float(np.interp(counters.windows, LIMIT_WINDOWS, (early_limit, LATE_PERSISTENCE)))

    # A long window averages more noise away, so it would reveal differences that are too small to matter.
    return 1.0 - (1.0 - limit) * min(1.0, LONG_WINDOW_STEPS / counters.steps)


def _sideways_correction(window: Window) -> Values:
    """Return the correction without its component along the mean, which only shows that a rank is faster or slower."""
    square = np.square(window.mean).sum()
    if not square:
        return window.correction
    return window.correction - window.mean * ((window.correction * window.mean).sum() / square)


def _agreement(first: Values, second: Values, *, standard_errors: float = 0.0) -> float:
    """Return how well the signs agree, from -1 to 1, weighted by the products. Unlike a cosine, it ignores zeros.

    Args:
        standard_errors: How many to subtract. This discounts an agreement that rests on a few elements.
    """
    products = first * second
    total = np.abs(products).sum()
    if not total:
        return 0.0
    return float((products.sum() - standard_errors * np.sqrt(np.square(products).sum())) / total)


def window_steps(optimizers: Sequence[Optimizer], period: int) -> int:
    """Return the length of a window: whole periods that last about as long as the momentum remembers a batch."""
    momenta = [_momentum(group) for optimizer in optimizers for group in optimizer.param_groups]
    momentum = max((value for value in momenta if value < 1.0), default=0.0)
    steps = max(MIN_WINDOW_STEPS, round(0.8 / (1.0 - momentum)))
    return period * math.ceil(steps / period)


def _momentum(group: Mapping[str, Any]) -> float:
    betas = group.get("betas")
    values = [group.get("momentum"), group.get("beta1")]
    if isinstance(betas, Sequence):
        # Adam's second beta only scales the update. Lion has no `eps`, and its second beta is the momentum.
        values += betas[:1] if "eps" in group else betas
    return max((value for value in values if isinstance(value, float)), default=0.0)


def choose_samples(buckets: Sequence[ModelBucket]) -> dict[ModelBucket, BucketSample]:
    """Choose up to `PULL_SAMPLES` elements of the model, which depend only on its parameters' names and sizes."""
    sizes = {piece.name: piece.parameter.numel() for bucket in buckets for piece in bucket.slices.values()}
    offsets = {}
    total = 0
    for name in sorted(sizes):
        offsets[name] = total
        total += sizes[name]

    # A fixed stride could hit the same column in every row of a matrix.
    count = min(PULL_SAMPLES, total)
    generator = random.Random(0)
    chosen = [number * total // count + int(generator.random() * (total // count)) for number in range(count)]
    positions = np.array(chosen, dtype=np.int64)

    samples = {}
    for bucket in buckets:
        indices = []
        columns = []
        for key, piece in bucket.slices.items():
            start = offsets[piece.name] + piece.span.start
            inside = np.flatnonzero((start <= positions) & (positions < start + bucket.sizes[key]))
            columns.append(inside)
            indices.append(positions[inside] - start + bucket.spans[key].start)
        on_device = to_device(torch.from_numpy(np.concatenate(indices)), bucket.global_weights.device)
        samples[bucket] = BucketSample(on_device, np.concatenate(columns))
    return samples
