"""Benchmark single-threaded encoding (with error feedback) and decoding, relative to copying the same tensor.

Per value, a copy moves 8 bytes, encoding about 16 (including the new residual) and decoding 4 to 8. Thread CPU time is
measured, to reduce the effect of other processes. The benchmark also checks that every byte of a message is written and
that the sparsest codec meets its size goal.
"""

from __future__ import annotations

import platform
import random
import statistics
import time
from collections.abc import Callable
from typing import Any

from trainingkit.bench.result import judge
from trainingkit.bench.stats import Interval
from trainingkit.codec import Codec, message_bytes, parse
from trainingkit.codec.packings import PACKINGS
from trainingkit.codec.quantizers import QUANTIZERS

GOALS = {"encode_vs_copy": ">= 0.4", "decode_vs_copy": ">= 0.7", "bytes_written": ">= 1.0", "bits_per_value": "<= 0.16"}
SPARSEST = "topk(density=0.015625, chunk=4096)|int2(block=64)|elias_fano"
"""Sends 64 of 4096 values in 2 bits each. The smallest published format of this kind needs 0.219 bits per value."""
CONFIDENCE = 0.9
RESAMPLES = 2000
WARM_ROUNDS = 2
CHECKED_VALUES = 3 * 4096 + 1000

Operation = Callable[[], object]


def codecs() -> list[str]:
    """Return the codecs to measure: each dense quantizer, each top-k packing in 4 and 2 bits, and `SPARSEST`."""
    dense = [f"all|{name}" for name in QUANTIZERS.names()] + ["all|fp8(format=e5m2)"]
    sparse = [f"topk(0.05)|{quantiser}|{name}" for quantiser in ("int4", "int2") for name in PACKINGS.names()]
    return [str(parse(spec)) for spec in [*dense, *sparse, SPARSEST]]


def run(size_bytes: int = 64 << 20, rounds: int = 15, *, kernel: str = "auto", seed: int = 0) -> dict[str, Any]:
    """Measure all codecs in interleaved rounds, on one thread.

    Args:
        size_bytes: The size of the fp32 tensor.
        rounds: The number of timed trials per contender.
        kernel: The kernel implementation, as for `Codec`.

    Returns:
        A JSON dict with `checks` (medians with 90 % bootstrap intervals, judged by the pessimistic bound), `rows`
        (median seconds, GB/s of fp32 input, bits per value), `machine` and `versions`.
    """
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        operations = _operations(size_bytes // 4, kernel, seed)
        seconds = _interleave(operations, rounds)
    finally:
        torch.set_num_threads(threads)
    checks = [
        _check(f"{verb}_vs_copy", codec, _ratios(seconds[("copy", "")], taken), seed)
        for (verb, codec), taken in seconds.items()
        if verb != "copy"
    ]
    checks += [_check_bytes_written(spec, kernel, seed) for spec in codecs()] + [
        _check_bits_per_value(SPARSEST, size_bytes // 4)
    ]
    rows = [_row(verb, codec, taken, size_bytes) for (verb, codec), taken in seconds.items()]
    return {"checks": checks, "rows": rows, "machine": _machine(size_bytes, rounds), "versions": _versions()}


def _operations(n: int, kernel: str, seed: int) -> dict[tuple[str, str], Operation]:
    import torch

    generator = torch.Generator().manual_seed(seed)
    x, residual = torch.randn(n, generator=generator), torch.randn(n, generator=generator) * 0.3
    new_residual, out = torch.zeros(n), torch.zeros(n)
    operations: dict[tuple[str, str], Operation] = {("copy", ""): lambda: out.copy_(x)}
    for spec in codecs():
        codec = Codec(spec, kernel=kernel)
        message = torch.zeros(codec.message_bytes(n), dtype=torch.uint8)
        operations["encode", spec] = lambda c=codec, m=message: c.encode(x, residual, m, new_residual)
        operations["decode", spec] = lambda c=codec, m=message: c.decode(m, out)
    return operations


def _interleave(operations: dict[tuple[str, str], Operation], rounds: int) -> dict[tuple[str, str], list[float]]:
    seconds: dict[tuple[str, str], list[float]] = {key: [] for key in operations}
    for number in range(WARM_ROUNDS + rounds):
        for key, operation in operations.items():
            before = time.thread_time()
            operation()
            if number >= WARM_ROUNDS:
                seconds[key].append(time.thread_time() - before)
    return seconds


def _ratios(copy_s: list[float], taken_s: list[float]) -> list[float]:
    return [copy / taken for copy, taken in zip(copy_s, taken_s, strict=True)]


def _check(name: str, codec: str, ratios: list[float], seed: int) -> dict[str, Any]:
    low, high = _bounds(ratios, seed)
    return _check_against_goal(name, codec, Interval(statistics.median(ratios), low, high), "ratio")


def _check_against_goal(name: str, codec: str, interval: Interval, unit: str) -> dict[str, Any]:
    check = {"name": name, "codec": codec, "value": interval.value, "low": interval.low, "high": interval.high}
    return check | {"unit": unit, "goal": GOALS[name], "holds": judge(GOALS[name], interval.low, interval.high)}


def _check_bytes_written(spec: str, kernel: str, seed: int) -> dict[str, Any]:
    """Check that encoding overwrites every byte of the message buffer."""
    import torch

    x = torch.randn(CHECKED_VALUES, generator=torch.Generator().manual_seed(seed))
    codec = Codec(spec, kernel=kernel)
    messages = torch.zeros(2, codec.message_bytes(x.numel()), dtype=torch.uint8)
    messages[1] = 0xFF
    for message in messages:
        codec.encode(x, None, message, None)
    share = (messages[0] == messages[1]).double().mean().item()
    return _check_against_goal("bytes_written", spec, Interval(share, share, share), "ratio")


def _check_bits_per_value(spec: str, n: int) -> dict[str, Any]:
    bits = 8 * message_bytes(spec, n) / n
    return _check_against_goal("bits_per_value", spec, Interval(bits, bits, bits), "bits")


def _bounds(samples: list[float], seed: int) -> tuple[float, float]:
    """Return the bootstrap interval of the median."""
    rng = random.Random(seed)
    medians = sorted(statistics.median(rng.choices(samples, k=len(samples))) for _ in range(RESAMPLES))
    edge = round(RESAMPLES * (1 - CONFIDENCE) / 2)
    return medians[edge], medians[-1 - edge]


def _row(verb: str, codec: str, taken_s: list[float], size_bytes: int) -> dict[str, Any]:
    median_s = statistics.median(taken_s)
    bits = 8 * message_bytes(codec, size_bytes // 4) / (size_bytes // 4) if codec else 32.0
    row = {"verb": verb, "codec": codec, "median_s": median_s, "fp32_gb_per_s": size_bytes / median_s / 1e9}
    return row | {"bits_per_value": bits}


def _machine(size_bytes: int, rounds: int) -> dict[str, Any]:
    import psutil

    facts = {"processor": platform.processor() or platform.machine(), "cores": psutil.cpu_count(logical=False)}
    return facts | {"system": platform.platform(), "threads": 1, "size_bytes": size_bytes, "rounds": rounds}


def _versions() -> dict[str, str]:
    from importlib.metadata import PackageNotFoundError, version

    versions = {"python": platform.python_version()}
    for package in ("trainingkit", "torch", "numpy", "numba"):
        try:
            versions[package] = version(package)
        except PackageNotFoundError:
            continue
    return versions
