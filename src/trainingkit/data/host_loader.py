"""The loader for `data.per_host`, where each host reads its own dataset."""

from __future__ import annotations

from typing import Any

from trainingkit.data.batch import Batch, gather
from trainingkit.data.contract import Source
from trainingkit.data.loader import Loader
from trainingkit.data.prefetch import Prefetcher


class HostLoader(Loader):
    """Divides a host's dataset among that host's ranks only. All ranks take batches of the same size.

    The saved position still counts the samples of all ranks, so it is valid on every host.

    Args:
        local_rank, local_world_size: This rank's index among the ranks of its host, and their number.
        options: The remaining arguments of `Loader`.
    """

    def __init__(self, source: Source, *, local_rank: int, local_world_size: int, **options: Any) -> None:
        super().__init__(source, **options)
        self._local_rank = local_rank
        self._local_world_size = local_world_size
        self._resized = False

    @property
    def epoch(self) -> float:
        """The number of passes over this host's dataset so far."""
        return self._host_samples() / self.order.n

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a position, which may have been saved by a host whose dataset has another length."""
        super().load_state_dict({**state_dict, "length": self.order.n})
        if self._resized:  # each host continues where it was in its own data
            self._samples = self._samples // state_dict["world_size"] * self.world_size

    def resize_host(self, local_rank: int, local_world_size: int) -> None:
        """Complete `resize` with this rank's place on its host. Load the position next."""
        self._local_rank, self._local_world_size, self._resized = local_rank, local_world_size, True

    def _host_samples(self) -> int:
        return self._samples * self._local_world_size // self.world_size

    def _start(self) -> Prefetcher[Batch]:
        source, order, size = self.source, self.order, self.batch_size
        first, stride = self._host_samples() + self._local_rank * size, self._local_world_size * size
        return Prefetcher(
            lambda number: gather(source, order.indices(first + number * stride, size)),
            threads=self.threads,
            depth=self.depth,
        )
