"""Measure the error and the speed of int8 matmuls on the first GPU."""

from __future__ import annotations

import torch
import torch.version

from trainingkit.device import (
    gpu_supports,
)
from trainingkit.gpu_check.report import CheckResult, make_check_result
from trainingkit.gpu_check.worker import CheckJob
from trainingkit.precision.int8 import FORWARD, InputQuantizer, Int8Copy, unsupported_reason
from trainingkit.precision.int8_calibration import time_matmul
from trainingkit_lab.gpu_speed.workload import choose_workload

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
