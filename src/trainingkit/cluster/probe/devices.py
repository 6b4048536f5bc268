"""Measure the matmul speed and the free memory of this host's devices, for a launcher.

GPUs are measured in a child process, because a CUDA context would occupy their memory for as long as the launcher runs.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time

import torch

from trainingkit.device import synchronize, unreserved_bytes
from trainingkit.device.gpus import gpu_supports

TRIAL_S, LONG_MATMUL_S, TIMEOUT_S = 0.3, 0.002, 45.0


def matmul_flops(device: torch.device, dtype: torch.dtype, room: float) -> float:
    """Return the mean FLOP/s of square matmuls that fit well into `room` bytes."""

    def mean_s(side: int, seconds: float) -> float:
        matrix = torch.full((side, side), 1 / side, dtype=dtype, device=device)
        ends: list[float] = []
        while len(ends) < 2 or ends[-1] - ends[0] < seconds:  # The first matmul is the warm-up.
            torch.mm(matrix, matrix)
            synchronize(device)
            ends.append(time.perf_counter())
        return (ends[-1] - ends[0]) / (len(ends) - 1)

    side = 256
    while 100 * side**2 < room and mean_s(side, 5 * LONG_MATMUL_S) < LONG_MATMUL_S:
        side *= 2
    return 2 * side**3 / mean_s(side, TRIAL_S)


def measure_gpus(count: int) -> list[tuple[int, float]] | None:
    """Return the free bytes and the FLOP/s of the first `count` GPUs, or None if the measurement fails."""
    command = [sys.executable, "-m", __name__, str(count)]
    try:
        output = subprocess.run(command, capture_output=True, check=True, timeout=TIMEOUT_S).stdout
        return json.loads(output.splitlines()[-1])
    except OSError, ValueError, subprocess.SubprocessError:
        return None


def _measure_gpu(device: torch.device) -> tuple[int, float]:
    free = unreserved_bytes(device)
    half = torch.bfloat16 if gpu_supports(device, torch.bfloat16) else torch.float16
    return free, max(matmul_flops(device, each, free) for each in (half, torch.float32))  # Old GPUs are slow in fp16.


if __name__ == "__main__":
    sys.stdout.write(json.dumps([_measure_gpu(torch.device("cuda", index)) for index in range(int(sys.argv[1]))]))
