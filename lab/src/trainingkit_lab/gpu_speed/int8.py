"""Measure the error and the speed of int8 matmuls on the first GPU."""

from __future__ import annotations

import math
import time
from functools import partial

import torch
import torch.version

from trainingkit.device import (
    gpu_supports,
    synchronize,
)
from trainingkit.gpu_check.report import CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.precision.int8 import FORWARD, InputQuantizer, Int8Copy, unsupported_reason
from trainingkit_lab.gpu_speed.workload import choose_workload

TIMED_ROUNDS = 5
MAX_INT8_ERROR = 0.02
"""Rounding two normally distributed operands to int8 changes their product by about 0.012 of its norm."""


def measure_int8(job: CheckJob) -> CheckResult:
    """Time the matmuls of `precision.frozen = "int8"` against 16 bits. Only a large error fails the check."""
    workload = choose_workload(job)
    device, tokens = torch.device("cuda", 0), workload.batch * workload.seq_len
    if reason := unsupported_reason(device):
        return CheckResult(status="skipped", summary=reason)
    x, weight = torch.randn(tokens + 1, workload.hidden), torch.randn(75, workload.hidden)
    quantizer = InputQuantizer(torch.ones(workload.hidden, device=device))
    copy, exact = Int8Copy.of(weight.to(device), FORWARD, quantizer.factors), x @ weight.t()
    error = float((copy.multiply(x.to(device), quantizer, len(weight)).cpu() - exact).norm() / exact.norm())
    dtype, speedups = torch.bfloat16 if gpu_supports(device, torch.bfloat16) else torch.float16, {}
    for width in (2 * workload.hidden, 8 * workload.hidden):
        exact_s, int8_s = time_matmul(tokens, width, width, dtype, device)
        speedups[str(width)] = exact_s / int8_s
    speeds = " and ".join(f"{speedup:.2g} at width {width}" for width, speedup in speedups.items())
    summary = f"error {error:.3f}; speed relative to 16 bits is {speeds}"
    return make_check_result(error <= MAX_INT8_ERROR, summary, error=error, speedups=speedups)


def time_matmul(tokens: int, inputs: int, outputs: int, dtype: torch.dtype, device: torch.device) -> list[float]:
    """Return the seconds of a matmul in `dtype` and in int8 with its quantization, as the best of alternating runs."""
    x, weight = (torch.ones(rows, inputs, dtype=dtype, device=device) for rows in (tokens, outputs))
    quantizer = InputQuantizer(torch.ones(inputs, device=device))
    in_int8 = partial(Int8Copy.of(weight, FORWARD, quantizer.factors).multiply, x, quantizer, outputs)
    best = [math.inf, math.inf]
    for _ in range(TIMED_ROUNDS):
        for index, multiply in enumerate((partial(torch.mm, x, weight.t()), in_int8)):
            synchronize(device)
            began_s = time.perf_counter()
            multiply()
            synchronize(device)
            best[index] = min(best[index], time.perf_counter() - began_s)
    return best
