"""Balance the samples between replicas that span several ranks, by treating each replica as one rank.

The ranks of a replica wait for each other in every pass, so its first rank measures the time of the whole replica.
Only that rank sends timings. All ranks read them, and reach the same decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch.distributed as dist

from trainingkit.config.sections import NO_BALANCE
from trainingkit.parallel.section import Degrees
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.known_speeds import KnownSpeeds
from trainingkit.trainer.balance.replica_loader import ReplicaLoader, ReplicaShares
from trainingkit.trainer.balance.split_policy import SplitChange

BUBBLE = "bubble"
"""The key under which `record_step` receives `PhaseClock.bubble_s` among the phases."""
EQUAL_SHARES = (
    "The replicas' shares do not follow their speeds, because of SyncBatchNorm, a loader of the loop's own, or a step "
    "with fewer samples than ranks."
)


class ReplicaBalancer(Dealer):
    """Gives a slower replica fewer samples. Every replica keeps at least one micro-batch.

    Args:
        setting: The recipe's `balance`. A manual list has one share per replica.
        rank: This process's rank in the whole mesh.
        hosts: The host of each rank, for messages.
        known: The speed of each replica before the first step.
        notify: Called with (event, text) to show a message.
    """

    def __init__(
        self,
        setting: str | Sequence[float],
        degrees: Degrees,
        *,
        rank: int,
        hosts: Sequence[str],
        known: KnownSpeeds | None = None,
        has_batch_norm: bool = False,
        notify: Callable[[str, str], None],
    ) -> None:
        size = degrees.ranks // degrees.replicate

        def name_replica(replica: int) -> str:
            return f"replica {replica} ({hosts[replica * size]})"

        super().__init__(
            setting if degrees.replicate > 1 else NO_BALANCE,
            rank=rank // size,
            ranks=degrees.replicate,
            by_length=False,
            name=name_replica,
            known=known,
            has_batch_norm=has_batch_norm,
            notify=notify,
        )
        self._replica_size = size
        self._is_first_rank = rank % size == 0
        self._is_enabled = degrees.replicate > 1 and setting != NO_BALANCE

    @property
    def has_unequal_shares(self) -> bool:
        """Whether the replicas take different numbers of samples in the current step."""
        return self._counted is not None and len(set(self._counted.loader.counts)) > 1

    def wrap_loader(
        self, loader: Iterable[Any], group: dist.ProcessGroup | None = None
    ) -> tuple[Iterable[Any], SplitChange | None]:
        """Start balancing the steps of `loader`. Every rank must call this."""
        if not self._is_enabled:
            return loader, None
        if not (isinstance(loader, ReplicaLoader) and loader.shares_vary):
            self._warn_once(EQUAL_SHARES)
            self._counted = None
            return loader, None
        return loader, self._begin_counting(ReplicaShares(loader, self._ranks), group)

    def _recorded_shares(self) -> tuple[int, ...]:
        """Return the samples that each replica takes per step."""
        assert self._counted is not None and isinstance(self._counted.loader, ReplicaShares)
        return tuple(count * self._counted.loader.samples for count in super()._recorded_shares())

    def control_values(self) -> list[float]:
        """Return the replica's timings of the previous step on its first rank, and zeros on the others."""
        values = super().control_values()
        return values if self._is_first_rank else [0.0] * len(values)

    def work_by_rank(self, agreed: Sequence[float]) -> list[tuple[float, float, float]]:
        """Return nothing, because single ranks are not timed."""
        return []

    def record_step(
        self, step: int, phases: Mapping[str, float], agreed: Sequence[float], *, left: int | None
    ) -> SplitChange | None:
        """Record a finished step, and return the replicas' new shares if they change."""
        # While a stage waits for another stage, its replica is still busy.
        whole = {**phases, "backward": phases.get("backward", 0.0) + phases.get(BUBBLE, 0.0)}
        return super().record_step(step, whole, agreed, left=left)
