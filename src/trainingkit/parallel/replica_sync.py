"""Shared code for synchronizing model replicas that each span several ranks.

`ReplicaSync` is the base class. `EarlyExchange` overlaps the exchange between replicas with the backward pass. A hook
fires when a gradient is final within its replica, which under FSDP is after the reduce-scatter. It passes the local
shard to `StepDDP`, which sends each bucket as soon as it is full.

On a GPU, FSDP calls the hook in its reduce-scatter stream, but DDP copies the shard in the compute stream, which must
wait for it. Waiting at once would stall backward during every reduce-scatter. The shards of a block are therefore
passed on when the next block arrives, by which time FSDP has waited for them itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from trainingkit.compat.ddp import remove_reducer
from trainingkit.device import Event, is_gpu
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.sync.contract import Sync, SyncStats
from trainingkit.sync.gradients.step_ddp import StepDDP
from trainingkit.sync.replica import Replica

if TYPE_CHECKING:
    from trainingkit.sync.auto.levels import FormatChoice, Level, LevelChange
    from trainingkit.sync.auto.policy import Policy
    from trainingkit.sync.protocols import GradientMessages, RoundMessages


class ReplicaSync(Sync):
    """Delegates to an inner synchronizer, which exchanges this rank's shards with the other replicas.

    Args:
        module: The module to call in the forward pass.
        inner: The inner synchronizer, built over the local shards.
        replica: The ranks of this replica.
        ranks: The total number of ranks in all replicas.
    """

    def __init__(self, module: nn.Module, inner: Sync, replica: Replica, *, ranks: int) -> None:
        super().__init__(module, ranks=ranks)
        self._inner = inner
        self._replica = replica

    @property
    def replica(self) -> Replica:
        """The ranks that hold the parts of this replica."""
        return self._replica

    @property
    def inner(self) -> Sync:
        """The synchronizer of this rank's shards."""
        return self._inner

    @property
    def scaler(self) -> Any:
        """The loss scaler that applies to the exchanged gradients."""
        return self._inner.scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self._inner.scaler = scaler

    def commit(self) -> SyncStats:
        """Finish a step whose update was applied."""
        return self._inner.commit()

    def abort(self) -> SyncStats:
        """Finish a step whose update was skipped."""
        return self._inner.abort()

    def before_unhooked_update(self) -> None:
        """Apply the learning-rate correction of `stream` now."""
        self._inner.before_unhooked_update()

    def describe(self) -> dict[str, Any]:
        """Describe the exchange between replicas."""
        return self._inner.describe()

    def stats(self) -> dict[str, Any]:
        """Return the description of the exchange and its running totals."""
        return self._inner.stats()

    def _copy_state(self) -> dict[str, Any]:
        """Return the exchange state for this rank's shards."""
        return self._inner.state_dict()

    def state_views(self) -> dict[str, Any]:
        """Return the exchange state without copying its tensors."""
        return self._inner.state_views()

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._inner.load_state_dict(state_dict)

    def salvage(self) -> dict[str, Any]:
        """Close the exchange after a rank was lost, and return the state that it can keep. See `Sync.salvage`."""
        state = self._inner.salvage()
        remove_reducer(self._inner.module)
        return state

    def detach(self) -> None:
        """Switch to uncompressed gradient exchange."""
        self._inner.detach()

    def close(self) -> None:
        """Stop the exchange threads."""
        self._inner.close()

    @property
    def local_steps(self) -> bool:
        """Whether replicas take local steps. The ranks within a replica always step together."""
        return self._inner.local_steps

    def sync_period(self) -> tuple[int, int]:
        """Return the inner synchronizer's sync period."""
        return self._inner.sync_period()

    @property
    def message_lag(self) -> int:
        """The number of steps by which the replicas can be apart."""
        return self._inner.message_lag

    def global_weights(self) -> AbstractContextManager[None]:
        """With local steps, temporarily replace this replica's weights with the shared ones."""
        return self._inner.global_weights()

    def rest(self) -> None:
        """Wait for pending exchanges between replicas."""
        self._inner.rest()

    def settle(self) -> bool:
        """Give all replicas the same weights, and return whether that changed the model."""
        return self._inner.settle()

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether the inner synchronizer can resume from this state."""
        return self._inner.continues(state_dict)

    @property
    def compresses(self) -> bool:
        """Whether matrices are compressed between replicas."""
        return self._inner.compresses

    @property
    def policy(self) -> Policy | None:
        """The policy that chooses the compression level, if any."""
        return self._inner.policy

    @property
    def current_level(self) -> Level:
        """The compression level of the latest step."""
        return self._inner.current_level

    @property
    def exchanges(self) -> int:
        """The number of exchanges between replicas so far."""
        return self._inner.exchanges

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Register callbacks for changes of the compression level and format."""
        self._inner.listen(on_change, on_format)

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """The compressed gradients of this rank's shards, if the journal can record them."""
        return self._inner.gradient_messages

    @property
    def round_messages(self) -> RoundMessages | None:
        """The sync rounds of this rank's shards, if the journal can record them."""
        return self._inner.round_messages

    @property
    def no_messages(self) -> str:
        """The reason why this synchronizer cannot record its messages in the journal."""
        return self._inner.no_messages


