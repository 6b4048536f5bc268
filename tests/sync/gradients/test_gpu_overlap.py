"""What a steady step copies and waits for, traced on the simulated GPU. No result depends on timing."""

from __future__ import annotations

import threading
from contextlib import closing
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import simulated_cuda
from ranks import Context, Pool
from support.compressed_models import INT4, SMALL_MB, batch, compressed, loss_of, net, wrapped
from support.gpu_sync_runs import Run, device_of
from trainingkit import compress
from trainingkit.sync.auto.observations import LinkMonitor

STEADY = 5
"""The first step after the replica checks at steps 1, 2 and 4."""


def waits(trace: Any) -> list[str]:
    """Return the source locations at which TrainingKit synchronized the training thread with the GPU."""
    found = [each.location for each in trace.synchronizations if each.thread == "training"]
    return [location for location in found if location.startswith("trainingkit/")]


def trace_steady_steps(context: Context, codec: str, options: dict[str, Any]) -> dict[str, Any]:
    """Trace two steps after warmup. Return the bytes sent and copied, host synchronizations and NCCL calls."""
    with closing(Run(context, "cuda", codec, **options)) as run:
        for step in range(STEADY):
            run.step(step)
        sent = 0
        with simulated_cuda.trace() as trace:
            for step in (STEADY, STEADY + 1):
                run.backward(step)
                torch.accelerator.synchronize()  # the loop's one wait, as for the gradient norm
                run.optimizer.step()
                sent += run.sync.commit().wire_bytes
        return {
            "sent": sent,
            "copied": trace.device_to_host_bytes,
            "waits": waits(trace),
            "nccl": {(each.name, each.thread) for each in trace.operations if each.name.startswith("nccl")},
        }


@pytest.mark.gpu(3, simulated=True)
@pytest.mark.parametrize(
    ("ranks", "codec", "options", "allowed_waits"),
    [(2, INT4, {}, 0), (3, INT4, {"normalise": True}, 0), (2, f"every(2)|{INT4}", {}, 1)],
)
def test_only_compressed_messages_are_copied_to_the_host(
    pool: Pool, ranks: int, codec: str, options: Any, allowed_waits: int
) -> None:
    """A sync round may synchronize with the GPU once, to check that this rank's update is finite."""
    sampled = 2 * 4 * 2048 if codec.startswith("every") else 0  # The pull meter's two rows do not grow with the model.
    for found in pool.run(trace_steady_steps, ranks, codec, options):
        assert 0 < found["sent"] <= found["copied"] - sampled <= 1.1 * found["sent"]
        assert len(found["waits"]) == allowed_waits, found["waits"]
        assert {thread for _, thread in found["nccl"]} <= {"training"}


@pytest.mark.gpu(4, simulated=True)
def test_islands_reduce_with_nccl_from_the_training_thread(pool: Pool) -> None:
    whole_messages = pool.run(trace_steady_steps, 2, INT4, {})[0]["sent"]
    for found in pool.run(trace_steady_steps, 4, INT4, {"islands": [[0, 1], [2, 3]]}):
        assert 0 < found["copied"] <= 1.1 * whole_messages / 2
        assert found["waits"] == []
        assert any("alltoall" in name for name, _ in found["nccl"])
        assert {thread for _, thread in found["nccl"]} == {"training"}


def trace_script_synchronizations(context: Context, codec: str, scaled: bool) -> list[str]:
    """Return where TrainingKit synchronizes with the GPU in two steady steps of a plain `compress` loop."""
    device = device_of(context, "cuda")
    group = dist.new_group(backend="nccl")
    ddp = DistributedDataParallel(net().to(device), process_group=group, bucket_cap_mb=SMALL_MB)
    optimizer, scaler = torch.optim.SGD(ddp.parameters(), lr=0.01), torch.GradScaler("cuda", enabled=scaled)

    def step(number: int) -> None:
        optimizer.zero_grad()
        scaler.scale(loss_of(ddp, batch(number, context.rank).to(device))).backward()
        scaler.step(optimizer)
        scaler.update()

    with closing(compress(ddp, codec)) as sync, pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            LinkMonitor, "observe", lambda *_, **__: False
        )  # stay at the first level, whatever the clock says
        sync.scaler = scaler
        for number in range(STEADY):
            step(number)
        with simulated_cuda.trace() as trace:
            step(STEADY)
            step(STEADY + 1)
    return waits(trace)


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize(("codec", "scaled"), [("auto", True), (INT4, False), (INT4, True)])
def test_compress_adds_no_synchronization_to_a_script(pool: Pool, codec: str, scaled: bool) -> None:
    assert pool.run(trace_script_synchronizations, 2, codec, scaled) == [[], []]


def check_encoding_overlaps_backward(context: Context) -> None:
    """Hold the exchange thread back until backward is queued, as happens when the host is far ahead of the GPU."""
    device = device_of(context, "cuda")
    ddp = wrapped(net().to(device))
    queued, marks = threading.Event(), []

    def release_exchange_thread(_gradient: torch.Tensor) -> None:
        marks.append(simulated_cuda.mark())
        queued.set()

    with compressed(ddp) as sync:
        x = batch(0, context.rank).to(device)
        loss_of(ddp, x).backward()
        sync.commit()
        ddp.zero_grad()
        ddp.module[0].weight.register_hook(release_exchange_thread)
        sync.gradients._queue.put([lambda: queued.wait(60)], lambda _error: None)
        with simulated_cuda.trace() as trace:
            loss = loss_of(ddp, x)
            forward = simulated_cuda.mark()
            loss.backward()
    encoding = [each for each in trace.operations if each.thread == "exchange-0"]
    first, *_, last = (each for each in encoding if "device/offload.py" in each.location)
    assert all(each.stream != forward.stream for each in encoding)
    assert first.is_after(forward) and not first.is_after(marks[0]), "the first message leaves during backward"
    assert last.is_after(marks[0])


@pytest.mark.gpu(simulated=True)
def test_the_first_bucket_does_not_wait_for_the_rest_of_backward(pool: Pool) -> None:
    pool.run(check_encoding_overlaps_backward, 2)


def trace_buffer_broadcast(context: Context, codec: str) -> tuple[int, int]:
    """Return a forward pass's GPU synchronizations and copied bytes. Check that a changed buffer is still broadcast."""
    model, device = net(), device_of(context, "cuda")
    model.register_buffer("table", torch.arange(10_000))
    ddp = wrapped(model.to(device), process_group=dist.new_group(backend="nccl"))
    x = batch(0, context.rank).to(device)
    with closing(compress(ddp, codec)):
        loss_of(ddp, x).backward()
        with simulated_cuda.trace() as trace:
            loss = loss_of(ddp, x)
        loss.backward()
        model.get_buffer("table").data[5] += context.rank
        loss_of(ddp, x).backward()
    assert torch.equal(model.get_buffer("table").cpu(), torch.arange(10_000))
    return len(waits(trace)), trace.device_to_host_bytes


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize(("codec", "allowed_waits"), [("auto", 0), (INT4, 1)])
def test_constant_buffers_stay_on_the_gpu(pool: Pool, codec: str, allowed_waits: int) -> None:
    for waited, copied in pool.run(trace_buffer_broadcast, 2, codec):
        assert waited == allowed_waits
        assert copied <= 4
