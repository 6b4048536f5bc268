"""The CPU kernels of the fused layers, against plain PyTorch in fp64."""

import functools
from unittest import mock

import numpy as np
import pytest
import torch
from torch.nn.functional import gelu, rms_norm, scaled_dot_product_attention, silu

from trainingkit.kernels import layers, tile_sizes
from trainingkit.kernels.rotation import quantize_rotated

pytestmark = pytest.mark.skipif(not layers.has_avx2(), reason="needs AVX2")


@pytest.fixture(autouse=True, params=[1, 3])
def threads(request, monkeypatch):
    """Run each test on one thread, and in small chunks on three."""
    torch.set_num_threads(request.param)
    if request.param > 1:
        monkeypatch.setattr(layers, "CHUNK_ELEMENTS", 96)
        monkeypatch.setattr(tile_sizes, "CHUNK_ELEMENTS", 96)
    return request.param


def output_and_gradients(function, inputs, upstream):
    inputs = [each.double().requires_grad_() for each in inputs]
    output = function(*inputs)
    return output.detach(), *torch.autograd.grad(output, inputs, upstream.double())


def assert_all_close(actual, expected, tolerance=1e-5):
    for found, wanted in zip(actual, expected, strict=True):
        torch.testing.assert_close(found.double(), wanted, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("activation", ["silu", "gelu"])
def test_gate_matches_pytorch_over_the_whole_range(activation):
    activate = silu if activation == "silu" else lambda x: gelu(x, approximate="tanh")
    gate, up, upstream = torch.randn(3, 5, 96)[:, :, :48]
    gate[0] = torch.linspace(-120, 120, 48)
    gate[1, :3] = torch.tensor([0, -1e9, 1e9])
    expected = output_and_gradients(lambda x, y: activate(x) * y, (gate, up), upstream)
    assert_all_close([layers.gated_product(gate, up, activation)], expected[:1])
    assert_all_close(layers.gate_backward(upstream, gate, up, activation), expected)


def test_rms_norm_matches_pytorch():
    x, upstream = torch.randn(2, 3, 7, 96)[..., :48]
    x[0, 0] = 0
    weight = torch.randn(48)
    expected = output_and_gradients(lambda x: rms_norm(x, [48], weight.double(), 1e-2), [x], upstream)
    output, inverse = layers.rms_norm(x, weight, 1e-2)
    assert_all_close((output, layers.rms_norm_backward(upstream, x, weight, inverse)), expected)


@pytest.mark.parametrize("sign", [1, -1])
def test_rotary_embeddings_match_pytorch(sign):
    x = torch.randn(2, 3, 5, 64)
    cos, sin = torch.randn(2, 2, 1, 5, 64)
    expected = x * cos + sign * torch.cat((-x[..., 32:], x[..., :32]), -1) * sin
    assert_all_close([layers.rotate_halves(x, cos, *sin.chunk(2, -1), sign)], [expected.double()])


def test_rotated_values_can_be_modified_in_place():
    class Rotate(torch.autograd.Function):
        forward = staticmethod(lambda ctx, x, cos: layers.rotate_halves(x, cos, *cos.chunk(2, -1), 1))

    output = Rotate.apply(torch.ones(1, 2, 3, 32, requires_grad=True), torch.ones(1, 1, 3, 32))
    assert output.mul_(2).unique().tolist() == [0, 4]


def test_kernels_that_cannot_be_compiled_are_announced_and_not_used(monkeypatch):
    x = torch.ones(2, 16)
    assert layers.supports(x)
    monkeypatch.setattr(layers, "are_available", functools.cache(layers.are_available.__wrapped__))
    monkeypatch.setattr("trainingkit.kernels.numba.softmax.softmax", mock.Mock(side_effect=RuntimeError("no locator")))
    monkeypatch.setattr(layers, "LOG", log := mock.Mock())
    assert not layers.supports(x)
    assert str(log.warning.call_args.args[1]) == "no locator"


def test_softmax_of_a_large_vocabulary_matches_pytorch():
    logits = torch.randn(3, 150_000) * torch.tensor([[0.0], [3.0], [100.0]])
    logits[1, :9] = -torch.inf
    exact = logits.double()
    maxima, sums = layers.softmax_in_place(logits)
    torch.testing.assert_close(logits.double(), exact.softmax(1), rtol=2e-5, atol=1e-30)
    assert_all_close([maxima + sums.log()], [exact.logsumexp(1, keepdim=True)])


@pytest.mark.parametrize(("tokens", "rank"), [(0, 8), (1, 8), (37, 24)])
def test_low_rank_products_match_pytorch(tokens, rank):
    x = torch.randn(48, tokens).t()
    weight = torch.randn(rank, 48).t()
    factor = torch.randn(tokens, 2 * rank)[:, :rank]
    expected = x.double() @ weight.double(), factor.double().t() @ x.double()
    assert_all_close(layers.low_rank_products(x, weight, factor), expected)
    separate = layers.low_rank_products(x, weight=weight)[0], layers.low_rank_products(x, factor=factor)[1]
    assert_all_close(separate, expected)


@pytest.mark.parametrize(("heads", "key_heads", "dim", "scale"), [(6, 2, 32, 0.2), (2, 2, 16, 5.0), (3, 1, 80, 0.1)])
def test_attention_matches_pytorch_within_each_sample(heads, key_heads, dim, scale):
    queries, lengths = [1, 75, 24, 0, 30, 7], [1, 75, 24, 5, 49, 16]
    query, upstream = torch.randn(2, heads, sum(queries), dim).transpose(1, 2)
    key, value = torch.randn(2, key_heads, sum(lengths), dim).transpose(1, 2)

    def attend_to_sample(*rows):
        query, key, value = (each.transpose(0, 1) for each in rows)
        mask = torch.ones(len(rows[0]), len(rows[1]), dtype=torch.bool).tril(len(rows[1]) - len(rows[0]))
        return scaled_dot_product_attention(query, key, value, mask, scale=scale, enable_gqa=True).transpose(0, 1)

    def attend(query, key, value):
        return torch.cat(
            list(map(attend_to_sample, query.split(queries), key.split(lengths), value.split(lengths), strict=False))
        )

    arguments = query, key, value, layers.attention_spans(np.array(queries), np.array(lengths)), scale
    actual = layers.causal_attention(*arguments), *layers.causal_attention_backward(upstream, *arguments)
    for found, expected in zip(actual, output_and_gradients(attend, arguments[:3], upstream), strict=True):
        assert (found - expected).norm() <= 1e-5 * expected.norm()


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_nonfinite_inputs_give_nonfinite_outputs(value):
    x = torch.ones(3, 16)
    x[1, 2] = value
    ones = torch.ones(3, 1, 16)
    spans = layers.attention_spans(np.array([3]), np.array([3]))
    outputs = (
        layers.gated_product(x, ones[:, 0], "silu"),
        layers.rms_norm(x, ones[0, 0], 1e-6)[0],
        layers.causal_attention(x[:, None], ones, ones, spans, 1.0)[:, 0],
    )
    for output in outputs:
        assert output.isfinite().all(1).tolist() == [True, False, True]


def test_kernels_need_whole_vectors_of_fp32_and_all_threads(threads, monkeypatch):
    x = torch.ones(2, 32)
    assert layers.supports(x)
    assert not any(layers.supports(x, each) for each in (x.bfloat16(), x[:, :24], x.to("meta")))
    monkeypatch.setattr(layers, "_has_gnu_openmp", lambda: False)
    assert layers.supports(x) == (threads == 1)


def test_kernels_with_scratch_memory_give_the_bits_of_one_thread():
    """The inputs are large enough for the threads to overlap."""
    lengths = np.array([200, 310, 90])
    query, upstream = torch.randn(2, 600, 6, 64)
    key, value = torch.randn(2, 600, 2, 64)
    arguments = query, key, value, layers.attention_spans(lengths, lengths), 0.1
    rows = torch.randn(4000, 512)

    def run():
        attention = layers.causal_attention(*arguments), *layers.causal_attention_backward(upstream, *arguments)
        return *attention, *quantize_rotated(rows, rows[0])

    actual = run()
    torch.set_num_threads(1)
    assert all(map(torch.equal, actual, run(), strict=False))


def test_softmax_of_bf16_logits_is_that_of_fp64_after_rounding():
    logits = (torch.randn(4, 50_000) * torch.tensor([[0.0], [3.0], [100.0], [1.0]])).bfloat16()
    logits[1, :9] = -torch.inf
    exact = logits.double()
    maxima, sums = layers.sum_exponentials(logits)
    normalizers = maxima + sums.log()
    assert_all_close([normalizers], [exact.logsumexp(1, keepdim=True)])
    normalizers[3] = torch.inf
    layers.exponentiate_in_place(logits, normalizers)
    torch.testing.assert_close(logits[:3].double(), exact[:3].softmax(1), rtol=1.05 * 2**-8, atol=1e-30)
    assert not logits[3].any()


def test_adding_bf16_to_fp32_matches_pytorch():
    total, addend = torch.randn(700, 48), torch.randn(700, 48).bfloat16()
    expected = total + addend
    layers.add_bf16_in_place(total, addend)
    assert torch.equal(total, expected)
