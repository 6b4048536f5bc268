"""Streams, events, pinned buffers, clocks, memory statistics and capabilities of a CPU or a CUDA device.

The same calling code runs on both:

    side = SideStream(gradient.device)
    with side.use(Event(gradient.device)):  # runs after the kernels that compute the gradient
        record_stream(gradient)
        copy = HostCopy(gradient.half())
    send(copy.wait())  # on any thread

Streams and events use `torch.accelerator`. Only this package and `kernels` may use `torch.cuda`.
"""

from trainingkit.device.clocks import Clock, HostClock, device_clock
from trainingkit.device.gpus import (
    CudaDevices,
    allocated_bytes,
    compute_capability,
    disable_cudnn_attention,
    empty_cache,
    find_cuda,
    gpu_memory,
    gpu_name,
    gpu_rng_state,
    gpu_supports,
    gpu_uuid,
    nccl_version,
    peak_allocated_bytes,
    pinned_bytes,
    reserved_bytes,
    reset_peak_allocated,
    set_current_device,
    set_gpu_rng_state,
    total_bytes,
    unreserved_bytes,
)
from trainingkit.device.offload import Workspace, transfer
from trainingkit.device.streams import (
    Event,
    HostCopy,
    SideStream,
    host_buffer,
    host_values,
    is_gpu,
    keep_host_values,
    record_stream,
    synchronize,
    to_device,
)

__all__ = [
    "Clock",
    "CudaDevices",
    "Event",
    "HostClock",
    "HostCopy",
    "SideStream",
    "Workspace",
    "allocated_bytes",
    "compute_capability",
    "device_clock",
    "disable_cudnn_attention",
    "empty_cache",
    "find_cuda",
    "gpu_memory",
    "gpu_name",
    "gpu_rng_state",
    "gpu_supports",
    "gpu_uuid",
    "host_buffer",
    "host_values",
    "is_gpu",
    "keep_host_values",
    "nccl_version",
    "peak_allocated_bytes",
    "pinned_bytes",
    "record_stream",
    "reserved_bytes",
    "reset_peak_allocated",
    "set_current_device",
    "set_gpu_rng_state",
    "synchronize",
    "to_device",
    "total_bytes",
    "transfer",
    "unreserved_bytes",
]
