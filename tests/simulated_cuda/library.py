"""Load the compiled library."""

from __future__ import annotations

import ctypes
import functools
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

LIBRARY_VARIABLE = "SIMULATED_CUDA_LIBRARY"
MAX_DEVICES = 8


def is_active() -> bool:
    """Return whether "cuda" is the simulated device in this process and its children."""
    return LIBRARY_VARIABLE in os.environ


@functools.cache
def native() -> ctypes.PyDLL:
    """Load the simulated device's C++ library. Its functions do not block, so they keep the GIL."""
    library = ctypes.PyDLL(os.environ[LIBRARY_VARIABLE])
    library.send_signal.argtypes = library.receive_signal.argtypes = [ctypes.c_int64]
    library.launch_idle_kernel.argtypes = [ctypes.c_char_p, ctypes.c_double]
    library.launch_idle_kernel.restype = library.forbid_synchronization.restype = None
    library.break_links.argtypes = [ctypes.c_bool]
    library.break_links.restype = None
    library.pinned_bytes.restype = ctypes.c_int64
    library.release_idle_pinned_blocks.restype = None
    return library


def kernel_argument(tensor: Tensor, write: bool, name: str = "kernel") -> Tensor:
    """Record an access on the current stream, and return the same memory as a CPU tensor.

    This lets CPU code stand in for a custom kernel. The result is valid only while `tensor` is alive.
    """
    import torch

    return torch.ops.simulated_cuda.kernel_argument(tensor.detach(), write, name)


def as_device_kernel(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Run a CPU function as one fused kernel. Its results take device memory, but its temporaries do not."""
    import torch
    from torch.utils._pytree import tree_map_only

    def kernel(*args: Any, **kwargs: Any) -> Any:
        def to_device(values: Tensor) -> Tensor:
            result = torch.empty(values.shape, dtype=values.dtype, device=args[0].device)
            kernel_argument(result, True, name).copy_(values)
            return result

        def to_host(values: Tensor) -> Tensor:
            return kernel_argument(values, False, name) if values.is_cuda else values

        host_args, host_kwargs = tree_map_only(torch.Tensor, to_host, (args, kwargs))
        return tree_map_only(torch.Tensor, to_device, function(*host_args, **host_kwargs))

    return kernel
