"""The int8 matmul for AVX2, against integer arithmetic and oneDNN."""

import pytest
import torch

from trainingkit.compat.int8_matmul import PackedInt8
from trainingkit.kernels import int8_matmul
from trainingkit.kernels.int8_matmul import Avx2Int8
from trainingkit.kernels.rotation import quantize_rotated


@pytest.fixture(autouse=True)
def skip_without_avx2():
    if not Avx2Int8.supports(torch.zeros(256, 256, dtype=torch.int8)):
        pytest.skip("needs Numba and AVX2")


@pytest.mark.parametrize("tokens", [0, 1, 13, 2000])
@pytest.mark.parametrize("threads", [1, 2])
def test_products_equal_those_of_integers_and_of_onednn(tokens, threads, monkeypatch):
    torch.set_num_threads(threads)
    monkeypatch.setattr(int8_matmul, "CACHED_WEIGHTS", 32 * 192)  # The last chunk has fewer panels than the others.
    weight = quantize_rotated(torch.randn(80, 192), torch.ones(192), 63)
    x = quantize_rotated(torch.randn(tokens, 192), torch.ones(192), dtype=torch.uint8)
    sums = (x.codes.long() - 128) @ weight.codes.long().t()
    product = Avx2Int8(*weight).multiply(*x)
    assert torch.equal(product, sums.float() * weight.scales.t() * x.scales)
    assert not tokens or torch.equal(product, PackedInt8(*weight).multiply(*x))


@pytest.mark.parametrize("magnitude", [31, 32, 33, 63])
def test_sums_do_not_overflow_at_the_extremes(magnitude):
    """Eight weights of magnitude 32 are the first that need two halves. The inputs' signs follow the weights'."""
    signs = torch.cat([torch.ones(1, 64), -torch.ones(1, 64), torch.randn(30, 64).sign()]).long()
    x = torch.where(signs > 0, 127, -128)
    for rows in (slice(None), slice(1, 2), slice(25, 26)):
        weight = signs.clone()
        weight[rows] *= magnitude
        product = Avx2Int8(weight.to(torch.int8), torch.ones(32)).multiply((x + 128).to(torch.uint8), torch.ones(32, 1))
        assert torch.equal(product.long(), x @ weight.t())


def test_a_low_rank_update_is_added_to_a_slice_of_the_output():
    weight = Avx2Int8(*quantize_rotated(torch.randn(32, 64), torch.ones(64), 63))
    x = quantize_rotated(torch.randn(7, 64), torch.ones(64), dtype=torch.uint8)
    factors = torch.randn(3, 7).t(), torch.randn(32, 3).t()
    output = torch.randn(7, 48)
    expected = output.clone()
    expected[:, 8:40] += weight.multiply(*x) + factors[0] @ factors[1]
    weight.multiply(*x, factors, output[:, 8:40], accumulate=True)
    torch.testing.assert_close(output, expected)


def test_small_and_ragged_matrices_are_left_to_onednn():
    assert not any(Avx2Int8.supports(torch.zeros(shape, dtype=torch.int8)) for shape in ((64, 64), (1000, 256)))
