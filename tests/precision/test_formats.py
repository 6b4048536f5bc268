"""Fake quantization matches PyTorch's casts, and a linear layer's three matmuls use quantized operands."""

from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from trainingkit.precision.matmuls import FORMATS, FakeQuantized, fake_quantize

CASTS = [torch.float8_e4m3fn, torch.float8_e5m2, torch.bfloat16, torch.float16]


@pytest.mark.parametrize("dtype", CASTS, ids=str)
def test_fake_quantization_matches_torch_casts(dtype: torch.dtype) -> None:
    bits = torch.arange(-(1 << 31), 1 << 31, 99_991).to(torch.int32)
    values = bits.view(torch.float32)
    values = values[values.isfinite()]
    if dtype.itemsize == 1:
        values = values.clamp(-torch.finfo(dtype).max, torch.finfo(dtype).max)
    assert torch.equal(fake_quantize(values, 1.0, dtype), values.to(dtype).float())


@given(st.lists(st.floats(-512, 512, width=32), min_size=1, max_size=20), st.integers(-8, 8))
@settings(max_examples=60, deadline=None)
def test_e4m3_ties_and_neighbors_round_like_torch(values: list[float], ulps: int) -> None:
    near = torch.tensor(values).clamp(-448, 448).to(torch.float8_e4m3fn).float()
    middle = (near * 1.0625).view(torch.int32).add(ulps).view(torch.float32).nan_to_num().clamp(-448, 448)
    for each in (near, middle):
        assert torch.equal(fake_quantize(each, 1.0, torch.float8_e4m3fn), each.to(torch.float8_e4m3fn).float())


@given(st.floats(1e-30, 1e30))
@settings(max_examples=60, deadline=None)
def test_the_scale_is_the_largest_power_of_two_that_fits(largest: float) -> None:
    scale = FORMATS["fp8"].scale(largest)
    assert torch.tensor(scale).frexp().mantissa == 0.5
    assert scale * largest <= 448 < 2 * scale * largest or scale == 2.0**126


@pytest.mark.parametrize("name", ["fp8", "bf16"])
def test_linear_layer_matmuls_use_quantized_operands(name: str) -> None:
    torch.manual_seed(0)
    layer, x, g = nn.Linear(5, 7), torch.randn(2, 3, 5, requires_grad=True), torch.randn(2, 3, 7)
    FakeQuantized(FORMATS[name])(layer, x).backward(g)

    def cast(values: torch.Tensor) -> torch.Tensor:
        """Quantize and dequantize the values with one scale for the whole tensor."""
        scale = FORMATS[name].scale(float(values.abs().max()))
        return (values * scale).to(FORMATS[name].dtype).float() / scale

    held_x, held_w, held_g = map(cast, (x.detach(), layer.weight.detach(), g))
    assert x.grad is not None
    assert layer.weight.grad is not None
    torch.testing.assert_close(FakeQuantized(FORMATS[name])(layer, x), held_x @ held_w.t() + layer.bias)
    torch.testing.assert_close(x.grad, held_g @ held_w)
    torch.testing.assert_close(layer.weight.grad, held_g.flatten(0, 1).t() @ held_x.flatten(0, 1))
    torch.testing.assert_close(layer.bias.grad, g.sum((0, 1)))


@pytest.mark.slow  # the import of torchao takes seconds
@pytest.mark.filterwarnings("ignore")
def test_fp8_emulation_matches_torchao_bitwise() -> None:
    pytest.importorskip("torchao", reason="an optional extra, for GPUs that multiply fp8")
    from trainingkit.precision.matmuls import TorchaoFloat8

    layer, x, g = nn.Linear(32, 48), torch.randn(4, 32), torch.randn(4, 48)
    found = []
    for product in (TorchaoFloat8(emulate=True), FakeQuantized(FORMATS["fp8"])):
        layer.zero_grad()
        output = product(layer, x)
        output.backward(g)
        assert layer.weight.grad is not None
        found.append((output.detach(), layer.weight.grad.clone()))
    assert all(torch.equal(a, b) for a, b in zip(*found, strict=True))
