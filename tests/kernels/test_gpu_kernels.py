"""Kernels on a GPU give the CPU's bits without synchronizing, and a kernel that does not is disabled."""

import contextlib
import warnings

import pytest
import torch
from torch.utils._pytree import tree_map_only

import simulated_cuda
import trainingkit as tk
from simulated_cuda import triton_stand_in
from trainingkit.codec import Codec
from trainingkit.codec.kernel_checks import check_kernels, default_specs
from trainingkit.core.errors import ConfigError
from trainingkit.kernels import adamw, choice, moments, new_flag, self_check, triton_support
from trainingkit.kernels.codec_kernels import TorchKernel, TritonKernel
from trainingkit.optim import small_states
from trainingkit.parallel import boundary

pytestmark = pytest.mark.gpu

COUNT = 4096 + 77


@pytest.fixture(autouse=True)
def unchecked_kernels(monkeypatch):
    """Clear the cached kernel self-checks and their warnings around each test."""
    caches = (choice._codec_check, adamw.adamw_check, moments.moments_check, moments.fastest, small_states._pick_kernel)
    monkeypatch.setattr(self_check, "_seen", set())
    monkeypatch.setattr(self_check, "_pending", [])
    for cache in caches:
        cache.cache_clear()
    yield
    for cache in caches:
        cache.cache_clear()


@contextlib.contextmanager
def no_synchronization():
    """Make operations that synchronize the host with the GPU raise an error."""
    with warnings.catch_warnings(action="ignore"):  # PyTorch calls the debug mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")


def randn(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_device=False)


def round_trip(codec, device):
    """Encode and decode fixed inputs on `device` without synchronizing, and return all outputs."""
    x, residual, total = randn(3, COUNT).to(device)
    codec.warm(device=device)
    with no_synchronization():
        message = x.new_empty(codec.message_bytes(COUNT) + 1, dtype=torch.uint8)[1:]
        new_residual, flag = torch.empty_like(x), new_flag(device)
        codec.encode_async(x, residual, message, new_residual, flag)
        codec.decode_async(message, total, flag, weight=0.3, accumulate=True)
    return message, new_residual, total, flag


def assert_matches_the_cpu(spec):
    assert_same(round_trip(Codec(spec), "cuda"), round_trip(Codec(spec, kernel="torch"), "cpu"))


@pytest.mark.parametrize("spec", default_specs())
def test_codecs_match_the_cpu_without_synchronizing(spec):
    assert_matches_the_cpu(spec)


def test_non_finite_flags_are_set_and_never_cleared():
    codec, x = Codec("topk(0.1, chunk=100)|int4|bits"), randn(100).cuda()
    message = x.new_empty(codec.message_bytes(100), dtype=torch.uint8)
    not_finite, damaged = new_flag("cuda"), new_flag("cuda")
    for values in (x * torch.inf, x):
        codec.encode_async(values, None, message, None, not_finite)
    for received in (torch.full_like(message, 255), message):
        codec.decode_async(received, x, damaged)
    assert (not_finite.item(), damaged.item()) == (1, 1)
    assert codec.encode(x, None, message, None) is True
    with pytest.raises(ConfigError, match=r"\[1\] int32, contiguous, on cuda"):
        codec.encode_async(x, None, message, None, new_flag("cpu"))


def test_pipeline_messages_carry_nan_without_synchronizing():
    codec, x = Codec("all|int8"), randn(4, 64).cuda()
    codec.warm(device="cuda")
    finite, overflowed = torch.empty_like(x), torch.empty_like(x)
    with no_synchronization():
        boundary.decode(codec, boundary.encode(codec, x), finite)
        boundary.decode(codec, boundary.encode(codec, x * 3e38), overflowed)
    assert (finite - x).abs().max() < 0.02 and overflowed.isnan().all()


def test_the_second_moment_matches_the_cpu_without_synchronizing():
    def update_second_moment(device):
        chosen, memory = moments.fastest(device), randn(4, COUNT).abs().to(device)
        mean, square, unit, residual = memory
        with no_synchronization():
            total = chosen.follow_async(mean, square, 0.05)
            chosen.settle(mean, 0.3, unit, (residual,))
        return total, memory

    assert_same(update_second_moment("cuda"), update_second_moment("cpu"))


def test_all_kernels_pass_the_self_check_report():
    results = check_kernels("cuda")
    assert [each.status for each in results if each.kernel == "torch"] == ["ok"] * (len(default_specs()) + 2)
    expected = "unavailable" if triton_support.unavailable_reason() else "ok"
    assert {each.status for each in results if each.kernel == "triton"} == {expected}


def flip_a_bit(plan, x, residual, message, new_residual, flag, encode=TorchKernel.encode_async):
    """Encode as the torch kernel does, but corrupt one bit of the message on a GPU."""
    encode(plan, x, residual, message, new_residual, flag)
    if x.is_cuda:
        message[-1:].bitwise_xor_(1)


