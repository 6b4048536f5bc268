"""The exchange is ordered correctly with asynchronous GPU kernels. Tests also run on the CPU where they apply."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ranks import Context, Pool
from ranks.polling import until
from support.compressed_models import batch, compressed, gradients, loss_of, net, wrapped
from support.gpu_sync_runs import device_of
from trainingkit import compress

BUSY_CYCLES = 1_000_000_000
"""Of a kernel that does nothing: half a second and more."""
ON_A_GPU = pytest.param("cuda", marks=pytest.mark.gpu)


def keep_busy(device: torch.device, cycles: int = BUSY_CYCLES) -> None:
    """Occupy the GPU, so that later kernels are queued."""
    if device.type == "cuda":
        torch.cuda._sleep(cycles)


def error_on_busy_device(context: Context, kind: str) -> float:
    """Return the largest relative error of a mean gradient while the device lags behind the host."""
    device = device_of(context, kind)
    ddp = wrapped(net().to(device))
    own = copy.deepcopy(ddp.module)
    means = [torch.zeros_like(parameter) for parameter in own.parameters()]
    worst = 0.0
    with compressed(ddp, "all|fp32"):
        for step in range(3):
            for rank in range(context.world_size):
                own.zero_grad()
                loss_of(own, batch(step, rank).to(device)).backward()
                for mean, gradient in zip(means, gradients(own), strict=True):
                    mean.add_(gradient, alpha=1 / context.world_size)
            ddp.zero_grad()
            loss = loss_of(ddp, batch(step, context.rank).to(device))
            keep_busy(device)
            loss.backward()
            for mean, gradient in zip(means, gradients(ddp), strict=True):
                worst = max(worst, float((mean - gradient).norm() / mean.norm()))
                mean.zero_()
    return worst


@pytest.mark.parametrize("kind", ["cpu", ON_A_GPU])
def test_exchange_waits_for_gradient_kernels(pool: Pool, kind: str) -> None:
    bf16_rounding = 2**-7
    assert max(pool.run(error_on_busy_device, 2, kind)) < bf16_rounding


def sends_during_backward(context: Context, kind: str) -> bool:
    """Return whether a bucket was sent while kernels of the same backward pass were still queued."""
    device = device_of(context, kind)
    ddp = wrapped(net().to(device))
    seen: list[bool] = []
    with compressed(ddp) as sync:

        def wait_for_first_bucket(_gradient: torch.Tensor) -> None:
            keep_busy(device, 4 * BUSY_CYCLES)
            done = torch.cuda.Event() if device.type == "cuda" else None
            if done is not None:
                done.record()
            until(lambda: sync.stats()["sent_bytes"], deadline_s=20, what="a bucket on its way")
            seen.append(done is None or not done.query())

        def add_backward_hook(_module: nn.Module, _inputs: object, output: torch.Tensor) -> None:
            output.register_hook(wait_for_first_bucket)

        ddp.module[2].register_forward_hook(add_backward_hook)
        loss_of(ddp, batch(0, context.rank).to(device)).backward()
    return seen == [True]


@pytest.mark.parametrize("kind", ["cpu", ON_A_GPU])
def test_bucket_is_sent_during_backward(pool: Pool, kind: str) -> None:
    assert all(pool.run(sends_during_backward, 2, kind))


def train_without_host_sync(context: Context) -> None:
    """Train after `compress(model)` with CUDA's sync debug mode set to raise in the last steps."""
    device = device_of(context, "cuda")
    group = dist.new_group(backend="nccl")
    ddp = DistributedDataParallel(net().to(device), process_group=group)
    sync = compress(ddp)
    optimizer = torch.optim.AdamW(ddp.parameters())
    inputs = [batch(step, context.rank).to(device) for step in range(7)]
    for step, x in enumerate(inputs):
        torch.cuda.set_sync_debug_mode("error" if step > 4 else "default")  # after 1, 2 and 4 steps ranks are compared
        optimizer.zero_grad()
        loss_of(ddp, x).backward()
        optimizer.step()
    torch.cuda.set_sync_debug_mode("default")
    sync.close()


@pytest.mark.gpu(2)
def test_uncompressed_steps_cause_no_cuda_sync(pool: Pool) -> None:
    pool.run(train_without_host_sync, 2)
