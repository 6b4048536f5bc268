"""Find the GPUs of this process, query their capabilities and memory, and make their kernels reproducible.

The allocator's statistics are all 0 on a CPU, whose memory `cluster.peak_memory` measures.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import warnings
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import torch

from trainingkit.device.streams import is_gpu

MIN_CAPABILITY = {torch.float16: (7, 0), torch.bfloat16: (8, 0), torch.float8_e4m3fn: (8, 9)}
"""The compute capability from which tensor cores support each dtype."""
MIN_DRIVER = {"12": 525, "13": 580}
"""The first NVIDIA driver that runs each major version of CUDA."""
CAPPED_SHARE = 0.95
"""The share of free memory that `cap_allocator` allows. The rest is for libraries and the desktop."""
DEVICE_FILES = (*(f"/dev/nvidia{index}" for index in range(16)), "/usr/lib/wsl/lib/nvidia-smi")
"""One of these exists if this system or container has been given an NVIDIA GPU. WSL2 has only the last."""
DRIVER_FILE = "/proc/driver/nvidia/version"

_WARNINGS: list[str] = []
"""Why CUDA did not start. PyTorch says so only once per process."""
_CAPS: dict[int, int] = {}
"""The bytes that this process's allocator may reserve on each capped GPU."""


@dataclass(frozen=True)
class CudaDevices:
    """The CUDA devices visible to this process.

    Args:
        problem: Why the installed devices are unusable. Empty if they work, are hidden or none are installed.
        seen: The number of devices that PyTorch counts, usable or not.
        has_access: False if this process was not given the host's GPUs, as in a container or a batch job without one.
    """

    count: int
    problem: str = ""
    seen: int = 0
    has_access: bool = True


def find_cuda() -> CudaDevices:
    """Count the devices without starting CUDA in this process."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        usable, seen = torch.cuda.is_available(), torch.cuda.device_count()
    if usable:
        return CudaDevices(seen, seen=seen)
    if caught and not _WARNINGS:
        _WARNINGS.append(str(caught[0].message).partition(" (Triggered")[0])
    if seen:
        return CudaDevices(0, next(iter(_WARNINGS), "its driver may be older than PyTorch's CUDA"), seen)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None and not re.match(r"\s*(\d|GPU-|MIG-)", visible):  # "" and "-1" hide the GPUs on purpose.
        return CudaDevices(0)
    if not any(map(_may_open, DEVICE_FILES)):
        problem = "this container or job has no access to it" if Path(DRIVER_FILE).exists() else ""
        return CudaDevices(0, problem, has_access=False)
    if torch.version.cuda is None:
        return CudaDevices(0, "this build of PyTorch has no CUDA support")
    restriction = "" if visible is None else f" with CUDA_VISIBLE_DEVICES={visible}"
    return CudaDevices(0, next(iter(_WARNINGS), f"CUDA finds no device{restriction}"))


def _may_open(path: str) -> bool:
    """Return whether a file exists and is permitted. SLURM forbids the device files of GPUs that a job lacks."""
    try:
        Path(path).open("rb").close()
    except OSError as error:  # A failing driver raises other errors.
        return not isinstance(error, (FileNotFoundError, NotADirectoryError, PermissionError))
    return True


def driver_advice() -> str:
    """Return how to obtain a driver and a PyTorch build that fit together."""
    needed, supported = (torch.version.cuda or "").partition(".")[0], _driver_cuda_version()
    if not find_cuda().has_access:
        return "Start the container with --gpus all, or request a GPU for the job."
    if not (needed or torch.version.hip):
        return "Run `pip uninstall torch`, and install a build for CUDA, as PyTorch's Get Started page shows."
    driver = f" to version {MIN_DRIVER[needed]} or later" if needed in MIN_DRIVER else ""
    if needed and 0 < supported < int(needed):
        return (
            f"This PyTorch needs CUDA {needed}, but the driver supports CUDA {supported}. Install a PyTorch build for "
            f"CUDA {supported}, as PyTorch's Get Started page shows, or update the NVIDIA driver{driver}."
        )
    return (
        f"Check nvidia-smi, and reboot if the driver has just been updated. Otherwise, update the driver{driver}, or "
        "install a PyTorch build that supports this GPU and driver."
    )


def _driver_cuda_version() -> int:
    """Return the newest major version of CUDA that the driver runs, or 0 if unknown. This does not start CUDA."""
    version = ctypes.c_int(0)
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    return version.value // 1000


def set_current_device(device: torch.device) -> None:
    """Make a GPU the current device of this thread. Each new thread starts on GPU 0."""
    if is_gpu(device):
        torch.cuda.set_device(device)


def gpu_name(device: torch.device) -> str:
    """Return the GPU's model name."""
    return torch.cuda.get_device_name(device)


def nccl_version() -> str:
    """Return the name and version of the GPUs' collective library, such as "NCCL 2.29.3", without starting it."""
    from torch.cuda import nccl

    return f"{'RCCL' if torch.version.hip else 'NCCL'} {'.'.join(map(str, nccl.version()[:3]))}"


def gpu_uuid(index: int) -> str:
    """Return an identifier of the GPU that does not depend on CUDA_VISIBLE_DEVICES."""
    return str(torch.cuda.get_device_properties(index).uuid)


