"""Controls: each planted fault is found, and its corrected form is clean."""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

from ranks import Context, Pool
from ranks.cli import run_cli
from simulated_cuda import take_hazards

pytestmark = pytest.mark.gpu(simulated=True)
RACE, FREED, PINNED = "stream race", "freed memory reused without record_stream", "pinned buffer in flight"


def hazard_kinds() -> set[str]:
    return {hazard.partition(":")[0] for hazard in take_hazards()}


def ones() -> torch.Tensor:
    return torch.ones(8, device="cuda")


def read_on_side_stream(tensor: torch.Tensor, wait: bool = True) -> torch.Stream:
    side = torch.cuda.Stream()
    if wait:
        side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        tensor.sum()
    return side


def start_download() -> torch.Tensor:
    """Start an asynchronous device-to-host copy, and return its pinned buffer."""
    return torch.empty(8, pin_memory=True).copy_(ones(), non_blocking=True)


def read_after_write(correct: bool) -> None:
    """Read a new tensor on a side stream, which waits for the write only if `correct`."""
    tensor = ones()
    read_on_side_stream(tensor, wait=correct).synchronize()


def write_after_read(correct: bool) -> None:
    """Write to a slice while a side stream reads another. The slices overlap unless `correct`."""
    tensor = ones()
    side = read_on_side_stream(tensor[:4])
    tensor[4 if correct else 3 :].zero_()
    side.synchronize()


def event_recorded_too_early(correct: bool) -> None:
    """Wait for an event before reading a tensor. The event follows the write only if `correct`."""
    event = torch.cuda.current_stream().record_event()
    tensor = ones()
    if correct:
        event.record()
    event.synchronize()
    read_on_side_stream(tensor, wait=False).synchronize()


def free_without_record_stream(correct: bool) -> None:
    tensor = ones()
    side = read_on_side_stream(tensor)
    if correct:
        tensor.record_stream(side)
    del tensor
    ones()


def reuse_before_joining(correct: bool) -> None:
    """Reuse freed memory that a side stream still reads, waiting for that stream only if `correct`."""
    side = read_on_side_stream(ones())
    if correct:
        torch.cuda.current_stream().wait_stream(side)
    ones()


def read_during_download(correct: bool) -> None:
    """Read the target of a device-to-host copy, waiting for the copy only if `correct`."""
    buffer = start_download()
    event = torch.cuda.current_stream().record_event()
    while not event.query() and correct:
        pass
    buffer.sum()


def numpy_during_download(correct: bool) -> None:
    """Call `numpy()` on the target of a device-to-host copy, which blocks only if `correct`."""
    buffer = ones().to("cpu", non_blocking=not correct)
    buffer.numpy()


def write_during_upload(correct: bool) -> None:
    """Overwrite the source of a host-to-device copy, waiting for the copy only if `correct`."""
    buffer = torch.ones(8).pin_memory()
    buffer.to("cuda", non_blocking=True)
    buffer.sum()
    if correct:
        torch.cuda.synchronize()
    buffer.zero_()


def wait_on_another_thread(correct: bool) -> None:
    """Read a tensor after another thread synchronizes. Only if `correct` does a queue order the two threads."""
    tensor, messages = ones(), queue.Queue()
    started, waited = threading.Lock(), threading.Lock()

    def wait() -> None:
        started.acquire()
        torch.cuda.synchronize()
        messages.put("finished")
        waited.release()

    started.acquire()
    waited.acquire()
    thread = threading.Thread(target=wait)
    thread.start()
    started.release()
    waited.acquire()
    if correct:
        messages.get()
    read_on_side_stream(tensor, wait=False).synchronize()
    thread.join()


def hand_over_to_an_executor(correct: bool) -> None:
    """Read the target of a device-to-host copy in a thread pool, waiting for the copy only if `correct`."""
    with ThreadPoolExecutor(1) as executor:
        executor.submit(int).result()
        buffer = start_download()
        if correct:
            torch.cuda.synchronize()
        executor.submit(buffer.sum).result()


