"""Let the ranks of a split replica choose one compression level, as if they were a single sender.

Each rank runs its own `AutoPolicy`, whose arithmetic is exactly reproducible. The ranks therefore agree if they have
the same inputs, which this module gives them:

    sizes       those of the busiest rank, which is the largest sender on the host that sends the most
    link        probed by that rank alone, while the link is idle
    stretch     the bytes of all of that host's ranks, divided by the busiest rank's
    timings     those of the slowest rank, which are combined before the replicas exchange them
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.models.parameters import EmbeddingOrHeadShards, embeddings, head, parameter_ids
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.link_probe import Network, gather_hosts
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement
from trainingkit.sync.control import round_timings
from trainingkit.sync.parameters import trainable_elements
from trainingkit.sync.replica import Replica


class Part(NamedTuple):
    """One rank's part of the model.

    Args:
        elements: Its trainable elements.
        hosts: For each replica, an ID of the host that holds this part.
    """

    elements: int
    hosts: Sequence[int]

    @property
    def crosses_hosts(self) -> bool:
        """Whether the exchange of this part uses the network."""
        return len(set(self.hosts)) > 1


def find_busiest(parts: Sequence[Part]) -> tuple[int, float]:
    """Return the index of the busiest part, and the multiple of its bytes that its host's link carries.

    >>> find_busiest([Part(100, [1, 2]), Part(300, [1, 2]), Part(350, [3, 4])])
    (1, 1.3333333333333333)
    """
    senders: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    for index, part in enumerate(parts):
        if part.crosses_hosts:
            for replica, host in enumerate(part.hosts):
                senders[replica, host].append(index)

    def count_elements(indices: Sequence[int]) -> int:
        return sum(parts[index].elements for index in indices)

    sharing = max(senders.values(), key=count_elements, default=[0])
    busiest = max(sharing, key=lambda index: parts[index].elements)
    return busiest, count_elements(sharing) / parts[busiest].elements


@dataclass(frozen=True)
class ShardTraffic:
    """What the ranks of a split replica send to the other replicas. Create it with `survey`.

    Args:
        model: A module with meta tensors in the shapes of the busiest rank's parameters.
        bucket_bytes: The size of that rank's buckets.
        is_busiest: Whether this is that rank.
        stretch: The multiple of that rank's bytes that its host's link carries.
        relative_size: This rank's elements divided by that rank's, or zero if it does not use the network.
    """

    replica: Replica
    model: nn.Module
    bucket_bytes: int
    is_busiest: bool
    stretch: float
    relative_size: float

    @classmethod
    def survey(cls, replica: Replica, ddp: DistributedDataParallel, control: dist.ProcessGroup) -> ShardTraffic:
        """Compare the ranks' parts, which must all have trainable elements. All ranks must call this.

        Args:
            control: A Gloo group of the ranks that hold this rank's part.
        """
        own = Part(trainable_elements(ddp.module), gather_hosts(control))
        reports = replica.gather([dist.get_rank(), own])
        parts = [Part(*part) for _, part in reports]
        index, stretch = find_busiest(parts)

        is_busiest = reports[index][0] == dist.get_rank()
        outline = [_describe_parameters(ddp.module), int(ddp.bucket_bytes_cap)] if is_busiest else None
        parameters, bucket_bytes = _share(replica, outline)
        relative_size = own.elements / parts[index].elements if own.crosses_hosts else 0.0
        return cls(replica, _build_meta_model(parameters), bucket_bytes, is_busiest, stretch, relative_size)

    def probe(self, probe_network: Callable[[], Network]) -> Network:
        """Return the network as the busiest ranks measure it. All ranks must call this."""
        measured = None
        if self.is_busiest:
            network = probe_network()
            measured = [network.hosts, network.plain_bytes, network.link and astuple(network.link)]
        hosts, plain_bytes, link = _share(self.replica, measured)
        return Network(tuple(hosts), self.stretch * plain_bytes, link and Link(*link), parts_per_link=self.stretch)

    def probe_rate(self, measure: Callable[[], float]) -> float:
        """Return the link's rate as the busiest ranks measure it during training. All ranks must call this."""
        return _share(self.replica, measure() if self.is_busiest else None)

    def combine(self, own: Measurement) -> Measurement:
        """Return the replica's measurement of a step, given this rank's. All ranks of the replica must call this.

        The rate is that at which the busiest rank would send if it finished together with the last one.
        """
        has_rate = own.rate > 0
        duration = self.relative_size / own.rate if has_rate else 0.0
        has_skipped = not own.committed
        duration, has_rate, has_skipped, *maxima = self.replica.max(
            [duration, has_rate and self.is_busiest, has_skipped, *own.row()]
        )
        combined = replace(
            Measurement(*maxima),
            rate=1.0 / duration if has_rate and duration else UNKNOWN,
            committed=float(not has_skipped),
        )
        # Some of the replica's exchanges may round their rows, and others not.
        return Measurement(*round_timings(combined.row()))


def _share(replica: Replica, value: Any) -> Any:
    """Return the JSON value of the one rank that has not passed None."""
    return next(entry for entry in replica.gather(value) if entry is not None)


def _describe_parameters(model: nn.Module) -> list[list[Any]]:
    embedding_ids = parameter_ids([*embeddings(model), *head(model)])
    return [
        [
            list(weight.shape),
            str(weight.dtype).removeprefix("torch."),
            weight.requires_grad,
            id(weight) in embedding_ids,
        ]
        for weight in model.parameters()
    ]


def _build_meta_model(parameters: Sequence[Sequence[Any]]) -> nn.Module:
    model = nn.ModuleList()
    for shape, dtype, is_trainable, is_embedding in parameters:
        holder = EmbeddingOrHeadShards() if is_embedding else nn.Module()
        values = torch.empty(shape, dtype=getattr(torch, dtype), device="meta")
        holder.register_parameter("weight", nn.Parameter(values, requires_grad=is_trainable))
        model.append(holder)
    return model
