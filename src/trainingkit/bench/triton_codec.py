"""Benchmark the memory throughput of GPU encoding (with error feedback) and decoding, relative to a tensor copy.

Times include the kernel launch, which dominates for small tensors. This benchmark has not yet been run on a GPU.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import Any

from trainingkit.bench.result import Result, make_check, make_result
from trainingkit.bench.stats import median_interval
from trainingkit.codec import Codec
from trainingkit.core.errors import ConfigError
from trainingkit.kernels import new_flag

CODECS = ("all|int4(block=64)", "topk(density=0.05, chunk=4096)|int4(block=64)|bits")
GOAL = 0.7
WARM_ROUNDS = 3

Operation = tuple[Callable[[], object], int]
"""A function to time, and the number of bytes that it must read and write."""


def run(
    size_bytes: int = 256 << 20, rounds: int = 15, *, command: str, seed: int = 0, codecs: Sequence[str] = CODECS
) -> Result:
    """Measure all codecs on the current CUDA device in interleaved rounds.

    Args:
        size_bytes: The size of the fp32 tensor. It should be several times the device's cache.
        rounds: The number of timed trials per contender.

    Raises:
        ConfigError: If there is no CUDA device.
    """
    import torch

    from trainingkit.device import find_cuda, gpu_name

    if not find_cuda().count:
        raise ConfigError(
            "There is no GPU to measure.",
            field="--device",
            found="no CUDA device that PyTorch can use",
            expected="a CUDA device",
            next_step="Run this on a machine with a GPU and PyTorch for CUDA, or choose --device cpu.",
        )
    operations = _operations(size_bytes // 4, seed, codecs)
    rates = _interleave(operations, rounds)
    checks = [
        make_check(f"{name}_of_copy", median_interval(_ratios(rate, rates["copy"]), seed=seed), f">= {GOAL}")
        for name, rate in rates.items()
        if name != "copy"
    ]
    rows = [{"turn": name, "gb_per_s": statistics.median(rate) / 1e9} for name, rate in rates.items()]
    facts = {"device": gpu_name(torch.device("cuda")), "size_bytes": size_bytes, "rounds": rounds}
    return make_result("codec", command=command, checks=checks, rows=rows, facts=facts)


def _operations(n: int, seed: int, codecs: Sequence[str]) -> dict[str, Operation]:
    import torch

    generator = torch.Generator().manual_seed(seed)
    x, residual = (torch.randn(n, generator=generator).to("cuda") for _ in range(2))
    new_residual, out = torch.zeros_like(x), torch.zeros_like(x)
    flag = new_flag(x.device)
    operations: dict[str, Operation] = {"copy": (lambda: out.copy_(x), 8 * n)}
    for spec in codecs:
        codec = Codec(spec)
        message = torch.zeros(codec.message_bytes(n), dtype=torch.uint8, device="cuda")
        encode = lambda c=codec, m=message: c.encode_async(x, residual, m, new_residual, flag)  # noqa: E731
        decode = lambda c=codec, m=message: c.decode_async(m, out)  # noqa: E731
        operations[f"encode {spec}"] = (encode, 12 * n + message.numel())
        operations[f"decode {spec}"] = (decode, 4 * n + message.numel())
    return operations


def _interleave(operations: dict[str, Operation], rounds: int) -> dict[str, list[float]]:
    """Return each operation's bytes per second in each round."""
    rates: dict[str, list[float]] = {name: [] for name in operations}
    for number in range(WARM_ROUNDS + rounds):
        for name, (operation, n_bytes) in operations.items():
            seconds = _seconds(operation)
            if number >= WARM_ROUNDS:
                rates[name].append(n_bytes / seconds)
    return rates


def _seconds(operation: Callable[[], Any]) -> float:
    import torch

    start, end = (torch.Event("cuda", enable_timing=True) for _ in range(2))
    start.record()
    operation()
    end.record()
    end.synchronize()
    return start.elapsed_time(end) / 1e3


def _ratios(rate: list[float], copy: list[float]) -> list[float]:
    return [one / other for one, other in zip(rate, copy, strict=True)]
