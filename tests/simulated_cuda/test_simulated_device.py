"""The simulated device enforces CUDA's rules, and its traces count what happened."""

from __future__ import annotations

import copy
import gc
import inspect
import threading
from pathlib import Path

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention

from ranks import Context, Pool
from simulated_cuda import kernel_argument, mark, trace
from simulated_cuda.library import native
from trainingkit.device.gpus import deterministic_algorithms

pytestmark = pytest.mark.gpu(simulated=True)


@pytest.mark.gpu(2)
def test_mixed_devices_are_rejected() -> None:
    tensor = torch.ones(2, device="cuda:0")
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="same device"):
            tensor.add(tensor.to(other))
    with pytest.raises(TypeError, match="to numpy"):
        tensor.numpy()
    with pytest.raises(RuntimeError, match="generator"):
        tensor.normal_(generator=torch.Generator())
    assert (tensor + torch.tensor(1.0)).tolist() == [2.0, 2.0]


def test_the_real_cuda_libraries_stay_unloaded_and_their_functions_raise() -> None:
    mapped = Path("/proc/self/maps").read_text()
    assert "torch/lib/libtorch_cpu.so" in mapped
    assert "torch/lib/libtorch_cuda.so" not in mapped
    assert "torch/lib/libc10_cuda.so" not in mapped
    if torch.backends.cuda.is_built():
        with pytest.raises(RuntimeError, match="does not implement at::cuda::graph_pool_handle"):
            torch.cuda.graph_pool_handle()
        with pytest.raises(RuntimeError, match="does not implement this method of the caching allocator"):
            torch.cuda.memory_stats()


def test_a_deep_copy_has_its_own_device_memory() -> None:
    tensor = torch.ones(2, device="cuda")
    assert (copy.deepcopy(tensor).mul_(2) + tensor).tolist() == [3.0, 3.0]


def count_devices(context: Context) -> int:
    return torch.cuda.device_count()


@pytest.mark.parametrize("count", [pytest.param(count, marks=pytest.mark.gpu(count)) for count in (1, 3)])
def test_gpu_marker_sets_the_simulated_device_count(pool: Pool, count: int) -> None:
    assert torch.accelerator.device_count() == count
    assert pool.run(count_devices, 1) == [count]


def sum_in_backward(context: Context, threads: int) -> list[list[float]]:
    """Return bias gradients from the CPU and from the device. Each is a reduction that is split across threads."""
    torch.set_num_threads(threads)
    gradients = []
    for device in ("cpu", "cuda"):
        biases = [torch.zeros((), device=device, requires_grad=True) for _ in range(8)]
        for bias, upstream in zip(biases, torch.randn(8, 100_001, generator=torch.manual_seed(0)), strict=True):
            bias.expand(len(upstream)).backward(upstream.to(device))
        gradients.append([bias.grad.item() for bias in biases])
    return gradients


def test_backward_rounds_like_the_cpu_after_the_thread_count_changes(pool: Pool) -> None:
    for threads in (2, 1, 2):
        [(on_cpu, on_device)] = pool.run(sum_in_backward, 1, threads)
        assert on_device == on_cpu, threads


def test_synchronizations_name_their_thread_and_line() -> None:
    tensor = torch.ones(1, device="cuda", requires_grad=True)
    tensor.register_hook(lambda gradient: torch.cuda.synchronize())
    thread = threading.Thread(target=tensor.cpu, name="reader")
    with trace() as traced:
        _, line = tensor.item(), inspect.currentframe().f_lineno
        (tensor * 2).backward()
        thread.start()
        thread.join()
    assert [record.thread for record in traced.synchronizations] == ["training", "training", "reader"]
    assert traced.synchronizations[0].location == f"simulated_cuda/test_simulated_device.py:{line}"


@pytest.mark.parametrize("pinned", [False, True])
def test_transfers_are_counted_and_only_pageable_downloads_block(pinned: bool) -> None:
    buffer = torch.zeros(100, pin_memory=pinned)
    with trace() as traced:
        buffer[:10].copy_(buffer.to("cuda", non_blocking=True)[:10], non_blocking=True)
    assert (traced.host_to_device_bytes, traced.device_to_host_bytes) == (400, 40)
    assert len(traced.synchronizations) == (0 if pinned else 1)


def test_event_wait_orders_only_previously_recorded_work() -> None:
    early = mark()
    event = torch.cuda.current_stream().record_event()
    late = mark()
    with torch.cuda.stream(torch.cuda.Stream()):
        assert not mark().is_after(early)
        event.wait()
        assert mark().is_after(early)
        assert not mark().is_after(late)
        torch.cuda.default_stream().synchronize()
        assert mark().is_after(late)


