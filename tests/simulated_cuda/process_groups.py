"""Provide the backend "nccl", and let Gloo groups accept device tensors as they do in a CUDA build."""

from __future__ import annotations

import os
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from simulated_cuda.library import native

_new_gloo_group = c10d._new_process_group_helper
_name_group = c10d._process_group_name


def patch_process_groups() -> None:
    """Give every new process group the backend of native/collectives.cpp for device tensors."""
    native().register_collectives()
    c10d._new_process_group_helper = _new_group
    torch.cuda.nccl.version = lambda: (2, 29, 0)
    torch.distributed.Logger.set_runtime_stats_and_log = lambda self: None  # DDP's timer is in libtorch_cuda.


def _new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
    """Create a process group with Gloo in place of NCCL, which still reports the requested backend."""
    config = c10d.BackendConfig(backend)
    name = config.get_device_backend_map().get("cuda")
    substitute = str(config).replace("nccl", "gloo") if name == "nccl" else backend
    if name == "nccl" and 0 < len(ranks) < c10d.get_world_size() and kwargs.get("device_id"):
        _require_no_split()
    group, store = _new_gloo_group(size, rank, ranks, substitute, *args, **kwargs)
    if store is not None and name in ("nccl", "gloo"):
        group._set_default_backend(group.BackendType.GLOO)
        torch.ops.simulated_cuda.wrap_backend(group.boxed(), str(name), round(1000 * kwargs["timeout"].total_seconds()))
        c10d._world.pg_map[group] = backend, store
        c10d._world.pg_backend_config[group] = str(config)
        if name == "nccl" and not ranks and kwargs.get("device_id"):
            _require_distinct_gpus(store, rank, size, kwargs["device_id"])
    return group, store


def _require_no_split() -> None:
    """Refuse what would hang: PyTorch splits a default group that has a `device_id`, and that needs all of its ranks.

    See `_new_process_group_helper` in torch/distributed/distributed_c10d.py. This covers only the groups that
    TrainingKit names, which no other rank creates.
    """
    if c10d.group.WORLD.bound_device_id and c10d._process_group_name is not _name_group:
        raise RuntimeError("ncclCommSplit would wait for ranks that do not create this group")


def _require_distinct_gpus(store: Any, rank: int, size: int, device: torch.device) -> None:
    """Refuse two ranks on one GPU, as NCCL does ("Duplicate GPU detected" in NVIDIA/nccl, src/init.cc)."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    store.set(f"gpu/{rank}", visible.split(",")[device.index] if visible else str(device.index))
    if len({store.get(f"gpu/{each}") for each in range(size)}) < size:
        raise torch.distributed.DistBackendError("ncclInvalidUsage: Duplicate GPU detected")
