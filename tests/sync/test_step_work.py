"""What streaming adds to a step does not depend on the number of tensors. A plain loop is the reference."""

import contextlib
import threading
from collections import Counter
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from simulated_cuda import trace
from support.generated_loops import launched
from support.gpu_sync_runs import device_of
from support.operator_log import OperatorLog

PERIOD = 2
CODEC = f"stream({PERIOD})|all|int4(block=64)"
WARMUP_STEPS = 3 * PERIOD
COLLECTIVES = {"launch": 2, "compress": 1, "attach": 1}
"""Per step: the statuses, or the control message. Each way in also sums the ranks' weights for the rate correction."""
VARYING_OPERATORS = 4
"""Per step. One operator for each additional tensor would be 64."""
GPU_WAITS = {"launch": 4, "compress": 2, "attach": 3}


class Stack(nn.ModuleList):
    def forward(self, inputs):
        return (torch.cat([layer.weight for layer in self]) * inputs).sum()


@contextlib.contextmanager
def stepping(way, layers, device, folder):
    """Yield a function that takes one step."""
    torch.manual_seed(0)
    model = Stack(nn.Linear(16, 4, bias=False) for _ in range(layers)).to(device)
    inputs = torch.randn(16).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, fused=True)

    def step():
        model(inputs).backward()
        optimizer.step()
        optimizer.zero_grad()

    with contextlib.ExitStack() as stack:
        if way == "attach":
            run = {"folder": str(folder / f"{layers}"), "log_every": 0, "device": device.type}
            settings = {"run": run, "sync": {"codec": CODEC}, "step": {"clip_norm": 0.0}}
            kit = stack.enter_context(trainingkit.attach(model, optimizer, settings))
            yield lambda: kit.step(lambda model, batch: model(batch), inputs, weight=1.0)
            return
        if way == "launch":
            stack.enter_context(launched(CODEC))
        if way != "alone":
            model = DistributedDataParallel(model)
        if way == "compress":
            sync = stack.enter_context(contextlib.closing(trainingkit.compress(model, CODEC, optimizer=optimizer)))
            stack.callback(sync.settle)
        yield step


def unflattening_as_one_operator(log):
    """Count `unflatten_dense_tensors` once. It is one call, but the log would see each view that it makes in C++."""
    unflatten = torch._C._nn.unflatten_dense_tensors

    def counted(flat, tensors):
        start = len(log.names)
        views = unflatten(flat, tensors)
        if threading.current_thread() is log.thread:
            log.names[start:] = ["aten::unflatten_dense_tensors"]
        return views

    return mock.patch.object(torch._C._nn, "unflatten_dense_tensors", counted)


def count_work(way, layers, folder):
    """Return the operators and the collectives that the training thread starts in one period, by name."""
    with stepping(way, layers, torch.device("cpu"), folder) as step:
        for _ in range(WARMUP_STEPS):
            step()
        with OperatorLog() as log, unflattening_as_one_operator(log):
            for _ in range(PERIOD):
                step()
    return Counter(log.names)


def count_added_work(_context, way, folder):
    control = "ddp" if way == "launch" else "alone"  # Under `launch`, DDP still fills its buckets.
    added = []
    for layers in (4, 68):
        names = count_work(way, layers, folder)
        collectives = sum(count for name, count in names.items() if name.startswith("c10d::"))
        names.subtract(count_work(control, layers, folder))
        added.append((names, collectives))
    return added


@pytest.mark.parametrize("way", COLLECTIVES)
def test_streaming_adds_the_same_operators_and_collectives_for_any_number_of_tensors(pool, tmp_path, way):
    (few, _), (many, collectives) = pool.run(count_added_work, 2, way, tmp_path)[0]
    assert many.total() - few.total() <= VARYING_OPERATORS * PERIOD, many - few
    assert many.total() <= 200 * PERIOD
    assert collectives <= (COLLECTIVES[way] + 1) * PERIOD


def list_gpu_waits(context, way, folder):
    with stepping(way, 4, device_of(context, "cuda"), folder) as step:
        for _ in range(WARMUP_STEPS):
            step()
        with trace(operations=False) as traced:
            for _ in range(PERIOD):
                step()
    return [wait.location for wait in traced.synchronizations if wait.thread == "training"]


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("way", GPU_WAITS)
def test_the_rate_correction_adds_no_wait_for_the_gpu(pool, tmp_path, way):
    waits = pool.run(list_gpu_waits, 2, way, tmp_path)[0]
    assert len(waits) == GPU_WAITS[way] * PERIOD, waits
