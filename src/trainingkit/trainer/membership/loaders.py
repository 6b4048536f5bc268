"""Give a loader this worker's share of the data after the members have changed."""

from __future__ import annotations

import math
from typing import Any

from torch.utils.data import DistributedSampler

from trainingkit.data.loader import HostLoader, Loader
from trainingkit.trainer.loop.loader_generators import iter_samplers
from trainingkit.trainer.setup.session import Session


def reshard(loader: Any, session: Session) -> None:
    """Update TrainingKit's `Loader` or a `DistributedSampler` in place. Other loaders are left unchanged."""
    if isinstance(loader, HostLoader):
        loader.resize_host(*session.data_shard)
    if isinstance(loader, Loader):
        loader.resize(session.rank, session.world_size)  # with the same rank too, to discard an unequal split
        return
    for sampler in iter_samplers(loader):
        if isinstance(sampler, DistributedSampler):
            dataset: Any = sampler.dataset
            share = len(dataset) / session.world_size
            sampler.rank, sampler.num_replicas = session.rank, session.world_size
            sampler.num_samples = math.floor(share) if sampler.drop_last else math.ceil(share)
            sampler.total_size = sampler.num_samples * session.world_size
