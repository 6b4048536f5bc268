"""At real sizes, streaming computes on the GPU, and needs little pinned and little GPU memory.

The jobs have the parameters of nanoGPT, and those of Qwen2.5-0.5B's embedding and first two layers. The quick cases
divide the parameters and the GPU's memory by the same number.
"""

import contextlib
import gc
import os
import time
from collections import Counter
from dataclasses import dataclass
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import trainingkit
from simulated_cuda import triton_stand_in
from simulated_cuda.library import native
from support.generated_loops import launched
from support.gpu_sync_runs import device_of
from trainingkit.device import offload, pinned_bytes
from trainingkit.kernels import choice, moments

pytestmark = [pytest.mark.gpu(2, simulated=True), pytest.mark.timeout(1200)]
SHAPES = {
    "nanogpt": [(50304, 768), (1024, 768), *[(2304, 768), (768, 768), (3072, 768), (768, 3072)] * 12],
    "qwen": [(151936, 896), *[(896, 896), (128, 896), (128, 896), (896, 896), *[(4864, 896)] * 3] * 2],
}
CODEC = "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=256)|int2"
WARM_STEPS = 4
MEASURED_STEPS = 4
MAX_CPU_ELEMENTS = 30_000
"""Per step. This covers samples and headers, and is far below the 20 million that a core takes 20 ms for."""
SHORT_BYTES = 500 * 10**6
ROOMY_BYTES = 8 * 10**9


class Weights(nn.Module):
    def __init__(self, values):
        super().__init__()
        self.matrices = nn.ParameterList(values)

    def forward(self, factor):
        return torch.stack([weight.sum() for weight in self.matrices]).sum() * factor


class CpuWork(TorchDispatchMode):
    """Counts the elements and seconds of this thread's CPU operators, separately for copies and arithmetic."""

    def __init__(self):
        super().__init__()
        self.elements = Counter()
        self.seconds = Counter()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        began = time.thread_time()
        result = operator(*args, **(kwargs or {}))
        seconds = time.thread_time() - began
        name = operator.overloadpacket.__name__
        used = [result] if name == "index_select" else tree_leaves((args, kwargs, result))
        tensors = [leaf for leaf in used if isinstance(leaf, torch.Tensor)]
        touches_values = not (operator.is_view or "empty" in name)
        if touches_values and tensors and all(tensor.is_cpu for tensor in tensors):
            kind = "copies" if name == "copy_" else "arithmetic"
            self.elements[kind] += max(tensor.numel() for tensor in tensors)
            self.seconds[kind] += seconds
        return result


@dataclass(frozen=True)
class Job:
    model: str
    way_in: str
    free_bytes: int
    pinned_limit: int
    divisor: int


@contextlib.contextmanager
def launched_loop(context, module, optimizer, codec):
    with launched(codec):
        model = DistributedDataParallel(module, bucket_cap_mb=25 * sum(p.numel() for p in module.matrices) / 124e6)

        def step():
            model(1.0 + context.rank).backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)

        yield step, lambda: model.launched_replica.target.sync


@contextlib.contextmanager
def trainers_loop(context, module, optimizer, codec):
    """Take the steps of `train`, whose engine `attach` also drives."""
    settings = {
        "run": {"folder": str(context.tmp / codec[:4]), "log_every": 0},
        "sync": {"codec": codec},
        "snapshot": {"every": 0},
    }
    with trainingkit.attach(module, optimizer, settings) as kit:

        def step():
            kit.step(lambda model, factor: model(factor), 1.0 + context.rank, weight=1.0)

        yield step, lambda: kit.loop.runtime.sync


@contextlib.contextmanager
def limited_machine(job):
    """Use PyTorch's caches, with a limit on what this job may pin."""
    with (
        pytest.MonkeyPatch.context() as patch,
        mock.patch.dict(os.environ, SIMULATED_CUDA_CACHE="1"),
        mock.patch.object(offload, "POOL", offload.PinnedPool()),
    ):
        triton_stand_in.install(patch.setattr)
        forget_kernel_checks()
        gc.collect()
        torch.cuda.empty_cache()
        native().release_idle_pinned_blocks()
        os.environ["SIMULATED_CUDA_PINNED"] = str(native().pinned_bytes() + job.pinned_limit)
        try:
            yield
        finally:
            forget_kernel_checks()


