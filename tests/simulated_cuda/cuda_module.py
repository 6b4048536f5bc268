"""Replace the functions of `torch.cuda` whose native parts are in PyTorch's CUDA libraries."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from types import SimpleNamespace

import torch
from torch import accelerator

from simulated_cuda.library import MAX_DEVICES, native

NAME = "Simulated GPU"
CYCLES_PER_SECOND = 2e9
Device = torch.device | str | int | None


class Stream(torch.Stream):
    """Constructs a `torch.Stream`, because PyTorch's bindings reject subclasses."""

    def __new__(cls, device: Device = None, priority: int = 0) -> torch.Stream:
        return torch.Stream(torch.device("cuda", _index(device)), priority=priority)


class Event(torch.Event):
    """Constructs a `torch.Event`, because PyTorch's bindings reject subclasses."""

    def __new__(cls, enable_timing: bool = False, blocking: bool = False) -> torch.Event:
        return torch.Event("cuda", enable_timing=enable_timing, blocking=blocking)


def patch_cuda_module() -> None:
    """Replace the functions of `torch.cuda`. Each replacement is a distinct object, as Dynamo's tables require."""
    vars(torch.cuda).update(
        _initialized=True,
        _lazy_init=lambda: None,
        is_available=lambda: _device_count() > 0,
        device_count=_device_count,
        current_device=lambda: _index(None),
        set_device=lambda device: accelerator.set_device_index(_index(device)),
        _exchange_device=_exchange_device,
        _maybe_exchange_device=lambda index: _exchange_device(index),  # noqa: PLW0108 - Dynamo needs distinct functions
        get_device_properties=_properties,
        is_bf16_supported=lambda including_emulation=True: including_emulation or _properties().major >= 8,
    )
    vars(torch.cuda).update(
        Stream=Stream,
        Event=Event,
        stream=_use_stream,
        current_stream=lambda device=None: accelerator.current_stream(_index(device)),
        default_stream=_default_stream,
        set_stream=_set_stream,
        synchronize=lambda device=None: accelerator.synchronize(_index(device)),
        is_current_stream_capturing=lambda: False,
        set_sync_debug_mode=lambda mode: native().forbid_synchronization(mode in ("error", 2)),
        _sleep=lambda cycles: native().launch_idle_kernel(b"sleep", cycles / CYCLES_PER_SECOND),
    )
    vars(torch.cuda).update(
        memory_allocated=lambda device=None: accelerator.memory_allocated(_index(device)),
        memory_reserved=lambda device=None: accelerator.memory_reserved(_index(device)),
        max_memory_allocated=lambda device=None: accelerator.max_memory_allocated(_index(device)),
        max_memory_reserved=lambda device=None: accelerator.max_memory_reserved(_index(device)),
        reset_peak_memory_stats=lambda device=None: accelerator.reset_peak_memory_stats(_index(device)),
        mem_get_info=lambda device=None: accelerator.get_memory_info(_index(device)),
        get_per_process_memory_fraction=lambda device=None: 1.0,
        set_per_process_memory_fraction=lambda fraction, device=None: None,  # See `faults.wsl_driver`.
        empty_cache=lambda: accelerator.empty_cache(),  # noqa: PLW0108 - Dynamo needs distinct functions
        host_memory_stats=lambda: {"allocated_bytes.current": native().pinned_bytes()},
    )
    # Kernels draw from the CPU's generator, so the device has no random state of its own.
    vars(torch.cuda).update(
        manual_seed=lambda seed: None,
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.zeros(16, dtype=torch.uint8, device="cpu"),
        set_rng_state=lambda state, device=None: None,
    )
    # transformers calls these through the module that defines them.
    for name in ("get_rng_state", "set_rng_state"):
        vars(torch.cuda.random)[name] = vars(torch.cuda)[name]
    torch.backends.cudnn.is_acceptable = lambda tensor: False  # Recurrent layers ask this when they move to a GPU.
    vars(torch._C)["_cuda_clearCublasWorkspaces"] = lambda: None  # Lightning calls this after training.


def _device_count() -> int:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return MAX_DEVICES if visible is None else sum(entry.isdigit() for entry in visible.split(","))


def _index(device: Device) -> int:
    """Return the index of `device`, or that of the current device if it has none."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return accelerator.current_device_index() if index is None else index


def _exchange_device(index: int) -> int:
    """Select a device, and return the previous device's index. A negative index does nothing and returns -1."""
    return torch._C._accelerator_exchangeDevice(index) if index >= 0 else -1


def _properties(device: Device = None) -> SimpleNamespace:
    """Imitate `torch.cuda.get_device_properties`, with the name and capability from the environment."""
    major, minor = map(int, os.environ.get("SIMULATED_CUDA_CAPABILITY", "8.0").split("."))
    index = _index(device)
    return SimpleNamespace(
        name=os.environ.get("SIMULATED_CUDA_NAME", NAME),
        uuid=f"simulated-{index}",
        major=major,
        minor=minor,
        total_memory=accelerator.get_memory_info(index)[1],
        multi_processor_count=108,
        warp_size=32,
        memory_clock_rate=1_215_000,
        memory_bus_width=5120,
    )


def _default_stream(device: Device = None) -> torch.Stream:
    current = accelerator.current_stream(_index(device))
    return torch.Stream(stream_id=0, device_index=current.device_index, device_type=current.device_type)


def _set_stream(stream: torch.Stream | None) -> None:
    if stream is not None:
        accelerator.set_stream(stream)


@contextlib.contextmanager
def _use_stream(stream: torch.Stream | None) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        if stream is not None:
            stack.enter_context(accelerator.device_index(stream.device_index))
            stack.callback(accelerator.set_stream, accelerator.current_stream())
            accelerator.set_stream(stream)
        yield
