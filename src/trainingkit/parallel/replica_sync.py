"""The base class of synchronizers for models whose replicas span several ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from torch import nn

from trainingkit.sync.contract import Sync, SyncStats

if TYPE_CHECKING:
    from trainingkit.sync.auto.levels import FormatChoice, LevelChange
    from trainingkit.sync.auto.policy import Policy


class ReplicaSync(Sync):
    """Delegates to an inner synchronizer, which exchanges this rank's shards with the other replicas.

    Args:
        module: The module to call in the forward pass.
        inner: The inner synchronizer, built over the local shards.
        ranks: The total number of ranks in all replicas.
    """

    def __init__(self, module: nn.Module, inner: Sync, *, ranks: int) -> None:
        super().__init__(module, ranks=ranks)
        self._replica_sync = inner

    @property
    def scaler(self) -> Any:
        """The loss scaler that applies to the exchanged gradients."""
        return self._replica_sync.scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self._replica_sync.scaler = scaler

    def commit(self) -> SyncStats:
        """Finish a step whose update was applied."""
        return self._replica_sync.commit()

    def abort(self) -> SyncStats:
        """Finish a step whose update was skipped."""
        return self._replica_sync.abort()

    def describe(self) -> dict[str, Any]:
        """Describe the exchange between replicas."""
        return self._replica_sync.describe()

    def stats(self) -> dict[str, Any]:
        """Return the description of the exchange and its running totals."""
        return self._replica_sync.stats()

    def state_dict(self) -> dict[str, Any]:
        """Return the exchange state for this rank's shards."""
        return self._replica_sync.state_dict()

    def state_views(self) -> dict[str, Any]:
        """Return the exchange state without copying its tensors."""
        return self._replica_sync.state_views()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._replica_sync.load_state_dict(state_dict)

    def detach(self) -> None:
        """Switch to uncompressed gradient exchange."""
        self._replica_sync.detach()

    def close(self) -> None:
        """Stop the exchange threads."""
        self._replica_sync.close()

    @property
    def local_steps(self) -> bool:
        """Whether replicas take local steps. The ranks within a replica always step together."""
        return self._replica_sync.local_steps

    def sync_period(self) -> tuple[int, int]:
        """Return the inner synchronizer's sync period."""
        return self._replica_sync.sync_period()

    def rest(self) -> None:
        """Wait for pending exchanges between replicas."""
        self._replica_sync.rest()

    def settle(self) -> bool:
        """Give all replicas the same weights, and return whether that changed the model."""
        return self._replica_sync.settle()

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether the inner synchronizer can resume from this state."""
        return self._replica_sync.continues(state_dict)

    @property
    def compresses(self) -> bool:
        """Whether matrices are compressed between replicas."""
        return self._replica_sync.compresses

    @property
    def policy(self) -> Policy | None:
        """The policy that chooses the compression level, if any."""
        return self._replica_sync.policy

    @property
    def exchanges(self) -> int:
        """The number of exchanges between replicas so far."""
        return self._replica_sync.exchanges

    def report_loss(self, loss: float) -> None:
        """Pass the step's loss to the compression policy."""
        self._replica_sync.report_loss(loss)

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Register callbacks for changes of the compression level and format."""
        self._replica_sync.listen(on_change, on_format)

    @property
    def no_messages(self) -> str:
        """The reason why no journal is kept. It would need every rank's messages on every mesh axis."""
        return "model parallelism"