def forget_kernel_checks():
    """Their results depend on the stand-in for Triton, and other tests reuse this worker."""
    for cached in (choice._codec_check, moments.moments_check, moments.fastest):
        cached.cache_clear()


def build_loop(context, job, codec):
    device = device_of(context, "cuda")
    torch.manual_seed(0)
    module = Weights(torch.randn(rows // job.divisor, width, device=device) for rows, width in SHAPES[job.model])
    loop = launched_loop if job.way_in == "launch" else trainers_loop
    return loop(context, module, torch.optim.SGD(module.parameters(), 0.01), codec)


def measure_plain_bytes(context, job):
    """Return the peak of a steady step without compression."""
    gc.collect()
    before = torch.cuda.memory_allocated(device_of(context, "cuda"))
    with build_loop(context, job, "none") as (step, _):
        for _ in range(3):  # DDP needs more while it rebuilds its buckets in the second step.
            torch.cuda.reset_peak_memory_stats()
            step()
    return torch.cuda.max_memory_allocated() - before


def measure(context, job):
    device = device_of(context, "cuda")
    plain_bytes = measure_plain_bytes(context, job)
    with limited_machine(job):
        pinned_before = pinned_bytes(device)
        plain_bytes += torch.cuda.memory_allocated()
        # DDP needs more while it starts, so the limit applies only to the reported free memory.
        capacity = plain_bytes + job.free_bytes // job.divisor
        reported = mock.patch.object(
            torch.cuda, "mem_get_info", lambda _=None: (max(0, capacity - torch.cuda.memory_reserved()), capacity)
        )
        with reported, build_loop(context, job, CODEC) as (step, find_sync):
            for _ in range(WARM_STEPS + 3 * (job.way_in == "launch")):
                step()
            torch.cuda.reset_peak_memory_stats()
            with CpuWork() as work:
                for _ in range(MEASURED_STEPS):
                    step()
            find_sync().rest()
            return {
                "stats": {key: find_sync().local.stats()[key] for key in ("computes_on", "stores_on")},
                "elements": {kind: work.elements[kind] / MEASURED_STEPS for kind in ("arithmetic", "copies")},
                "ms": {kind: 1000 * seconds / MEASURED_STEPS for kind, seconds in work.seconds.items()},
                "extra_bytes": torch.cuda.max_memory_allocated() - plain_bytes,
                "pinned_bytes": pinned_bytes(device) - pinned_before,
                "parameter_bytes": 4 * sum(rows // job.divisor * width for rows, width in SHAPES[job.model]),
            }


def case(*fields):
    job = Job(*fields)
    # At full size, a rank takes up to 10 GB of RAM.
    marks = [pytest.mark.slow, pytest.mark.alone] if job.divisor == 1 else []
    return pytest.param(job, id="-".join(map(str, fields)), marks=marks)


@pytest.mark.parametrize(
    "job",
    [
        case("nanogpt", "launch", ROOMY_BYTES, 0, 64),
        case("qwen", "train", SHORT_BYTES, 256 * 10**6, 64),
        *(
            case(model, way_in, free_bytes, pinned_limit, 1)
            for model, way_in in (("nanogpt", "launch"), ("qwen", "train"))
            for free_bytes, pinned_limit in ((SHORT_BYTES, 0), (ROOMY_BYTES, 256 * 10**6), (SHORT_BYTES, 256 * 10**6))
        ),
    ],
)
def test_streaming_leaves_the_cpu_idle_and_needs_little_memory(pool, job):
    results = pool.run(measure, 2, job, deadline_s=1000, backend="cpu:gloo,cuda:nccl")
    if job.divisor == 1:
        pool.close()  # Idle ranks would keep gigabytes, which the next case needs.
    for found in results:
        print(job, found)
        assert found["stats"]["computes_on"] == "cuda"
        assert found["elements"]["arithmetic"] <= MAX_CPU_ELEMENTS
        assert found["pinned_bytes"] <= min(job.pinned_limit, 40 * 2**20)
        if job.free_bytes == ROOMY_BYTES:
            assert found["elements"]["copies"] <= MAX_CPU_ELEMENTS
        else:
            assert found["stats"]["stores_on"] == "cpu"
            assert found["extra_bytes"] <= SHORT_BYTES / job.divisor
            # One fragment of the four goes out, and one comes in. The pool copies bytes.
            assert found["elements"]["copies"] <= 2 * found["parameter_bytes"] / 4 + MAX_CPU_ELEMENTS