class EarlyExchange:
    """Passes gradients to the exchange as they become ready, between `open` and `close`.

    Args:
        shards: This rank's shards of the model.
        ddp: The DDP wrapper around `shards`.
        factor: Returns the multiplier for the gradients. It is called once per backward pass.
        late: Members of `shards` whose gradients are final only when `close` is called.
    """

    def __init__(
        self, shards: LocalShards, ddp: StepDDP, factor: Callable[[], float], *, late: Collection[nn.Parameter] = ()
    ) -> None:
        self._late = set(late)
        self._shards = shards
        self._ddp = ddp
        self._get_factor = factor
        self._open = False
        self._factor: float | None = None
        self._pending: dict[nn.Parameter, Event] = {}
        self._pending_storage = 0
        self._arrived = 0
        self._handles = [
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, shard))
            for shard, parameter in shards.pairs()
            if parameter.requires_grad and shard not in self._late
        ]

    def open(self) -> None:
        """Enable the exchange for the next backward pass."""
        self._open = True
        self._factor = None
        self._pending = {}
        self._arrived = 0

    def close(self) -> None:
        """Send the remaining buckets, including unused parameters, and wait for all results."""
        factor = self._begin_exchange() if self._factor is None else self._factor
        for shard in self._late if factor != 1.0 else ():
            if shard.grad is not None:
                shard.grad.mul_(factor)
        self._open = False
        self._flush_pending()
        with torch.enable_grad():
            self._ddp.complete()

    def detach(self) -> None:
        """Remove the gradient hooks."""
        for handle in self._handles:
            handle.remove()

    def _begin_exchange(self) -> float:
        self._factor = self._get_factor()
        with torch.enable_grad():
            self._ddp.expect()
        return self._factor

    def _on_gradient(self, shard: nn.Parameter, parameter: torch.Tensor) -> None:
        if not self._open:
            return
        factor = self._begin_exchange() if self._factor is None else self._factor
        self._shards.take_gradient(shard)
        if self._ddp.gradient_as_bucket_view and parameter is not shard:
            parameter.grad = None  # so that its memory is freed once DDP has copied it into the bucket
        if shard.grad is not None and factor != 1.0:
            shard.grad.mul_(factor)
        # The gradients of one block are views of the output of its reduce-scatter.
        storage = shard.grad.untyped_storage().data_ptr() if shard.grad is not None else self._pending_storage
        if storage != self._pending_storage:
            self._flush_pending()
        self._pending[shard], self._pending_storage = Event(shard.device), storage
        self._arrived += 1
        # Passing on the last shard waits for the other replicas. Inside this hook, that would be timed as computation.
        if not is_gpu(shard.device) and self._arrived < len(self._handles):
            self._flush_pending()

    def _flush_pending(self) -> None:
        ready_events, self._pending = self._pending, {}
        if ready_events:
            with torch.enable_grad():
                self._ddp.ready(ready_events)
