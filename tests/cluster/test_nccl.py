"""Our calls agree with PyTorch's NCCL backend: the real one until it would connect, and then the simulated one."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import simulated_cuda
from ranks import Context, Pool
from trainingkit.cluster import groups, nccl
from trainingkit.cluster.backends import WITH_NCCL
from trainingkit.integrations.scripts.jobs import job_monitor

REMOTE_ERROR = 6
"""`ncclRemoteError` in nccl.h."""
NEW_GROUP = {
    "class": "ProcessGroupNCCL2",
    "device": "cuda:1",
    "is_connected": False,
    "is_blocking": False,
    "timeout_s": 60,
    "collectives": 0,
    "error": "",
}


@pytest.fixture(scope="module")
def real() -> dict[str, Any]:
    """The report of a process with an elastic run's settings. It sees no GPU, so it is the same on any machine."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TORCH_")}
    environment |= {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": "lo"}
    program = [sys.executable, Path(__file__).with_name("real_nccl.py")]
    ended = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout.splitlines()[-1])


needs_nccl = pytest.mark.skipif(not dist.is_nccl_available(), reason="needs a build of PyTorch with NCCL")


@needs_nccl
@pytest.mark.parametrize("group", ["default", "subgroup"])
def test_new_group_is_non_blocking_has_our_gpu_and_waits_for_no_peer(real: dict[str, Any], group: str) -> None:
    assert real[group] == NEW_GROUP


@needs_nccl
def test_subgroup_is_not_split_from_the_default_communicator(real: dict[str, Any]) -> None:
    assert real["plain_group_would_split"] and not real["subgroup_would_split"]


@needs_nccl
def test_new_timeout_reaches_nccl(real: dict[str, Any]) -> None:
    assert real["with_new_timeout"] == NEW_GROUP | {"timeout_s": 7}


@needs_nccl
def test_abort_reaches_only_the_chosen_groups_and_is_not_taken_for_a_failure(real: dict[str, Any]) -> None:
    assert real["errors_after_abort"] == ["", "COMM_ERROR"]
    assert real["failure_after_abort"] == ""
    assert real["failure_after_foreign_abort"] == "a connection has failed"


@needs_nccl
def test_only_living_groups_with_nccl_are_listed(real: dict[str, Any]) -> None:
    assert (real["nccl_groups"], real["nccl_groups_after_destruction"]) == (2, 0)


@needs_nccl
@pytest.mark.parametrize("variable", ["TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_BLOCKING_WAIT"])
def test_pytorch_reads_the_variables_that_keep_survivors_alive(real: dict[str, Any], variable: str) -> None:
    assert real["variables"][variable] == "0"
    assert variable in real["read_variables"]


@pytest.mark.skipif(not dist.is_nccl_available() or not torch.version.cuda, reason="needs NVIDIA's NCCL")
def test_scripts_failure_from_a_lost_nccl_peer_counts_as_secondary() -> None:
    """PyTorch's message has only NCCL's description of the error, and not its name."""
    describe = ctypes.CDLL("libnccl.so.2").ncclGetErrorString
    describe.restype = ctypes.c_char_p
    assert job_monitor._PEER_ERROR.search(f"RuntimeError: NCCL Async Error: {describe(REMOTE_ERROR).decode()}")


@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, "0"), ({"TORCH_FR_DUMP_ON_TIMEOUT": "1"}, "1"), ({"TORCH_NCCL_DUMP_ON_TIMEOUT": "1"}, None)],
)
def test_trace_is_dumped_only_at_the_users_request(given: dict[str, str], expected: str | None) -> None:
    with mock.patch.dict(os.environ, given, clear=True):
        nccl.keep_survivors_alive()
        assert os.environ.get("TORCH_FR_DUMP_ON_TIMEOUT") == expected


def close_beside_a_scripts_group(context: Context, is_elastic: bool) -> tuple[int, float]:
    """Close one of our groups, and return the number of aborts and a later sum in the script's group."""
    gpu = torch.device("cuda", context.rank)
    torch.cuda.set_device(gpu)
    scripts_group = dist.new_group(backend="nccl", device_id=gpu)
    groups.GROUP_SOCKETS.reset(enabled=is_elastic)
    try:
        groups.new_group(range(2), 60.0, backend=WITH_NCCL)
        with simulated_cuda.trace() as traced:
            groups.close_groups()
    finally:
        groups.GROUP_SOCKETS.reset(enabled=False)
    total = torch.ones(1, device=gpu)
    dist.all_reduce(total, group=scripts_group)
    return len(traced.aborts), total.item()


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize(("is_elastic", "aborts"), [(True, 1), (False, 0)])
def test_only_an_elastic_run_aborts_its_own_communicators_at_the_end(pool: Pool, is_elastic: bool, aborts: int) -> None:
    assert pool.run(close_beside_a_scripts_group, 2, is_elastic) == [(aborts, 2.0)] * 2


def find_device_of_abort(context: Context) -> list[int]:
    gpu = torch.device("cuda", context.rank)
    torch.cuda.set_device(gpu)
    groups.new_group(range(2), 60.0, backend=WITH_NCCL)
    devices: list[int] = []
    backend = mock.Mock(abort=lambda: devices.append(torch.cuda.current_device()))
    with mock.patch.object(nccl, "nccl_backend", return_value=backend):
        nccl.abort_groups(gpu)
    return devices


@pytest.mark.gpu(2)
def test_abort_runs_on_the_ranks_own_gpu(pool: Pool) -> None:
    assert pool.run(find_device_of_abort, 2) == [[0], [1]]
