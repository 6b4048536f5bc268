"""Compare the memory throughput of the codec kernels with that of a copy, on the current GPU.

Times include the kernel launch, which dominates for small tensors, so the tensor should be several times the cache.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from functools import partial

import torch

from trainingkit.codec import Codec
from trainingkit.gpu_check.report import INT4, CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.kernels import new_flag
from trainingkit_lab.gpu_speed.workload import Workload, choose_workload

CODECS = (INT4, "topk(density=0.05, chunk=4096)|int4(block=64)|bits")
GOAL = 0.7
WARMUP_ROUNDS = 3
Operation = Callable[[], object]


def measure_bandwidth(job: CheckJob) -> CheckResult:
    """Time encoding, decoding and a copy in alternation. A low speed is reported, but is not a failure."""
    workload = choose_workload(job)
    operations = _list_operations(workload)
    trials: dict[str, list[float]] = {name: [] for name in operations}
    for _ in range(WARMUP_ROUNDS + workload.rounds):
        for name, (operation, moved_bytes) in operations.items():
            trials[name].append(moved_bytes / _gpu_seconds(operation))

    rates = {name: statistics.median(each[WARMUP_ROUNDS:]) for name, each in trials.items()}
    ratios = [rate / rates["copy"] for name, rate in rates.items() if name != "copy"]
    summary = f"codecs reach {min(ratios):.2g} to {max(ratios):.2g} of copy bandwidth (goal {GOAL})"
    return make_check_result(True, summary, bytes_per_s=rates, tensor_bytes=workload.tensor_bytes)


def _list_operations(workload: Workload) -> dict[str, tuple[Operation, int]]:
    """Return each operation with the bytes that it reads and writes."""
    size = workload.tensor_bytes
    generator = torch.Generator().manual_seed(0)
    x, residual = (torch.randn(size // 4, generator=generator).to("cuda") for _ in range(2))
    new_residual = torch.zeros_like(x)
    out = torch.zeros_like(x)
    flag = new_flag(x.device)
    operations: dict[str, tuple[Operation, int]] = {"copy": (partial(out.copy_, x), 2 * size)}
    for spec in workload.codecs or CODECS:
        codec = Codec(spec)
        message = torch.zeros(codec.message_bytes(x.numel()), dtype=torch.uint8, device="cuda")
        encode = partial(codec.encode_async, x, residual, message, new_residual, flag)
        operations[f"encode {spec}"] = (encode, 3 * size + message.numel())
        operations[f"decode {spec}"] = (partial(codec.decode_async, message, out), size + message.numel())
    return operations


def _gpu_seconds(operation: Operation) -> float:
    start, end = (torch.Event("cuda", enable_timing=True) for _ in range(2))
    start.record()
    operation()
    end.record()
    end.synchronize()
    return start.elapsed_time(end) / 1e3
