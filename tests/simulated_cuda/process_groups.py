"""Provide the backend "nccl", and let Gloo groups accept device tensors as they do in a CUDA build."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from simulated_cuda.library import native

_new_gloo_group = c10d._new_process_group_helper


def patch_process_groups() -> None:
    """Give every new process group the backend of native/collectives.cpp for device tensors."""
    native().register_collectives()
    c10d._new_process_group_helper = _new_group
    torch.cuda.nccl.version = lambda: (2, 29, 0)
    torch.distributed.Logger.set_runtime_stats_and_log = lambda self: None  # DDP has no CUDA timer in a CPU build.


def _new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
    """Create a process group with Gloo in place of NCCL, which still reports the requested backend."""
    config = c10d.BackendConfig(backend)
    name = config.get_device_backend_map().get("cuda")
    substitute = str(config).replace("nccl", "gloo") if name == "nccl" else backend
    group, store = _new_gloo_group(size, rank, ranks, substitute, *args, **kwargs)
    if store is not None and name in ("nccl", "gloo"):
        group._set_default_backend(group.BackendType.GLOO)
        torch.ops.simulated_cuda.wrap_backend(group.boxed(), str(name))
        c10d._world.pg_map[group] = backend, store
        c10d._world.pg_backend_config[group] = str(config)
    return group, store
