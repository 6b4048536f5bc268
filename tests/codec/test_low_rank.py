"""The low-rank codec against the SVD and fp64 arithmetic."""

import pytest
import torch

from trainingkit.codec import Codec, parse
from trainingkit.codec.low_rank import FACTORS, ROWS, LowRankCodec, matrix_codec
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.sync.every import parse_every
from trainingkit.sync.parameters import matrix_shapes

SPEC = "lowrank(16)|int4"
ROW_BYTES = 2 + 16 // 2


def with_spectrum(rows: int, columns: int, decay: float) -> torch.Tensor:
    size = min(rows, columns)
    left, right = (torch.linalg.qr(torch.randn(n, size)).Q for n in (rows, columns))
    return (left * decay ** torch.arange(size)) @ right.T


def round_trip(matrix: torch.Tensor, residual: torch.Tensor | None = None):
    codec, x = matrix_codec(Codec(SPEC), (matrix.shape[0], matrix.shape[1])), matrix.flatten()
    assert isinstance(codec, LowRankCodec)
    message = torch.full((codec.message_bytes(len(x)),), 0xA5, dtype=torch.uint8)
    error, decoded = torch.full_like(x, 3.0), torch.full_like(x, 5.0)
    finite = codec.encode(x, residual, message, error)
    codec.decode(message, decoded)
    return codec, finite, message, decoded.view_as(matrix), error.view_as(matrix)


@pytest.mark.parametrize("shape", [(200, 150), (83, 401), (2000, 96)])
@pytest.mark.parametrize("decay", [0.5, 0.9])
@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e9])
def test_the_error_is_near_that_of_the_truncated_svd(shape, decay, scale):
    matrix = scale * with_spectrum(*shape, decay)
    _, finite, message, decoded, error = round_trip(matrix)
    best = torch.linalg.svdvals(matrix.double())[16:].norm()
    assert finite and message[0] == FACTORS and len(message) == 1 + sum(shape) * ROW_BYTES
    assert torch.equal(error, matrix - decoded)
    assert error.double().norm() < 1.3 * best + 0.13 * matrix.double().norm()


def test_decoding_is_exact_so_that_all_devices_agree():
    matrix = torch.randn(300, 200) * torch.logspace(-8, 3, 300)[:, None]
    _, _, message, decoded, _ = round_trip(matrix)
    blocks = message[1:].view(500, ROW_BYTES)
    scales = blocks[:, :2].contiguous().view(torch.bfloat16).double()
    factors = scales * (torch.stack([blocks[:, 2:] & 15, blocks[:, 2:] >> 4], dim=2).flatten(1).double() - 8)
    assert torch.equal(factors.bfloat16().double(), factors)
    assert torch.equal(decoded.double(), factors[:300] @ factors[300:].T)


@pytest.mark.parametrize("rows", [200, 3], ids=["factors", "rows"])
@pytest.mark.parametrize("weight", [1.0, -1.0, 0.3])
def test_weights_and_sums_are_rounded_separately(rows, weight):
    matrix = torch.randn(200, 150)
    matrix[rows:] = 0
    codec, _, message, decoded, _ = round_trip(matrix)
    before = torch.randn(matrix.numel())
    for accumulate in (False, True):
        out = before.clone()
        codec.decode(message, out, weight=weight, accumulate=accumulate)
        assert torch.equal(out, before * accumulate + decoded.flatten() * weight)


def test_error_feedback_delivers_a_full_rank_matrix():
    matrix = torch.randn(120, 100)
    error = matrix
    for _ in range(25):
        error = round_trip(error)[-1]
    assert error.norm() < 0.01 * matrix.norm()


def test_zero_rows_and_columns_stay_zero():
    matrix = with_spectrum(200, 150, 0.1)
    matrix[:5], matrix[:, 7] = 0, 0
    decoded = round_trip(matrix)[3]
    assert not decoded[:5].any() and not decoded[:, 7].any()
    _, finite, _, decoded, _ = round_trip(torch.zeros(200, 150))
    assert finite and not decoded.any()


def test_the_touched_rows_of_an_embedding_are_sent_before_old_residuals():
    matrix, touched = torch.zeros(2000, 128), torch.randperm(2000)[:100]
    matrix[touched] = 0.01 * torch.randn(100, 128)
    residual = torch.randn(2000, 128)
    residual[touched] = 0
    _, _, message, decoded, _ = round_trip(matrix, residual.flatten())
    dense, expected = Codec("all|int4"), torch.empty(100 * 128)
    code = torch.empty(dense.message_bytes(len(expected)), dtype=torch.uint8)
    dense.encode(matrix[touched].flatten(), None, code, None)
    dense.decode(code, expected)
    assert message[0] == ROWS and torch.equal(decoded[touched].flatten(), expected)


@pytest.mark.parametrize("rows", [200, 3], ids=["factors", "rows"])
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf")])
def test_nan_and_inf_are_reported(rows, value):
    matrix = torch.randn(200, 150)
    matrix[rows:], matrix[1, 77] = 0, value
    _, finite, _, decoded, _ = round_trip(matrix)
    assert not finite and decoded.isfinite().all()


@pytest.mark.parametrize("byte", [0, 4])
def test_a_damaged_form_or_index_is_refused(byte):
    codec, _, message, decoded, _ = round_trip(torch.zeros(200, 150))
    message[byte] = 99
    with pytest.raises(StepError, match="damaged"):
        codec.decode(message, decoded.flatten())


def test_a_thin_matrix_is_sent_in_the_quantizer():
    codec = Codec(SPEC)
    assert matrix_codec(codec, (8, 4096)) is codec
    assert codec.message_bytes(8 * 4096) == Codec("all|int4").message_bytes(8 * 4096)


def test_a_parameter_is_viewed_as_a_matrix_in_storage_order():
    model = torch.nn.ParameterDict(
        {
            "transposed": torch.zeros(5, 7).T,
            "experts": torch.zeros(4, 30, 100),
            "conv": torch.zeros(64, 32, 3, 3).to(memory_format=torch.channels_last),
            "bias": torch.zeros(9),
        }
    )
    assert matrix_shapes(model) == {"transposed": (5, 7), "experts": (120, 100), "conv": (192, 96)}


def test_unsupported_combinations_are_refused():
    with pytest.raises(ConfigError, match="int4 or int3"):
        parse("lowrank(16)|int8")
    with pytest.raises(ConfigError, match="multiple of 8"):
        parse("lowrank(4)|int4")
    with pytest.raises(ConfigError, match="Local steps do not support lowrank"):
        parse_every("every(4)|lowrank(16)|int4")
