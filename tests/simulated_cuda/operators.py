"""Register a device kernel for every ATen operator that has a CPU kernel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from simulated_cuda.attention import register_attention
from simulated_cuda.library import as_device_kernel, native
from simulated_cuda.patching import hook_method

METADATA = {
    *("as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex"),
    *("set_", "resize_", "is_set_to"),
}
SPECIAL = {
    "empty.memory_format": "empty",
    "empty_strided": "empty",
    "copy_": "copy",
    "record_stream": "record_stream",
    "convolution": "compute",
    "convolution_backward": "compute",
}
_has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
_resize_cpu_storage = torch.UntypedStorage.resize_
_clone_cpu_storage = torch.UntypedStorage.clone
_float_histc = torch.histc


def register_operators() -> None:
    """Register the kernels, and watch the same operators for host access to pinned memory."""
    for name in torch._C._dispatch_get_all_op_names():
        kind = _kernel_kind(name)
        if kind:
            native().register_kernel(name.encode(), kind.encode())
        if kind in ("compute", "copy") or name.startswith("c10d::"):
            native().watch_operator(name.partition(".")[0].encode())
    native().start_watching()
    register_attention()
    for name in ("numpy", "tolist"):
        hook_method(torch.Tensor, name, before=lambda tensor, name=name: _check_host_read(tensor, name))
    torch.UntypedStorage.resize_ = _resize_storage
    torch.UntypedStorage.clone = _clone_storage
    torch.histc = _histc
    for owner in (torch, torch.Tensor):
        for name in ("median", "nanmedian"):
            setattr(owner, name, _nondeterministic_with_indices(getattr(owner, name)))


def register_4bit_kernels() -> None:
    """Run bitsandbytes' CPU kernels for device tensors. Like its CUDA kernels, they need no device temporaries."""
    for name in ("quantize_4bit", "dequantize_4bit"):
        operator = getattr(torch.ops.bitsandbytes, name).default
        torch.library.register_kernel(operator, "cuda", as_device_kernel(operator, name))


def _kernel_kind(name: str) -> str | None:
    """Return which kind of simulated kernel an operator needs, or None if it needs none."""
    namespace, _, overload = name.partition("::")
    if namespace != "aten" or _has_kernel(name, "CUDA"):
        return None
    if overload in SPECIAL:
        return SPECIAL[overload]
    if not _has_kernel(name, "CPU"):
        return None
    return "metadata" if overload.partition(".")[0] in METADATA else "compute"


def _check_host_read(tensor: torch.Tensor, method: str) -> None:
    """Report a hazard if the host reads a CPU tensor that the device may still be writing."""
    if type(tensor) is torch.Tensor and tensor.is_cpu:
        torch.ops.simulated_cuda.check_host_read(tensor, f"Tensor.{method}")


def _resize_storage(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
    if storage.device.type != "cuda":
        return _resize_cpu_storage(storage, size)
    torch.ops.simulated_cuda.resize_storage(storage, size)
    return storage


def _clone_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
    if storage.device.type != "cuda":
        return _clone_cpu_storage(storage)
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()


def _histc(values: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Accept integers on the device, as CUDA's kernel does. Mixture-of-experts routing relies on it."""
    if values.is_cuda and not values.is_floating_point():
        return _float_histc(values.double(), *args, **kwargs).to(values.dtype)
    return _float_histc(values, *args, **kwargs)


def _nondeterministic_with_indices(reduce: Callable[..., Any]) -> Callable[..., Any]:
    """Refuse a reduction along a dimension in deterministic mode, as CUDA does for medians."""

    def checked_reduce(values: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        if values.is_cuda and (args or "dim" in kwargs) and torch.get_deterministic_debug_mode() == 2:
            raise RuntimeError(
                f"{reduce.__name__} CUDA with indices output does not have a deterministic implementation"
            )
        return reduce(values, *args, **kwargs)

    return checked_reduce
