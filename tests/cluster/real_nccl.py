"""Create groups with PyTorch's own NCCL backend, which needs no GPU until it connects, and print what they report.

This is a program, because the backend's destructor ends a process that has no NVIDIA driver.
"""

from __future__ import annotations

import contextlib
import json
import os
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from trainingkit.cluster import nccl
from trainingkit.cluster.backends import WITH_NCCL
from trainingkit.cluster.network import connect_default_group, connect_group
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.compat.distributed import count_collectives, nccl_backend, nccl_error, nccl_groups, set_group_timeout

GPU = torch.device("cuda", 1)
"""Neither rank 0's default GPU nor the current one."""
_KEPT: list[Any] = []


def describe(group: dist.ProcessGroup) -> dict[str, Any]:
    backend = nccl_backend(group, GPU)
    _KEPT.append(backend)
    return {
        "class": type(backend).__name__,
        "device": str(backend.bound_device_id),
        "is_connected": backend.supports_splitting,
        "is_blocking": backend.options.config.blocking != 0,
        "timeout_s": backend.options._timeout.total_seconds(),
        "collectives": count_collectives(group),
        "error": nccl_error(group, GPU),
    }


def is_read(variable: str) -> bool:
    """Return whether PyTorch parses a variable when it creates a group."""
    with mock.patch.dict(os.environ, {variable: "nonsense"}):
        try:
            describe(connect_group([0], backend="nccl", timeout_s=60, gpu=GPU))
        except RuntimeError as error:
            return variable in str(error)
    return False


def main() -> None:
    report: dict[str, Any] = {}
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    nccl.keep_survivors_alive()
    report["variables"] = {name: value for name, value in os.environ.items() if name.startswith("TORCH_")}

    with mock.patch("torch.accelerator.device_count", return_value=2):
        world = connect_default_group(dist.HashStore(), 0, 2, backend="nccl", timeout_s=60, gpu=GPU)
    report["default"] = describe(world)

    with mock.patch.object(distributed_c10d, "_get_split_source", return_value=None) as find_parent:
        mixed = connect_group([0], backend=WITH_NCCL, timeout_s=60, gpu=GPU)
        report["subgroup_would_split"] = find_parent.called
        connect_group([0], backend="gloo", timeout_s=60)
        report["plain_group_would_split"] = find_parent.called
    report["subgroup"] = describe(mixed)
    report["nccl_groups"] = len(nccl_groups())

    set_group_timeout(mixed, 7)
    report["with_new_timeout"] = describe(mixed)

    with mock.patch.object(nccl, "set_current_device"):
        nccl.abort_groups(GPU, skipped=[world])
    report["errors_after_abort"] = [nccl_error(group, GPU) for group in (world, mixed)]
    report["failure_after_abort"] = nccl.find_failure(GPU)
    with contextlib.suppress(RuntimeError):  # Without a driver, an abort fails after it has recorded its error.
        nccl_backend(world, GPU).abort()
    report["failure_after_foreign_abort"] = nccl.find_failure(GPU)

    report["read_variables"] = [name for name in report["variables"] if is_read(name)]
    dist.destroy_process_group()
    report["nccl_groups_after_destruction"] = len(nccl_groups())
    print(json.dumps(report))


if __name__ == "__main__":
    run_and_exit(main)
