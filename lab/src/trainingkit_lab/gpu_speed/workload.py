"""The sizes of the tensors and models on which the GPU is timed."""

from __future__ import annotations

from dataclasses import dataclass

from trainingkit.gpu_check.report import INT4
from trainingkit.gpu_check.worker import CheckJob


@dataclass(frozen=True)
class Workload:
    """The sizes that the checks use.

    Attributes:
        codecs: The codecs whose kernels are timed. None selects the full list.
        tensor_bytes: The size of the tensor on which kernels are timed.
        layers, hidden, batch, seq_len: The decoder and the batch on which steps are timed.
        warmup_steps: Steps before the timing, in which kernels compile and "auto" measures.
        rounds: Timed trials per contender.
    """

    codecs: tuple[str, ...] | None
    tensor_bytes: int
    layers: int
    hidden: int
    batch: int
    seq_len: int
    warmup_steps: int
    rounds: int


FULL = Workload(None, 256 << 20, layers=6, hidden=512, batch=8, seq_len=256, warmup_steps=30, rounds=15)
QUICK = Workload((INT4,), 1 << 20, layers=1, hidden=64, batch=2, seq_len=16, warmup_steps=1, rounds=3)


def choose_workload(job: CheckJob) -> Workload:
    """Return the sizes for a job, which are tiny with `--quick`."""
    return QUICK if job.quick else FULL
