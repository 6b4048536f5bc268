"""Provide the backend "nccl", and let Gloo groups accept device tensors as they do on a real GPU."""

from __future__ import annotations

import os
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from simulated_cuda.library import native

_new_gloo_group = c10d._new_process_group_helper
_name_group = c10d._process_group_name


class NcclOptions:
    """Stands in for `ProcessGroupNCCL.Options`, whose constructor is in libtorch_cuda."""

    def __init__(self, is_high_priority_stream: bool = False) -> None:
        self.is_high_priority_stream = is_high_priority_stream
        self.lazy_init = False


def patch_process_groups() -> None:
    """Give every new process group the backend of native/collectives.cpp for device tensors."""
    native().register_collectives()
    c10d._new_process_group_helper = _new_group
    if not dist.is_nccl_available():  # A CPU build lacks the class.
        dist.ProcessGroupNCCL = type("ProcessGroupNCCL", (), {})
    dist.ProcessGroupNCCL.Options = NcclOptions
    torch.cuda.nccl.version = lambda: (2, 29, 0)
    dist.Logger.set_runtime_stats_and_log = lambda self: None  # DDP's timer is in libtorch_cuda.


def _new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
    """Create a process group with Gloo in place of NCCL, which still reports the requested backend."""
    config = c10d.BackendConfig(backend)
    name = config.get_device_backend_map().get("cuda")
    substitute = str(config).replace("nccl", "gloo") if name == "nccl" else backend
    is_lazy = getattr(kwargs.get("backend_options"), "lazy_init", False)
    if name == "nccl" and 0 < len(ranks) < c10d.get_world_size() and not is_lazy:
        _require_no_split()
    group, store = _new_gloo_group(size, rank, ranks, substitute, *args, **kwargs)
    if store is None or name not in ("nccl", "gloo"):
        return group, store

    defect = ""
    if name == "nccl":
        group.bound_device_id = kwargs.get("device_id") or _default_device(ranks[rank] if ranks else rank)
        if not ranks and _shares_a_gpu(store, rank, size, group.bound_device_id):
            defect = "ncclInvalidUsage: Duplicate GPU detected"
    if defect and not is_lazy:
        raise RuntimeError(defect)
    group._set_default_backend(group.BackendType.GLOO)
    timeout_ms = round(1000 * kwargs["timeout"].total_seconds())
    torch.ops.simulated_cuda.wrap_backend(group.boxed(), str(name), timeout_ms, is_lazy, defect)
    c10d._world.pg_map[group] = backend, store
    c10d._world.pg_backend_config[group] = str(config)
    return group, store


def _default_device(global_rank: int) -> torch.device:
    """Return the GPU of a group without a `device_id`. Like PyTorch's `_nccl2_device`, ignore the current device."""
    return torch.device("cuda", int(os.environ.get("LOCAL_RANK", global_rank)) % torch.cuda.device_count())


def _require_no_split() -> None:
    """Refuse what would hang: PyTorch splits a subgroup that is not lazy from the default group, with all of its ranks.

    See `_new_process_group_helper` in torch/distributed/distributed_c10d.py. This covers only the groups that
    TrainingKit names, which no other rank creates.
    """
    if c10d.group.WORLD.bound_device_id and c10d._process_group_name is not _name_group:
        raise RuntimeError("ncclCommSplit would wait for ranks that do not create this group")


def _shares_a_gpu(store: Any, rank: int, size: int, device: torch.device) -> bool:
    """Return whether two ranks have one GPU, which NCCL refuses (src/init.cc in NVIDIA/nccl)."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    store.set(f"gpu/{rank}", visible.split(",")[device.index] if visible else str(device.index))
    return len({store.get(f"gpu/{each}") for each in range(size)}) < size