def fail_to_compile(*arguments):
    raise RuntimeError("def encode_tile(\nptxas fatal: unknown target")


@pytest.mark.parametrize(
    ("encode", "reason"), [(flip_a_bit, "differs from the reference in: message"), (fail_to_compile, "ptxas fatal")]
)
def test_a_faulty_kernel_is_disabled_with_one_warning(monkeypatch, caplog, encode, reason):
    monkeypatch.setattr(triton_support, "unavailable_reason", lambda: None)
    monkeypatch.setattr(TritonKernel, "encode_async", encode)
    monkeypatch.setattr(TritonKernel, "decode_async", TorchKernel.decode_async)
    for _ in range(2):
        assert_matches_the_cpu("all|int4(block=64)")
    (warning,) = caplog.messages
    assert "triton kernel for int4(block=64) is disabled on cuda:0" in warning and reason in warning
    with pytest.raises(ConfigError, match=reason):
        Codec("all|int4(block=64)", kernel="triton").warm(device="cuda")


def test_compression_is_refused_if_no_kernel_matches_the_reference(monkeypatch):
    monkeypatch.setattr(triton_support, "unavailable_reason", lambda: "triton is not installed")
    monkeypatch.setattr(TorchKernel, "encode_async", flip_a_bit)
    with pytest.raises(ConfigError, match=r"No kernel for int4.* matches the reference"):
        Codec("all|int4").warm(device="cuda")


@pytest.mark.gpu(1, simulated=True)
def test_a_correct_fused_kernel_is_preferred_silently(monkeypatch, caplog):
    triton_stand_in.install(monkeypatch.setattr)
    codec = Codec("all|int4")
    codec.warm(device="cuda")
    with simulated_cuda.trace() as trace:
        round_trip(codec, "cuda")
    assert {"triton::encode", "triton::decode"} <= {each.name for each in trace.operations}
    assert moments.fastest("cuda") is moments.MOMENT_KERNELS.get("triton")
    assert not caplog.messages


def test_the_trainer_prints_once_that_triton_is_missing(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(triton_support, "unavailable_reason", lambda: "triton is not installed")
    model = torch.nn.Linear(64, 64).cuda()
    optimizer = tk.small_states(torch.optim.AdamW(model.parameters()))
    with tk.attach(model, optimizer, {"run": {"folder": str(tmp_path / "run"), "steps": 3}}) as kit:
        for batch in kit.batches(list(randn(3, 2, 64))):
            kit.step(lambda model, batch: model(batch.cuda()).square().mean(), batch)
        Codec("all|int4").warm(device="cuda")
    assert capsys.readouterr().out.count("because triton is not installed") == 1


class SmallAdamW:
    """Trains one parameter with 8-bit AdamW states, optionally starting from a copy of another instance."""

    def __init__(self, device, start=None, dtype=torch.float32, **settings):
        weights = randn(COUNT) if start is None else start.weight.detach()
        self.weight = torch.nn.Parameter(weights.to(device, dtype, copy=True))
        self.optimizer = tk.small_states(torch.optim.AdamW([self.weight], lr=0.01, **settings))
        if start is not None:
            self.optimizer.load_state_dict(tree_map_only(torch.Tensor, torch.clone, start.optimizer.state_dict()))
        self.state = self.optimizer.state[self.weight]

    def step(self, seed, context=contextlib.nullcontext):
        self.weight.grad = randn(COUNT, seed=seed).bfloat16().to(self.weight)
        with context():
            self.optimizer.step()
        return self.weight, self.state


@pytest.mark.parametrize("fused", [False, True])
def test_8bit_adamw_matches_the_numba_kernel_without_synchronizing(fused):
    cpu = SmallAdamW("cpu", fused=fused)
    cpu.step(1)
    gpu = SmallAdamW("cuda", cpu)
    assert_same(gpu.step(2), cpu.step(2))
    for seed in range(3, 8):
        assert_same(gpu.step(seed, no_synchronization), cpu.step(seed))
    for each in (cpu, gpu):
        each.state["step"].fill_(40)
    assert_same(gpu.step(8), cpu.step(8))


def test_bf16_weights_get_the_rounded_fp32_update():
    bf16 = SmallAdamW("cuda", dtype=torch.bfloat16)
    bf16.step(1)
    weight, state = SmallAdamW("cpu", bf16).step(2)
    assert_same(bf16.step(2), (weight.bfloat16(), state))


def test_8bit_states_without_a_fused_kernel_do_not_synchronize():
    gpu, cpu = (SmallAdamW(device, amsgrad=True, fused=True) for device in ("cuda", "cpu"))
    for seed, context in enumerate((contextlib.nullcontext, contextlib.nullcontext, no_synchronization)):
        torch.testing.assert_close(gpu.step(seed, context)[0].cpu(), cpu.step(seed)[0], rtol=0, atol=2e-3)
