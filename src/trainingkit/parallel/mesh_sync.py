"""Synchronize a model on a mesh: reduce gradients within each replica, then exchange them between replicas.

Replicas use the same codecs, error feedback and local steps as under DDP. Each rank contributes to the mean in
proportion to its weight. FSDP reduces every micro-batch immediately, so each loss is scaled by its weight in a unit
that all ranks of the replica share (`loss_factor`), and the sum is normalized at the end of the step.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import torch

from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.parallel.replica_sync import EarlyExchange, ReplicaSync
from trainingkit.sync.contract import Sync, SyncStats, clip_to_norm
from trainingkit.sync.gradients.step_ddp import StepDDP, backward


class MeshSync(ReplicaSync):
    """The synchronizer for a `ParallelModel`.

    Args:
        inner: The synchronizer between replicas, built over `model.shards`.
        embeddings: Send the gradient of a tied weight between stages in the format of `parallel.boundary`.
        has_unequal_shares: Returns whether the replicas take different numbers of samples in this step.
        stall_in_backward: Times a wait for other replicas inside a backward pass.
    """

    def __init__(
        self,
        model: ParallelModel,
        inner: Sync,
        *,
        embeddings: bool = False,
        has_unequal_shares: Callable[[], bool] = lambda: False,
        stall_in_backward: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._mesh_replica = MeshReplica(model)
        super().__init__(model.module, inner, self._mesh_replica, ranks=model.mesh.degrees.ranks)
        # A stage that trains nothing, or that "auto" cannot compress, has no codec of its own.
        self._is_compressed = model.mesh.degrees.replicate > 1 and self.replica.on_any_rank(inner.compresses)
        self._model = model
        self._has_unequal_shares = has_unequal_shares
        self._stall_in_backward = stall_in_backward
        self._tied_codec = model.module.codec if embeddings and isinstance(model.module, Pipeline) else None
        self._link = model.module.link if isinstance(model.module, Pipeline) else None
        self._reference_weight = 0.0
        self._latest_weight = self._weight_correction = 0.0
        self._exchange: EarlyExchange | None = None
        degrees = model.mesh.degrees
        if isinstance(inner.module, StepDDP) and degrees.weight_shards > 1 == degrees.pipeline == degrees.tensor:
            self._exchange = EarlyExchange(model.shards, inner.module, self._early_factor, late=model.replicated)

    @property
    def weighs(self) -> bool:
        """Always true, because this class weights the ranks on every axis."""
        return True

    @property
    def reference_weight(self) -> float:
        """The divisor in `loss_factor`, or 0 before the first step. It affects rounding, so snapshots store it."""
        return self._reference_weight

    def restore_reference_weight(self, weight: float) -> None:
        """Resume with a saved `reference_weight`, which must be the same on all ranks of a replica."""
        self._reference_weight = weight

    def loss_factor(self, weight: float) -> float:
        """Return the loss multiplier for a micro-batch: its `weight` divided by `reference_weight`."""
        if not self._reference_weight:
            self._reference_weight = (
                self._model.mesh.sum_number(weight, "shard") / self._model.mesh.size("shard") or 1.0
            )
        self._latest_weight = weight
        return weight / self._reference_weight

    @contextlib.contextmanager
    def micro_batch(self, *, last: bool) -> Iterator[None]:
        """Wrap one micro-batch. The last one of a step also exchanges gradients between replicas."""
        if last and self._exchange is not None and not self.local_steps:
            with self._inner.micro_batch(last=True):
                self._exchange.open()
                yield
                for shard in self._model.replicated:
                    self._model.shards.take_gradient(shard)
                self._model.average_replicated_gradients()
                self._exchange.close()
                if self._normalizes_late():
                    self._scale_gradients(1.0 / (self._mean_over_replicas(self._inner.weight) or 1.0))
                self._model.shards.share_gradients()
            return
        yield
        if isinstance(self._model.module, Pipeline):
            self._weight_correction += self._latest_weight * (self._model.module.weight_ratio - 1.0)
        if not last:
            return
        self._model.shards.take_gradients()
        self._model.average_replicated_gradients()
        self._model.sum_partial_gradients()
        self._model.all_reduce_tied_gradients(self._tied_codec)
        self._scale_gradients(self._gradient_factor(self._sum_replica_weight()))
        if self.local_steps:
            self._inner.mark_gradients()
            return
        with self._inner.micro_batch(last=True):
            if isinstance(self._inner.module, StepDDP):
                backward(self._inner.module, torch.zeros(()))
                self._model.shards.share_gradients()
        if self._is_compressed:
            self._mesh_replica.equalize_gradients()

    def begin(self) -> None:
        """Start a step by clearing the gradients."""
        self._weight_correction = 0.0
        self._model.shards.refresh_views()
        self._model.shards.clear_model_gradients()
        self._inner.begin()
        if isinstance(self._inner.module, StepDDP):
            self._inner.module()

    def commit(self) -> SyncStats:
        """Finish a step whose update was applied."""
        return self._with_stage_bytes(super().commit())

    def abort(self) -> SyncStats:
        """Finish a step whose update was skipped."""
        return self._with_stage_bytes(super().abort())

    def clip(self, norm: float | None, *, scale: float = 1.0) -> float:
        """Clip by the gradient norm of the full model, and return that norm."""
        return clip_to_norm(list(self._model.shards.by_name.values()), norm, self._model.norm(), scale)

    def named_gradients(self) -> dict[str, torch.Tensor]:
        """Return the gradients of the local shards by name."""
        return {name: shard.grad for name, shard in self._model.shards.named_parameters() if shard.grad is not None}

    def norms(self) -> tuple[dict[str, float], float]:
        """Return the gradient norm of each full parameter, and the total norm."""
        return self._model.norms()

    def describe(self) -> dict[str, Any]:
        """Describe the exchange between replicas and the mesh."""
        described = {**super().describe(), "mesh": str(self._model.mesh.degrees)}
        if self._link is not None:  # Plain DDP's bytes are no baseline for traffic that includes activations.
            described.pop("bf16_bytes", None)
            described |= {"boundary": self._link.kind, "fp32_bytes": 0}
        return described

    def stats(self) -> dict[str, Any]:
        """Return the description of the exchange and its running totals."""
        return {**super().stats(), "mesh": str(self._model.mesh.degrees)}

    def salvage(self) -> dict[str, Any]:
        """Remove the gradient hooks, and return the state of the exchange that an interrupted step leaves."""
        if self._exchange is not None:
            self._exchange.detach()
        return super().salvage()

    def close(self) -> None:
        """Remove the gradient hooks and stop the exchange threads."""
        if self._exchange is not None:
            self._exchange.detach()
        super().close()

    def shared_weights(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which user code reads and writes the shared weights."""
        return self._inner.shared_weights()

    def _with_stage_bytes(self, stats: SyncStats) -> SyncStats:
        if isinstance(self._model.module, Pipeline):
            computed, real = self._model.module.take_token_counts()
            stats = replace(stats, computed_tokens=computed, real_tokens=real)
        sent = 0 if self._link is None else self._link.take_sent_bytes()
        return replace(stats, wire_bytes=stats.wire_bytes + sent, stage_bytes=sent)

    def _sum_replica_weight(self) -> float:
        """Return the weight of this replica's samples, and pass it to the exchange.

        Each context rank has the loss of its whole batch, so it counts like a shard rank with the same samples.
        """
        self._inner.weight = self._model.mesh.sum_number(self.weight + self._weight_correction, "shard")
        return self._inner.weight

    def _gradient_factor(self, weight: float) -> float:
        """Return the factor that turns the accumulated gradients into the mean over the step's samples."""
        if not self._inner.weighs:
            weight = self._mean_over_replicas(weight)
        if not self._reference_weight or not weight:
            return 1.0
        return self._reference_weight * self._model.mesh.size("shard") / weight

    def _early_factor(self) -> float:
        """Return the factor for the gradients that are exchanged during the last backward pass."""
        weight = self._sum_replica_weight()
        if self._normalizes_late():
            return self._reference_weight * self._model.mesh.size("shard")
        with self._stall_in_backward():
            return self._gradient_factor(weight)

    def _normalizes_late(self) -> bool:
        """Return whether the gradients are divided by the step's weight only after the exchange.

        With unequal shares, the replicas begin their last backward pass at different times, and must not wait there.
        """
        return not self._inner.weighs and self._has_unequal_shares()

    def _mean_over_replicas(self, weight: float) -> float:
        mesh = self._model.mesh
        return mesh.sum_number(weight, "replicate") / mesh.degrees.replicate

    def _scale_gradients(self, factor: float) -> None:
        for shard in self._model.shards.by_name.values() if factor != 1.0 else ():
            if shard.grad is not None:
                shard.grad.mul_(factor)
