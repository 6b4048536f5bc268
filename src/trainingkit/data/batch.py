"""Read NumPy samples from a source and collate them into batches of tensors.

Training batches come from `trainingkit.data.loader`. Evaluation batches cover a fixed, evenly spaced subset of a
source, which is divided among the ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import torch

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.errors import DataError, TrainingKitError
from trainingkit.data.contract import Padding, Sample, Source

Batch = dict[str, torch.Tensor]
Divide = Callable[[Callable[[int], Sample], int], list[Sample]]
"""`divide(read, count)` returns `read(0)`, ..., `read(count - 1)`, which it may compute in several threads."""
MAX_READERS = 32
VALUES_PER_TOKEN, MIN_SAMPLE_LENGTH = 768, 8
"""Other data than text is measured in patches of 16 x 16 RGB pixels, so that one limit on tokens serves all kinds."""


@dataclass(frozen=True)
class RankBatch:
    """One rank's part of a global batch (`batch.global`). `Kit.step` runs it as one whole optimizer step.

    Attributes:
        micro_batches: At least one batch. A rank without samples has a single empty dict.
        has_filler: Whether the last one has no weight, and only keeps this rank in step with its shard group.
    """

    micro_batches: Sequence[Batch]
    has_filler: bool = field(default=False, kw_only=True)


def collate(samples: Sequence[dict[str, np.ndarray]], padding: Padding | None = None) -> Batch:
    """Pad token sequences to a common length and stack the samples into new tensors of the same dtype.

    Raises:
        DataError: If the samples differ in keys, dtypes or other shapes, or are not numeric.
    """
    samples = (padding or Padding()).apply(samples)
    first = samples[0]
    for other in samples[1:]:
        if _shapes_and_dtypes(other) != _shapes_and_dtypes(first):
            raise DataError(
                "Samples of one batch differ in layout.",
                field="data",
                found=_describe_sample(other),
                expected=_describe_sample(first),
                next_step="Give all samples the same keys, dtypes and shapes. Only samples with input_ids are padded.",
            )
    return {name: _stack_arrays(name, [sample[name] for sample in samples]) for name in first}


def read_in_turn(read: Callable[[int], Sample], count: int) -> list[Sample]:
    """Implement `Divide` in the calling thread."""
    return [read(place) for place in range(count)]


def most_readers(source: Source) -> int:
    """Return the number of threads that may read a source at once, unless the user has chosen it."""
    # A user's dataset may share a file handle or a random number generator between its samples.
    return min(usable_cores(), MAX_READERS) if getattr(source, "reads_in_parallel", False) else 1


def gather(source: Source, indices: np.ndarray, position: int = 0, divide: Divide = read_in_turn) -> Batch:
    """Read and collate samples. `position`, the number of samples already consumed, determines their epoch."""
    return collate_for(source, read_samples(source, indices, range(position, position + len(indices)), divide))


def read_samples(
    source: Source, indices: np.ndarray, positions: Sequence[int], divide: Divide = read_in_turn
) -> list[Sample]:
    """Read samples. A sample's position in the run's sample order determines its epoch."""
    size = len(source)
    return divide(lambda place: _read_sample(source, int(indices[place]), positions[place] // size), len(indices))


def read_eval_samples(source: Source, indices: np.ndarray) -> list[Sample]:
    """Read samples as in the first epoch. The model waits meanwhile, so this uses all cores that it can."""
    readers = min(most_readers(source), len(indices))
    if readers < 2:
        return read_samples(source, indices, [0] * len(indices))
    with ThreadPoolExecutor(readers) as pool:
        return list(pool.map(partial(_read_sample, source), indices.tolist()))


def collate_for(source: Source, samples: Sequence[Sample]) -> Batch:
    """Collate samples with the padding that their source asks for."""
    padding = getattr(source, "padding", None)
    return collate(samples, padding if isinstance(padding, Padding) else None)


def sample_length(sample: Sample) -> int:
    """Return the number of tokens in a sample, or its size in image patches if it is not text."""
    if "input_ids" in sample:
        return max(sample["input_ids"].size, sample["labels"].size if "labels" in sample else 0, 1)
    return max(MIN_SAMPLE_LENGTH, sum(value.size for value in sample.values()) // VALUES_PER_TOKEN)


def eval_batches(
    source: Source,
    batch_size: int,
    rank: int = 0,
    world_size: int = 1,
    limit: int | None = None,
    *,
    max_tokens: int | None = None,
) -> Iterator[Batch]:
    """Yield this rank's batches without shuffling. The last one may be smaller, and a rank may get none.

    Args:
        limit: The total number of samples over all ranks, or None for all. The subset is the same for any world size.
        max_tokens: A batch with more tokens than this, including padding, is divided. One sample is always allowed.
    """
    source = getattr(source, "excerpt", None) or source  # Evenly spaced samples of a stream would each need a shard.
    indices = select_indices(len(source), limit)[rank::world_size]
    for start in range(0, len(indices), batch_size):
        part = indices[start : start + batch_size]
        samples = read_eval_samples(source, part)
        size = max(1, max_tokens // max(map(sample_length, samples))) if max_tokens else batch_size
        yield from (collate_for(source, samples[first : first + size]) for first in range(0, len(samples), size))


def select_indices(n: int, limit: int | None) -> np.ndarray:
    """Return min(n, limit) evenly spaced, increasing int64 indices."""
    count = n if limit is None else min(n, limit)
    return np.arange(count, dtype=np.int64) * n // max(count, 1)


def _read_sample(source: Source, index: int, epoch: int = 0) -> dict[str, np.ndarray]:
    """Return one sample as arrays. An exception from the source becomes a DataError that names the index."""
    in_epoch = getattr(source, "sample_in_epoch", None)
    try:
        sample = source.sample(index) if in_epoch is None else in_epoch(index, epoch)
        return {name: np.asarray(value) for name, value in sample.items()}
    except TrainingKitError:
        raise
    except Exception as error:
        raise DataError(
            f"Sample {index} cannot be read: {type(error).__name__}: {error}",
            field="data",
            found=f"{type(source).__name__}.sample({index}) raised",
            expected=f"a sample for every index below {len(source)}",
            next_step="Call it directly to see the full traceback; it is also in this rank's log.",
        ) from error


def _shapes_and_dtypes(sample: dict[str, np.ndarray]) -> dict[str, tuple[tuple[int, ...], np.dtype]]:
    return {name: (value.shape, value.dtype) for name, value in sample.items()}


def _describe_sample(sample: dict[str, np.ndarray]) -> str:
    return ", ".join(f"{name}: {value.dtype}{list(value.shape)}" for name, value in sample.items())


def _stack_arrays(name: str, values: list[np.ndarray]) -> torch.Tensor:
    stacked = np.stack(values)
    try:
        return torch.from_numpy(stacked)
    except TypeError as error:
        raise DataError(
            f"The values of {name!r} cannot be converted to a tensor.",
            field="data",
            found=f"dtype {stacked.dtype}",
            expected="integers, floats or booleans",
            next_step="Turn text and objects into numbers in the data source.",
        ) from error
