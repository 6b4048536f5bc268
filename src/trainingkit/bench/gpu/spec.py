"""The GPU checks and the sizes of their workloads."""

from __future__ import annotations

from dataclasses import dataclass

INT4 = "all|int4(block=64)"


@dataclass(frozen=True)
class CheckSpec:
    """The resources of one check.

    Attributes:
        time_share: Its weight when the remaining time is divided among the remaining checks.
        ranks: The number of workers, if there are that many GPUs.
        min_gpus: With fewer GPUs, the check is skipped.
        shares_gpu: Whether all its workers also run on a single GPU.
    """

    time_share: int
    ranks: int = 1
    min_gpus: int = 1
    shares_gpu: bool = False


CHECKS = {
    "devices": CheckSpec(2),
    "training": CheckSpec(3),
    "kernels": CheckSpec(5),
    "bandwidth": CheckSpec(2),
    "steps": CheckSpec(4, ranks=2, shares_gpu=True),
    "resume": CheckSpec(3, ranks=2),
    "sharding": CheckSpec(2, ranks=2, min_gpus=2),
    "finetune": CheckSpec(6),
}


@dataclass(frozen=True)
class Workload:
    """The sizes that the checks use.

    Attributes:
        codecs: The codecs whose kernels are checked and timed. None selects each check's full list.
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
