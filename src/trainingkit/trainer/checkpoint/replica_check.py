"""Refuse to save replicas that have drifted apart as if they were one model.

Before each snapshot the ranks compare a digest of some elements of every trainable parameter. Only if the digests
differ do they exchange the elements, because different hardware may round an update differently (`sync.drift`).
"""

from __future__ import annotations

import socket
from collections.abc import Mapping

from torch import Tensor

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.core.errors import StepError
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.dtensors import local_shard
from trainingkit.sync.script.drift import exceeds_rounding
from trainingkit.trainer.checkpoint.journal.optimizer_settings import sample_elements
from trainingkit.trainer.setup.session import Session

SAMPLE_ELEMENTS = 32
DOING = "comparing the replicas"


class ReplicaCheck:
    """Compares how each replica's weights have changed since `initial`, the weights at the start of this attempt."""

    def __init__(self, session: Session, initial: Mapping[str, Tensor]) -> None:
        self._session = session
        self._initial = _sample(initial) if session.world_size > 1 else {}

    def verify(self, step: int, weights: Mapping[str, Tensor]) -> None:
        """Raise StepError on all ranks if the replicas' `weights` differ by more than rounding errors."""
        session = self._session
        if session.world_size == 1:
            return
        group = session.snapshot_group
        sample = {name: values.to(self._initial.get(name, values)) for name, values in _sample(weights).items()}
        places = session.mesh.places() if session.mesh else {}
        shard = [place for axis, place in places.items() if axis != "replicate"]
        summary = shard, combined_digest(map(tensor_digest, sample.values())), socket.gethostname()
        shards, digests, hosts = zip(*on_all_ranks(group, lambda: summary, doing=DOING), strict=True)
        if all(digest == digests[shards.index(each)] for each, digest in zip(shards, digests, strict=True)):
            return
        first = shards.index(shard)
        changes = {name: values.float() - self._initial.get(name, 0.0) for name, values in sample.items()}
        published = {name: change.tolist() for name, change in changes.items() if session.rank == first}
        reference = on_all_ranks(group, lambda: published, doing=DOING)[first]
        drifted = (n for n in reference if n in sample and _differs(sample[n], changes[n], reference[n]))
        for rank, name in enumerate(on_all_ranks(group, lambda: next(drifted, None), doing=DOING)):
            if name is not None:
                other = shards.index(shards[rank])
                raise StepError(
                    f"The replicas have drifted apart, so step {step} was not saved.",
                    found=f"{name} differs between rank {other} (host {hosts[other]}) and rank {rank} "
                    f"(host {hosts[rank]})",
                    expected="the same weights on all ranks",
                    next_step="Use the same optimizer settings and learning rate on every host, then resume. "
                    "Earlier snapshots are intact.",
                )


def _sample(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    parts = {name: local_shard(tensor) for name, tensor in weights.items()}
    return {n: sample_elements(p, SAMPLE_ELEMENTS).real.to("cpu", copy=True) for n, p in parts.items() if p.numel()}


def _differs(weights: Tensor, change: Tensor, reference: list[float]) -> bool:
    return exceeds_rounding(change, change.new_tensor(reference), weights)
