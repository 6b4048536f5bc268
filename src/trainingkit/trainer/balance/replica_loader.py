"""The loader for replicas that span several ranks. It yields one rank's part of a whole step as a `RankBatch`.

The data-parallel ranks of a replica take equally many samples, and therefore run the same number of micro-batches, as
FSDP's collectives require. A faster replica runs more micro-batches instead of larger ones, so its memory use stays
the same. With equal shares, the micro-batches are those that `Loader` yields one at a time.

If the ranks do not divide `batch.global`, the first ones take one more sample each. It joins their micro-batches where
that leaves their number equal. Otherwise all ranks run another micro-batch, which has no weight on those without one.
With more ranks than samples, that is the step's only micro-batch. BatchNorm may refuse a single sample, so outside a
pipeline such a model runs fewer and larger micro-batches instead.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.data.batch import Divide, RankBatch, collate_for, read_samples
from trainingkit.data.contract import Source
from trainingkit.data.loader import Loader
from trainingkit.data.prefetch import Prefetcher
from trainingkit.models.batch_norm import has_batch_norm
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.trainer.session.session import Session


def has_variable_shares(recipe: Recipe, session: Session, model: nn.Module) -> bool:
    """Return whether the replicas of a mesh may take different shares. Pass the model before it is split."""
    if session.mesh is None or session.data_per_host:
        return False
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return False  # Its forward pass communicates, so all replicas need the same number of micro-batches.
    return session.is_elastic or (session.mesh.degrees.replicate > 1 and recipe.balance != NO_BALANCE)


def has_uneven_batch(recipe: Recipe, data_ranks: int) -> bool:
    """Return whether equal micro-batches on all ranks of a mesh would miss `batch.global`."""
    return recipe.with_mesh_batches(data_ranks).samples_per_step(data_ranks) != recipe.samples_per_step(data_ranks)


class ReplicaLoader(Loader):
    """An infinite iterator over this rank's parts of the steps. Its `batch_size` and `counts` cover a whole step.

    Args:
        rank, world_size: This process's data-parallel rank, and the number of such ranks.
        model: The model after it was split.
        shares_vary: The result of `has_variable_shares`.

    Attributes:
        unit: Each of `counts` must be a multiple of this.
        remainder: The samples of a step besides `counts`. Each of the first ranks takes one.
    """

    def __init__(
        self,
        source: Source,
        recipe: Recipe,
        *,
        rank: int,
        world_size: int,
        model: nn.Module | None = None,
        shares_vary: bool = True,
    ) -> None:
        section = recipe.batch
        self.remainder = 0
        self._may_vary = shares_vary
        super().__init__(source, 1, recipe.run.seed, rank, world_size, threads=section.threads, depth=section.depth)
        self._recipe = recipe
        self._pipeline = model if isinstance(model, Pipeline) else None
        self._has_batch_norm = model is not None and has_batch_norm(model)
        self.resize(rank, world_size)

    def resize(self, rank: int, world_size: int) -> None:
        """Change the data-parallel rank and world size, keeping the position and `batch.global`. Shares are equal."""
        equal = self._recipe.with_mesh_batches(world_size)
        self._size = equal.batch.size
        self._is_uneven = has_uneven_batch(self._recipe, world_size)
        self.batch_size, self.remainder = divmod(self._recipe.samples_per_step(world_size), world_size)
        self.unit = (
            1 if self._pipeline is None else math.gcd(self._pipeline.expect_batches(self._size), self.batch_size)
        )
        super().resize(rank, world_size)

    @property
    def shares_vary(self) -> bool:
        """Whether `deal` may be called. With more ranks than samples, there is nothing to move."""
        return self._may_vary and self.batch_size > 0

    @property
    def global_batch(self) -> int:
        """The samples of a step, summed over all ranks."""
        return self.batch_size * self.world_size + self.remainder

    def deal(self, counts: Sequence[int]) -> None:
        """Set each rank's samples, apart from the `remainder`."""
        assert sum(counts) == sum(self.counts), "a step keeps its samples"
        if tuple(counts) != self.counts:
            self.close()
            self.counts = tuple(counts)

    def _start_prefetcher(self) -> Prefetcher[Any]:
        source = self.source
        first = self._samples
        size = self.global_batch if self._is_uneven else self._size * self.world_size
        order = self.order.in_steps(first, size)
        stride = self.global_batch
        micro_batches = self._uneven_offsets() if self._is_uneven else self._micro_batch_offsets()
        has_filler = self._runs_remainder_apart and self.rank >= self.remainder

        def fetch(number: int, divide: Divide) -> RankBatch:
            batches = []
            for offsets in micro_batches:
                positions = first + number * stride + offsets
                runs = np.split(positions, np.flatnonzero(np.diff(positions) != 1) + 1)
                order.read_ahead(int(runs[0][0]), int(runs[0][-1]))
                indices = np.concatenate([order.indices(int(run[0]), len(run)) for run in runs])
                batches.append(collate_for(source, read_samples(source, indices, positions.tolist(), divide)))
            return RankBatch(batches, has_filler=has_filler)

        return self._prefetch(fetch, max(1, self.depth // len(micro_batches)))

    def _micro_batch_offsets(self) -> list[np.ndarray]:
        """Return the positions of this rank's samples within a step, by micro-batch."""
        count = self.counts[self.rank]
        # The step's samples are listed by the rank that takes them under equal shares, and each rank gets a slice.
        owner, index = np.divmod(sum(self.counts[: self.rank]) + np.arange(count), self.batch_size)
        micro_batch, row = np.divmod(index, self._size)
        offsets = (micro_batch * self.world_size + owner) * self._size + row
        return self._divide(offsets, count)

    @property
    def _avoids_single_samples(self) -> bool:
        """Whether BatchNorm needs two samples per micro-batch, and `batch.size` and the shares allow that."""
        allows_two = self._recipe.batch.micro_size > 1 and self.batch_size > 0
        return self._has_batch_norm and self._pipeline is None and allows_two

    @property
    def _runs_remainder_apart(self) -> bool:
        """Whether another sample would exceed the size of a micro-batch, or change the shapes in a pipeline."""
        if self._avoids_single_samples:
            return False
        return self.remainder > 0 and (self._pipeline is not None or self._size == 1)

    def _uneven_offsets(self) -> list[np.ndarray]:
        """Return what `_micro_batch_offsets` does, for a step that equal micro-batches do not add up to."""
        if self.batch_size == 0:  # A rank without a sample repeats another rank's as the filler.
            return [np.array([self.rank % self.remainder])]
        count = self.counts[self.rank]
        first = sum(self.counts[: self.rank]) + min(self.rank, self.remainder)
        offsets = first + np.arange(count + (self.rank < self.remainder))
        if self._runs_remainder_apart:  # A rank without a further sample repeats its last one as the filler.
            return [*self._divide(offsets[:count], count), offsets[-1:]]
        return self._divide(offsets, count + (self.remainder > 0))

    def _divide(self, offsets: np.ndarray, most_samples: int) -> list[np.ndarray]:
        """Split this rank's samples into as many micro-batches as a rank of its replica with `most_samples` needs."""
        if self._pipeline is None:
            parts = math.ceil(most_samples / self._size)
            if self._avoids_single_samples:  # All ranks of a replica have the same count, apart from the remainder.
                parts = min(parts, max(1, self.counts[self.rank] // 2))
        else:  # A pipeline divides each batch further, and another batch would add another bubble.
            parts = max(1, round(most_samples / self._size))
        return [part.flatten() for part in np.array_split(offsets.reshape(-1, self.unit), parts)]


class ReplicaShares:
    """Presents a `ReplicaLoader` as a `SplittableLoader` with one count per replica.

    Attributes:
        samples: The samples that one count adds to a replica's step.
    """

    def __init__(self, loader: ReplicaLoader, replicas: int) -> None:
        self._loader = loader
        self._shards = loader.world_size // replicas
        self.samples = self._shards * loader.unit

    @property
    def global_batch(self) -> int:
        """The sum of `counts`."""
        return sum(self._loader.counts) // self.samples

    @property
    def counts(self) -> Sequence[int]:
        """The share of each replica."""
        return tuple(count // self._loader.unit for count in self._loader.counts[:: self._shards])

    def deal(self, counts: Sequence[int]) -> None:
        """Set the replicas' shares, starting with the next step."""
        self._loader.deal([count * self._loader.unit for count in counts for _ in range(self._shards)])