def gpu_memory(index: int) -> int:
    """Return the size of a GPU's memory. Unlike `total_bytes`, this creates no CUDA context on it."""
    return torch.cuda.get_device_properties(index).total_memory


def compute_capability(device: torch.device) -> tuple[int, int]:
    """Return the GPU's compute capability, or (0, 0) for a CPU."""
    return torch.cuda.get_device_capability(device) if is_gpu(device) else (0, 0)


def gpu_supports(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether the device is a GPU with native matmuls in `dtype`, which is fp16, bf16 or float8_e4m3fn."""
    return compute_capability(device) >= MIN_CAPABILITY[dtype]


def have_same_formats(indices: Iterable[int]) -> bool:
    """Return whether these GPUs agree on native fp16 and bf16, and can therefore run the same kernels."""
    devices = [torch.device("cuda", index) for index in indices]
    return len({(gpu_supports(each, torch.float16), gpu_supports(each, torch.bfloat16)) for each in devices}) == 1


def disable_cudnn_attention(device: torch.device) -> None:
    """Keep PyTorch from choosing cuDNN's attention, which takes about a second to plan each new sequence length."""
    if is_gpu(device):
        torch.backends.cuda.enable_cudnn_sdp(False)


def gpu_rng_state() -> torch.Tensor | None:
    """Return the state of the current GPU's generator, or None if this process has not used a GPU."""
    return torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None


def set_gpu_rng_state(state: torch.Tensor) -> None:
    """Restore the current GPU's generator, if there is a GPU."""
    if torch.cuda.is_available():
        torch.cuda.set_rng_state(state)


def seed_from_current_gpu(devices: Iterable[torch.device]) -> None:
    """Seed other GPUs from the state of the current GPU's generator, which does not advance."""
    seed = zlib.crc32(torch.cuda.get_rng_state().numpy().tobytes())
    for offset, device in enumerate(devices):
        with torch.accelerator.device_index(device.index):
            torch.cuda.manual_seed(seed + offset)


def allocated_bytes(device: torch.device) -> int:
    """Return the bytes of GPU memory that tensors occupy."""
    return torch.cuda.memory_allocated(device) if is_gpu(device) else 0


def peak_allocated_bytes(device: torch.device) -> int:
    """Return the maximum of `allocated_bytes` since `reset_peak_allocated`."""
    return torch.cuda.max_memory_allocated(device) if is_gpu(device) else 0


def reset_peak_allocated(device: torch.device) -> None:
    """Reset the allocator's peak memory statistic."""
    if is_gpu(device):
        torch.cuda.reset_peak_memory_stats(device)


def reserved_bytes(device: torch.device) -> int:
    """Return the bytes that the caching allocator holds, whether or not tensors occupy them."""
    return torch.cuda.memory_reserved(device) if is_gpu(device) else 0


def unreserved_bytes(device: torch.device) -> int:
    """Return the GPU's free bytes, limited to what this process may still reserve under `cap_allocator`."""
    if not is_gpu(device):
        return 0
    free, cap = torch.cuda.mem_get_info(device)[0], _CAPS.get(_index(device)) if _CAPS else None
    return free if cap is None else max(0, min(free, cap - reserved_bytes(device)))


def pinned_bytes(device: torch.device) -> int:
    """Return the host memory that PyTorch has pinned in this process, including the freed blocks that it keeps."""
    statistics = torch.cuda.host_memory_stats() if is_gpu(device) else {}
    return statistics.get("allocated_bytes.current", 0)


def cap_allocator(device: torch.device) -> int:
    """Make allocations fail beyond the memory that is free now, and return that limit in bytes.

    Windows' driver would move the excess to host memory, so a run would crawl instead of adapting to the GPU.
    """
    index, (free, total) = _index(device), torch.cuda.mem_get_info(device)
    fraction = CAPPED_SHARE * (free + reserved_bytes(device)) / total
    fraction = min(fraction, torch.cuda.get_per_process_memory_fraction(index))
    torch.cuda.set_per_process_memory_fraction(fraction, index)
    _CAPS[index] = int(fraction * total)
    return _CAPS[index]


def _index(device: torch.device) -> int:
    return torch.cuda.current_device() if device.index is None else device.index


def total_bytes(device: torch.device) -> int:
    """Return the size of the GPU's memory."""
    return torch.cuda.mem_get_info(device)[1] if is_gpu(device) else 0


def empty_cache(device: torch.device) -> None:
    """Return the allocator's unoccupied memory to the driver."""
    if is_gpu(device):
        torch.cuda.empty_cache()


def prepare_deterministic_matmuls() -> None:
    """Give cuBLAS a fixed workspace. This takes effect only before the process's first matmul on a GPU."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


@contextlib.contextmanager
def deterministic_algorithms() -> Iterator[None]:
    """Use deterministic kernels in this context. An operation that has none raises a RuntimeError.

    By default some kernels, such as flash attention's backward, add in a varying order.
    """
    enabled = torch.are_deterministic_algorithms_enabled()
    warn_only = torch.is_deterministic_algorithms_warn_only_enabled()
    benchmark = torch.backends.cudnn.benchmark
    torch.use_deterministic_algorithms(True)  # with `warn_only`, attention would stay nondeterministic
    torch.backends.cudnn.benchmark = False
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(enabled, warn_only=warn_only)
        torch.backends.cudnn.benchmark = benchmark
