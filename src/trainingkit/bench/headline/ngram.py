"""The loss of counting byte n-grams, which a target for training from scratch must beat to mean anything.

The counts of all orders are interpolated with absolute discounting (Ney, Essen and Kneser, 1994).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np

from trainingkit.bench.headline.measurements import NgramBaseline
from trainingkit.bench.headline.spec import Job
from trainingkit.data.batch import gather, select_indices
from trainingkit.data.contract import Source
from trainingkit.data.order import SampleOrder
from trainingkit.trainer.setup.open_data import open_data

DISCOUNT = 0.75
ORDERS = (3, 4, 5, 6)


def ngram_baseline(job: Job) -> NgramBaseline:
    """Count the first samples that the contenders train on, and evaluate on their validation samples."""
    corpus = open_data(job.recipe())
    train = _windows(corpus.train, SampleOrder(len(corpus.train), 0).indices(0, job.case.ngram_samples))
    validation = _windows(corpus.validation, select_indices(len(corpus.validation), job.case.eval_samples))
    losses = {str(order): ngram_loss(train, validation, order) for order in ORDERS}
    return NgramBaseline(tokens=sum(map(len, train)), loss_by_order=losses)


def _windows(source: Source, indices: np.ndarray) -> list[bytes]:
    return [bytes(row) for row in gather(source, indices)["input_ids"].tolist()]


def ngram_loss(train: Sequence[bytes], validation: Sequence[bytes], order: int) -> float:
    """Return the mean loss in nats of all but the first byte of each validation window, as for a decoder."""
    counts = Counter(gram for window in train for grams in _grams(window, order) for gram in grams)
    totals: Counter[bytes] = Counter()
    for gram, count in counts.items():
        totals[gram[:-1]] += count
    followers = Counter(gram[:-1] for gram in counts)
    losses = []
    for window in validation:
        for grams in _grams(window, order):
            probability = 1 / 256
            for gram in grams:
                if total := totals[gram[:-1]]:
                    spared = DISCOUNT * followers[gram[:-1]] * probability
                    probability = (max(0.0, counts[gram] - DISCOUNT) + spared) / total
            losses.append(-math.log(probability))
    return sum(losses) / len(losses)


def _grams(window: bytes, order: int) -> Iterator[list[bytes]]:
    """Yield for each predicted byte the n-grams that end in it, shortest first."""
    for end in range(2, len(window) + 1):
        yield [window[end - length : end] for length in range(1, min(order, end) + 1)]