FAULTS = {
    read_after_write: RACE,
    write_after_read: RACE,
    event_recorded_too_early: RACE,
    wait_on_another_thread: RACE,
    free_without_record_stream: FREED,
    reuse_before_joining: FREED,
    read_during_download: PINNED,
    numpy_during_download: PINNED,
    write_during_upload: PINNED,
    hand_over_to_an_executor: PINNED,
}


@pytest.mark.parametrize("correct", [False, True])
@pytest.mark.parametrize("program", FAULTS)
def test_hazard_detector_reports_only_the_injected_fault(program: Callable[[bool], None], correct: bool) -> None:
    program(correct)
    torch.cuda.synchronize()
    assert hazard_kinds() == (set() if correct else {FAULTS[program]})


def use_collectives(context: Context, correct: bool) -> tuple[float, float]:
    """Read an asynchronous all-reduce's result, and all-reduce a pending copy. Wait for each only if `correct`."""
    torch.cuda.set_device(context.rank)
    tensor = ones()
    work = dist.all_reduce(tensor, group=dist.new_group(backend="nccl"), async_op=True)
    if correct:
        work.wait()
    total = tensor.sum().item()
    buffer = start_download()
    if correct:
        torch.cuda.synchronize()
    dist.all_reduce(buffer)
    torch.cuda.synchronize()
    return total, buffer.sum().item()


@pytest.mark.gpu(2)
@pytest.mark.parametrize("correct", [False, True])
def test_missing_wait_on_a_collective_is_reported_as_a_hazard(pool: Pool, correct: bool) -> None:
    assert pool.run(use_collectives, 2, correct) == [(16.0, 16.0)] * 2
    assert hazard_kinds() == (set() if correct else {RACE, PINNED})


@pytest.mark.parametrize("fresh", [False, True])
def test_hazards_of_child_processes_are_collected(tmp_path: Path, fresh: bool) -> None:
    script = "import torch\ntorch.ones(8, device='cuda').to('cpu', non_blocking=True).tolist()"
    result = run_cli(["-c", script], cwd=tmp_path, command=[sys.executable], fresh=fresh)
    assert result.code == 0, result.stderr
    (hazard,) = take_hazards()
    assert hazard.startswith(PINNED)
    assert "in thread training at <string>:2" in hazard


def train_with_torch(context: Context, layout: str, device: str) -> list[float]:
    """Train three steps with PyTorch's own HSDP or DDP, and return the losses."""
    from torch.distributed.fsdp import fully_shard

    torch.cuda.set_device(context.rank)
    backend = "nccl" if device == "cuda" else "gloo"
    model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(3))).to(device)
    if layout == "hsdp":
        names = ("replicate", "shard")
        mesh = dist.init_device_mesh(
            device, (2, 2), mesh_dim_names=names, backend_override=dict.fromkeys(names, backend)
        )
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, process_group=dist.new_group(backend=backend))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    losses = []
    for batch in (torch.randn(3, 4, 8) + context.rank).to(device):
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.detach())
    return torch.stack(losses).tolist()


@pytest.mark.gpu(4)
@pytest.mark.parametrize("layout", ["ddp", "hsdp"])
def test_pytorch_parallelism_has_no_hazards_and_matches_the_cpu(pool: Pool, layout: str) -> None:
    assert pool.run(train_with_torch, 4, layout, "cuda") == pool.run(train_with_torch, 4, layout, "cpu")
    assert take_hazards() == []


def misuse_nccl(context: Context) -> list[str]:
    """Use another rank's GPU, and then an aborted group. Return the group's errors before and after the abort."""
    group = dist.new_group(backend="nccl")
    own, other = torch.device("cuda", context.rank), torch.device("cuda", 1 - context.rank)
    backend = group._get_backend(own)
    with pytest.raises(RuntimeError, match=f"Expected tensor on {own}"):
        dist.all_reduce(torch.ones(1, device=other), group=group)
    before = backend.get_error().name
    backend.abort()
    with pytest.raises(RuntimeError, match="aborted"):
        dist.all_reduce(torch.ones(1, device=own), group=group)
    return [before, backend.get_error().name]


@pytest.mark.gpu(2)
def test_nccl_group_refuses_another_gpu_and_use_after_an_abort(pool: Pool) -> None:
    assert pool.run(misuse_nccl, 2) == [["SUCCESS", "COMM_ERROR"]] * 2
