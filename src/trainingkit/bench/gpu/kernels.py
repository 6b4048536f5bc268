"""Check single kernels: a matmul on each GPU, and the bits and bandwidth of TrainingKit's kernels on the first."""

from __future__ import annotations

from dataclasses import asdict

import torch
import torch.version

from trainingkit.bench.gpu.report import CheckResult, make_check_result
from trainingkit.bench.gpu.spec import Workload
from trainingkit.bench.suite import codec
from trainingkit.cluster.devices import try_device
from trainingkit.codec.kernel_checks import check_kernels
from trainingkit.device import compute_capability, find_cuda, gpu_name, total_bytes
from trainingkit.tuning.cache import gpu_driver_version


def check_devices() -> CheckResult:
    """Describe each GPU and run a matmul on it."""
    gpus = [
        {
            "name": gpu_name(device),
            "capability": compute_capability(device),
            "memory_bytes": total_bytes(device),
            "problem": try_device(device),
        }
        for device in (torch.device("cuda", index) for index in range(find_cuda().count))
    ]
    problems = [f"GPU {index}: {gpu['problem']}" for index, gpu in enumerate(gpus) if gpu["problem"]]
    summary = ", ".join(problems or [gpu["name"] for gpu in gpus])
    return make_check_result(
        not problems, summary, gpus=gpus, driver=gpu_driver_version(), cuda=torch.version.cuda, hip=torch.version.hip
    )


def check_bits(workload: Workload) -> CheckResult:
    """Compare each kernel with the CPU reference. Triton may be unavailable, because training then falls back."""
    results = check_kernels("cuda", workload.codecs)
    failed = [f"{result.kernel} {result.name}: {result.detail}" for result in results if result.status == "failed"]
    unavailable = sorted({result.detail for result in results if result.status == "unavailable"})
    matching = f"{sum(result.status == 'ok' for result in results)} of {len(results)} match the reference bit for bit"
    return make_check_result(
        not failed, "; ".join([matching, *failed[:1], *unavailable]), kernels=list(map(asdict, results))
    )


def measure_bandwidth(workload: Workload) -> CheckResult:
    """Time encoding and decoding against a copy. A low speed is reported, but is not a failure."""
    settings = codec.CodecSettings(size=str(workload.tensor_bytes), rounds=workload.rounds, device="cuda")
    result = codec.summarize(settings, codec.time_on_gpu(settings, workload.codecs or codec.GPU_CODECS))
    ratios = [check.value for check in result.checks]
    summary = f"codecs reach {min(ratios):.2g} to {max(ratios):.2g} of copy bandwidth (goal {codec.GPU_GOAL})"
    return make_check_result(True, summary, **result.model_dump(include={"checks", "rows", "facts"}))
