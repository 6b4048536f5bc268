"""Set up a benchmark process as a rank: threads, allocator, compute dtype and process group."""

from __future__ import annotations

import contextlib
import faulthandler
from collections.abc import Iterator

import torch
import torch.distributed as dist

from trainingkit.bench.network.rank import Rank
from trainingkit.bench.network.spec import NetworkSpec
from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.machine import has_fast_bf16, threads_per_worker
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.core.errors import ClusterError
from trainingkit.precision.compute import choose_compute
from trainingkit.precision.section import PrecisionSection


@contextlib.contextmanager
def open_rank(spec: NetworkSpec, *, command: str) -> Iterator[Rank]:
    """Join the lab's other ranks. On exit, wait for them and leave the process group.

    Args:
        command: The command that starts these workers, for the error message.

    Raises:
        ClusterError: If no launcher started this process.
    """
    faulthandler.enable()
    torch.set_num_threads(threads_per_worker(spec.hosts))
    keep_freed_memory()
    compute, _ = choose_compute(PrecisionSection(), torch.device("cpu"), cpu_has_bf16=has_fast_bf16())
    joined = join(find_place(), join_s=spec.timeout_s, timeout_s=3 * spec.timeout_s)
    if joined is None:
        raise ClusterError("The benchmark worker needs a launcher.", field="RANK", next_step=command)
    yield Rank(spec, joined, compute)
    dist.barrier(group=joined.group)
    leave()
