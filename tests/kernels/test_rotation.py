"""The fused rotation and quantization against an explicit Hadamard matrix, and Numba against the reference."""

import functools

import pytest
import torch

from trainingkit.kernels.reference import rotation as reference
from trainingkit.kernels.rotation import quantize_rotated, rotate

HADAMARD = functools.reduce(torch.kron, [torch.tensor([[1.0, 1.0], [1.0, -1.0]])] * 6) / 8


def test_rotation_is_a_blockwise_hadamard_matrix_and_its_own_inverse():
    x = torch.randn(2, 3, 128)
    torch.testing.assert_close(rotate(x), x @ torch.block_diag(HADAMARD, HADAMARD))
    torch.testing.assert_close(rotate(rotate(x)), x)


@pytest.mark.parametrize("columns", [1, 64, 100])
@pytest.mark.parametrize("levels", [7, 63, 127])
def test_codes_use_all_levels_and_err_by_at_most_half_a_step(columns, levels):
    x, factors = torch.randn(columns, 5).t(), torch.randn(columns)
    codes, scales = quantize_rotated(x, factors, levels)
    expected = (x * factors) @ torch.block_diag(HADAMARD, HADAMARD)[:columns, : codes.shape[1]]
    assert (codes.abs().amax(1) == levels).all()
    assert ((codes * scales - expected).abs() <= 0.501 * scales).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("code_dtype", [torch.int8, torch.uint8])
def test_the_cpu_kernel_matches_the_reference_bitwise_on_strided_rows(dtype, code_dtype):
    x = (torch.randn(4, 700) * torch.tensor([[0], [1e-35], [1], [1e30]])).to(dtype)[:, 3:643]
    factors, expected = torch.randn(640), (torch.empty(4, 640, dtype=code_dtype), torch.empty(4, 1))
    reference.quantize(x, factors, 127, *expected)
    assert all(map(torch.equal, quantize_rotated(x, factors, dtype=code_dtype), expected, strict=False))


def test_nan_and_inf_reach_the_scale_of_their_row():
    x = torch.randn(3, 128)
    x[0, 5], x[2, 70] = torch.nan, -torch.inf
    assert quantize_rotated(x, torch.ones(128)).scales.isfinite().flatten().tolist() == [False, True, False]
