"""Tensors of every dtype and layout that a snapshot must preserve, and their bitwise comparison."""

import torch


def same_bits(left, right):
    return (
        left.dtype == right.dtype
        and left.shape == right.shape
        and left.contiguous().reshape(-1).view(torch.uint8).equal(right.contiguous().reshape(-1).view(torch.uint8))
    )


def every_kind():
    """Return tensors with the dtypes, special values, strides and aliasing that a snapshot must handle."""
    generator = torch.Generator().manual_seed(0)
    tied = torch.randn(3, 4, generator=generator)
    nan_with_payload = torch.tensor([0x7FC01234], dtype=torch.int32).view(torch.float32)
    return {
        "bf16": torch.randn(5, generator=generator).bfloat16(),
        "f32": torch.tensor([1.5, float("inf"), -0.0]),
        "f64": torch.randn(2, dtype=torch.float64, generator=generator),
        "nan": nan_with_payload,
        "i64": torch.tensor([2**62 + 1, -3]),
        "u8": torch.arange(7, dtype=torch.uint8),
        "flag": torch.tensor([True, False]),
        "scalar": torch.tensor(3.25),
        "empty": torch.empty(0),
        "empty rows": torch.empty(0, 3, dtype=torch.bfloat16),
        "tied": tied,
        "tied again": tied,
        "transposed": torch.randn(4, 3, generator=generator).t(),
        "channels last": torch.randn(2, 3, 2, 2, generator=generator).contiguous(memory_format=torch.channels_last),
        "slice": torch.arange(20.0)[3:15:4],
        "rank-0/own": torch.tensor([7]),
    }