def test_a_custom_kernel_writes_device_memory_without_synchronizing() -> None:
    tensor = torch.zeros(2, device="cuda")
    torch.cuda.set_sync_debug_mode("error")
    try:
        kernel_argument(tensor, write=True).numpy()[:] = 3
        with pytest.raises(RuntimeError, match="synchronizing"):
            tensor.tolist()
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert tensor.tolist() == [3.0, 3.0]


def test_memory_is_counted_and_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    before = torch.cuda.memory_allocated()
    monkeypatch.setenv("SIMULATED_CUDA_MEMORY", str(before + 1000))
    torch.cuda.reset_peak_memory_stats()
    torch.empty(250, device="cuda")
    assert (torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()) == (before, before + 1000)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(251, device="cuda")


def test_waiting_for_a_finished_event_is_not_counted() -> None:
    mark()
    early = torch.cuda.current_stream().record_event()
    mark()
    with trace() as traced:
        torch.cuda.current_stream().record_event().synchronize()
        early.synchronize()
    assert len(traced.synchronizations) == 1


@pytest.mark.parametrize("mask", [None, torch.ones(5, 5, dtype=torch.bool).tril(), torch.eye(5).expand(2, 5, 5)])
def test_simulated_attention_output_and_gradient_match_cpu(mask: torch.Tensor | None) -> None:
    inputs = torch.randn(3, 1, 2, 5, 8, generator=torch.Generator().manual_seed(0), requires_grad=True)
    results = []
    for device in ("cpu", "cuda"):
        output = scaled_dot_product_attention(*inputs.to(device), None if mask is None else mask.to(device))
        results.append((output.cpu(), torch.autograd.grad(output.square().sum(), inputs)))
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_deterministic_mode_refuses_medians_with_indices() -> None:
    values = torch.ones(2, 3, device="cuda")
    with deterministic_algorithms():
        assert values.median() == values.cpu().nanmedian(dim=1).values[0] == 1
        with pytest.raises(RuntimeError, match="deterministic"):
            values.nanmedian(dim=1)


@pytest.mark.parametrize(("capability", "dtype"), [("7.5", torch.float16), ("8.0", torch.float32)])
def test_grouped_heads_without_flash_attention_use_the_math_kernel(
    monkeypatch: pytest.MonkeyPatch, capability: str, dtype: torch.dtype
) -> None:
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    query = torch.ones(1, 2, 5, 8, device="cuda", dtype=dtype, requires_grad=True)
    output = scaled_dot_product_attention(query, query[:, :1], query[:, :1], enable_gqa=True)
    assert ("Flash" in output.grad_fn.name()) == (torch.__version__ >= "2.14")


def test_simulated_4_bit_kernels_match_cpu_and_allocate_only_outputs() -> None:
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    weight = torch.randn(64, 256, device="cuda")
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    restored = dequantize_4bit(*quantize_4bit(weight, quant_type="nf4"))
    assert torch.cuda.max_memory_allocated() - before < 1.2 * weight.nbytes
    assert restored.cpu().equal(dequantize_4bit(*quantize_4bit(weight.cpu(), quant_type="nf4")))


def test_cached_blocks_are_reserved_until_the_cache_is_emptied(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    before = torch.cuda.memory_reserved()
    monkeypatch.setenv("SIMULATED_CUDA_MEMORY", str(before + 1000))
    monkeypatch.setenv("SIMULATED_CUDA_CACHE", "1")
    for _ in range(2):  # The second tensor takes the cached block.
        torch.empty(250, device="cuda")
    assert (torch.cuda.memory_allocated(), torch.cuda.memory_reserved()) == (before, before + 1000)
    assert torch.cuda.mem_get_info()[0] == 0
    torch.cuda.empty_cache()
    assert torch.cuda.mem_get_info()[0] == 1000


def test_pinned_memory_is_rounded_up_cached_and_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    native().release_idle_pinned_blocks()
    before = torch.cuda.host_memory_stats()["allocated_bytes.current"]
    monkeypatch.setenv("SIMULATED_CUDA_PINNED", str(before + 1500))
    for size in (600, 1024):
        torch.empty(size, dtype=torch.uint8, pin_memory=True)
    assert torch.cuda.host_memory_stats()["allocated_bytes.current"] == before + 1024
    with pytest.raises(RuntimeError, match="CUDA error: out of memory"):
        torch.empty(300, dtype=torch.uint8, pin_memory=True)
