"""The loader for replicas that span several ranks. It yields one rank's part of a whole step as a `RankBatch`.

The data-parallel ranks of a replica take equally many samples, and therefore run the same number of micro-batches, as
FSDP's collectives require. A faster replica runs more micro-batches instead of larger ones, so its memory use stays
the same. With equal shares, the micro-batches are those that `Loader` yields one at a time.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import nn

from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.data.batch import RankBatch, collate_for, read_samples
from trainingkit.data.contract import Source
from trainingkit.data.loader import Loader, Prefetcher
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.trainer.session.session import Session


def has_variable_shares(recipe: Recipe, session: Session, model: nn.Module) -> bool:
    """Return whether a run on a mesh needs a `ReplicaLoader`. Pass the model before it is split."""
    if session.mesh is None or session.data_per_host:
        return False
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return False  # Its forward pass communicates, so all replicas need the same number of micro-batches.
    return session.is_elastic or (session.mesh.degrees.replicate > 1 and recipe.balance != NO_BALANCE)


class ReplicaLoader(Loader):
    """An infinite iterator over this rank's parts of the steps. Its `batch_size` and `counts` cover a whole step.

    Args:
        rank, world_size: This process's data-parallel rank, and the number of such ranks.
        model: The model after it was split.

    Attributes:
        unit: Each of `counts` must be a multiple of this.
    """

    def __init__(
        self, source: Source, recipe: Recipe, *, rank: int, world_size: int, model: nn.Module | None = None
    ) -> None:
        section = recipe.batch
        super().__init__(source, 1, recipe.run.seed, rank, world_size, threads=section.threads, depth=section.depth)
        self._recipe = recipe
        self._pipeline = model if isinstance(model, Pipeline) else None
        self.resize(rank, world_size)

    def resize(self, rank: int, world_size: int) -> None:
        """Change the data-parallel rank and world size, keeping the position and `batch.global`. Shares are equal."""
        equal = self._recipe.with_mesh_batches(world_size)
        self._size = equal.batch.size
        self.batch_size = self._size * equal.step.accumulate
        self.unit = 1 if self._pipeline is None else self._pipeline.expect_batches(self._size)
        super().resize(rank, world_size)

    def _start_prefetcher(self) -> Prefetcher[Any]:
        source = self.source
        first = self._samples
        size = self._size * self.world_size
        order = self.order.in_steps(first, size)
        stride = self.global_batch
        micro_batches = self._micro_batch_offsets()

        def fetch(number: int) -> RankBatch:  # It must not reference the loader, which can thus be garbage-collected.
            batches = []
            for offsets in micro_batches:
                positions = first + number * stride + offsets
                runs = np.split(positions, np.flatnonzero(np.diff(positions) != 1) + 1)
                order.read_ahead(int(runs[0][0]), int(runs[0][-1]))
                indices = np.concatenate([order.indices(int(run[0]), len(run)) for run in runs])
                batches.append(collate_for(source, read_samples(source, indices, positions.tolist())))
            return RankBatch(batches)

        return Prefetcher(fetch, threads=self.threads, depth=max(1, self.depth // len(micro_batches)))

    def _micro_batch_offsets(self) -> list[np.ndarray]:
        """Return the positions of this rank's samples within a step, by micro-batch."""
        count = self.counts[self.rank]
        # The step's samples are listed by the rank that takes them under equal shares, and each rank gets a slice.
        owner, index = np.divmod(sum(self.counts[: self.rank]) + np.arange(count), self.batch_size)
        micro_batch, row = np.divmod(index, self._size)
        offsets = (micro_batch * self.world_size + owner) * self._size + row
        if self._pipeline is None:
            parts = math.ceil(count / self._size)
        else:  # A pipeline divides each batch further, and another batch would add another bubble.
            parts = max(1, round(count / self._size))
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
        return self._loader.global_batch // self.samples

    @property
    def counts(self) -> Sequence[int]:
        """The share of each replica."""
        return tuple(count // self._loader.unit for count in self._loader.counts[:: self._shards])

    def deal(self, counts: Sequence[int]) -> None:
        """Set the replicas' shares, starting with the next step."""
        self._loader.deal([count * self._loader.unit for count in counts for _ in range(self._shards)])
