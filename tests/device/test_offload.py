"""Transfers between the host and a GPU are exact, with any amount of pinned memory."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from trainingkit.device import HostCopy, SideStream, offload, pinned_bytes, to_device, transfer

pytestmark = pytest.mark.gpu
GPU = torch.device("cuda", 0)


@pytest.fixture(autouse=True)
def small_pool(monkeypatch):
    monkeypatch.setattr(offload, "BUFFER_BYTES", 256)
    monkeypatch.setattr(offload, "POOL", offload.PinnedPool())


def round_trip(values):
    source = values.clone()
    on_gpu = torch.empty_like(values, device=GPU)
    transfer(source, on_gpu)
    source.zero_()  # The host may overwrite it at once.
    transfer(on_gpu.neg_(), source)
    return torch.equal(source, -values)


@pytest.mark.parametrize("shape", [(), (0,), (64,), (65,), (31, 17)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_transfers_of_any_size_are_exact(shape, dtype):
    with torch.inference_mode():  # The pool must stay usable afterwards.
        assert round_trip(torch.randn(shape).to(dtype))
    assert round_trip(torch.randn(shape).to(dtype))
    assert round_trip(torch.randn(9, 40).to(dtype).T)


def test_more_threads_than_buffers_pin_no_more_than_the_pool():
    before = pinned_bytes(GPU)

    def work(_):
        with SideStream(GPU).use():
            return all(round_trip(torch.randn(1000)) for _ in range(3))

    with ThreadPoolExecutor(2 * offload.POOL_PAIRS) as threads:
        assert all(threads.map(work, range(2 * offload.POOL_PAIRS)))
    with contextlib.ExitStack() as stack:
        pairs = [stack.enter_context(offload.POOL.borrow()) for _ in range(offload.POOL_PAIRS + 1)]
        assert pairs.count(None) == 1
        assert round_trip(torch.randn(1000))
    assert pinned_bytes(GPU) - before <= offload.POOL_PAIRS * 2 * 256


@pytest.mark.gpu(simulated=True)
def test_copies_work_without_any_pinned_memory(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_PINNED", "0")
    values = torch.randn(1000)
    assert round_trip(values)
    assert torch.equal(HostCopy(to_device(values, GPU)).wait(), values)
