"""The codec contract, for every registered selection and quantizer on every available kernel."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.codec import Codec
from trainingkit.codec.packings import PACKINGS
from trainingkit.codec.quantizers import QUANTIZERS
from trainingkit.codec.selections import SELECTIONS
from trainingkit.kernels import KERNELS

COMPILED = [f"all|{q}" for q in QUANTIZERS.names()] + [f"{s}|int4" for s in SELECTIONS.names() if s != "all"]
COMPILED += [f"topk(0.07)|fp32|{p}" for p in PACKINGS.names()] + [f"all|int2(block={b})" for b in (8, 64, 200, 4096)]
COMPILED += ["all|int4(block=8)", "all|int8(block=200)", "all|int3(block=24)", "all|fp8(block=8, format=e5m2)"]
COMPILED += ["topk(0.3, chunk=50)|int4(block=8)|elias_fano", "topk(0.01, chunk=65536)|int4"]
COMPILED += ["topk(1.0, chunk=1)|fp32|bits", "topk(1.0, chunk=128)|fp32", "topk(0.015625)|int2"]
"""Every selection, quantizer and packing. Numba takes up to ten seconds for each combination."""
PAIRS = [f"{s}|{q}" for s in SELECTIONS.names() if s != "lowrank" for q in QUANTIZERS.names()]
REST = [spec for spec in PAIRS if spec not in COMPILED] + [f"topk(0.07)|int4|{p}" for p in PACKINGS.names()]
REST += ["topk(0.3, chunk=50)|int4(block=8)", "topk(1.0, chunk=1)|bf16", "topk(0.01, chunk=65536)|int8"]
REST += ["topk(1.0, chunk=128)|int4"]
"""The other combinations: here by the reference, and compiled among the slow tests."""
SPECS = [*COMPILED, *(pytest.param(spec, marks=pytest.mark.slow) for spec in REST)]
ABLE = [name for name in KERNELS.names() if KERNELS.get(name).missing() is None]
SIZES = [0, 1, 2, 7, 63, 64, 65, 200, 1000, 4095, 4096, 4097, 9001]
KINDS = ["normal", "denormal", "tiny", "huge", "zeros", "ties", "heavy", "sparse"]
LARGEST = torch.finfo(torch.float32).max
modest = settings(max_examples=12, deadline=None)


def draw_values(kind: str, n: int, seed: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    normal = torch.randn(n, generator=generator)
    if kind == "ties":
        return torch.randint(-2, 3, (n,), generator=generator) * 0.5
    if kind == "heavy":
        return torch.ldexp(normal, torch.randint(-140, 120, (n,), generator=generator))
    if kind == "sparse":
        return normal * (torch.rand(n, generator=generator) < 0.02)
    if kind == "huge":
        return (normal * LARGEST).clamp(-LARGEST, LARGEST)
    return normal * {"normal": 1.0, "denormal": 1e-42, "tiny": 1e-37, "zeros": 0.0}[kind]


def bits(tensor: torch.Tensor) -> torch.Tensor:
    """View fp32 values as int32, for bitwise comparison."""
    return tensor.view(torch.int32)


def encode(codec: Codec, x: torch.Tensor, residual: torch.Tensor | None):
    """Encode into prefilled buffers. Return the finite flag, the message and the new residual."""
    message = torch.full((codec.message_bytes(x.numel()),), 0xA5, dtype=torch.uint8)
    new_residual = torch.full_like(x, 3.0)
    return codec.encode(x, residual, message, new_residual), message, new_residual


def decode(codec: Codec, message: torch.Tensor, n: int) -> torch.Tensor:
    out = torch.full((n,), -5.0)
    codec.decode(message, out)
    return out


inputs = {"kind": st.sampled_from(KINDS), "n": st.sampled_from(SIZES), "seed": st.integers(0, 10**6)}


@pytest.mark.parametrize(("spec", "kernel"), [(s, "auto") for s in COMPILED] + [(s, "torch") for s in REST])
@modest
@given(**inputs)
def test_decoded_plus_residual_is_the_input(spec, kernel, kind, n, seed):
    x, residual = draw_values(kind, n, seed), draw_values(kind, n, seed + 1) * 0.25
    if kind == "huge":
        residual = residual * 0
    kept = x.clone(), residual.clone()
    codec = Codec(spec, kernel=kernel)
    finite, message, new_residual = encode(codec, x, residual)
    assert finite
    said = decode(codec, message, n)
    assert torch.equal(new_residual, x + residual - said)
    if codec.spec.quantiser.exact:
        assert torch.equal(said + new_residual, x + residual)
    else:
        lost = x.add(residual).double() - said.double() - new_residual.double()
        assert (lost.abs() <= 2.0**-24 * new_residual.abs().double()).all()
    assert torch.equal(bits(x), bits(kept[0])) and torch.equal(bits(residual), bits(kept[1]))


@pytest.mark.parametrize("spec", SPECS)
@modest
@given(**inputs, weight=st.floats(-2, 2, width=32), with_residual=st.booleans())
def test_all_kernels_give_the_same_bits(spec, kind, n, seed, weight, with_residual):
    x, base = draw_values(kind, n, seed), draw_values("normal", n, seed + 2)
    residual = draw_values("normal", n, seed + 1) if with_residual else None
    results = []
    for name in ABLE:
        codec = Codec(spec, kernel=name)
        finite, message, new_residual = encode(codec, x, residual)
        weighted, summed = torch.empty(n), base.clone()
        codec.decode(message, weighted, weight=weight)
        codec.decode(message, summed, weight=weight, accumulate=True)
        results.append((finite, message, bits(new_residual), bits(weighted), bits(summed)))
    for other in results[1:]:
        assert other[0] == results[0][0]
        assert all(torch.equal(a, b) for a, b in zip(results[0][1:], other[1:], strict=True))


@pytest.mark.parametrize("kernel", ABLE)
@pytest.mark.parametrize("spec", SPECS)
@settings(max_examples=6, deadline=None)
@given(n=st.sampled_from(SIZES[1:]), bad=st.sampled_from([float("nan"), float("inf"), -float("inf")]), data=st.data())
def test_non_finite_input_is_flagged_and_the_message_stays_valid(spec, kernel, n, bad, data):
    x = draw_values("normal", n, n)
    for _ in range(data.draw(st.integers(1, 3))):
        x[data.draw(st.integers(0, n - 1))] = bad
    codec = Codec(spec, kernel=kernel)
    finite, message, _ = encode(codec, x, torch.zeros(n))
    again = encode(Codec(spec, kernel="torch"), x, torch.zeros(n))
    assert not finite and not again[0]
    assert torch.equal(message, again[1])
    assert decode(codec, message, n).isfinite().all()


@pytest.mark.parametrize("spec", SPECS)
@modest
@given(kind=st.sampled_from(KINDS), parts=st.lists(st.integers(0, 3), min_size=1, max_size=4), seed=st.integers(0, 999))
def test_slice_messages_concatenate_to_the_full_message(spec, kind, parts, seed):
    codec = Codec(spec)
    granule = max(codec.granule, 1)
    sizes = [part * granule for part in parts if part * granule < 70000] + [granule // 3]
    x = draw_values(kind, sum(sizes), seed)
    _, whole, whole_residual = encode(codec, x, None)
    pieces = [encode(codec, piece, None) for piece in x.split(sizes)]
    assert torch.equal(torch.cat([message for _, message, _ in pieces]), whole)
    assert torch.equal(torch.cat([residual for _, _, residual in pieces]), whole_residual)
    start = sum(sizes[:-1])
    tail = whole[codec.byte_offset(start) :]
    assert torch.equal(decode(codec, tail, sizes[-1]), decode(codec, whole, len(x))[start:])


@pytest.mark.parametrize("spec", SPECS)
def test_omitting_the_output_residual_keeps_the_message(spec):
    for kernel in ABLE:
        codec, x = Codec(spec, kernel=kernel), draw_values("normal", 5000, 1)
        _, message, _ = encode(codec, x, x * 0.5)
        alone = torch.zeros_like(message)
        assert codec.encode(x, x * 0.5, alone, None)
        assert torch.equal(alone, message)


@pytest.mark.parametrize("kernel", ABLE)
def test_topk_selection_matches_torch_topk(kernel):
    x = draw_values("normal", 4096 * 3, 8)
    codec = Codec("topk(0.05)|fp32", kernel=kernel)
    _, message, _ = encode(codec, x, None)
    kept = decode(codec, message, len(x)).view(3, 4096)
    rows = x.view(3, 4096)
    expected = torch.zeros_like(rows)
    best = rows.abs().topk(205, dim=1).indices
    assert torch.equal(kept, expected.scatter(1, best, rows.gather(1, best)))


@pytest.mark.parametrize("kernel", ABLE)
def test_equal_magnitudes_are_kept_by_lowest_index(kernel):
    x = torch.tensor([1.0, -1.0] * 50)
    codec = Codec("topk(0.1, chunk=100)|fp32", kernel=kernel)
    _, message, _ = encode(codec, x, None)
    assert decode(codec, message, 100).nonzero().flatten().tolist() == list(range(10))


def test_residual_carries_small_values_until_they_are_sent():
    codec = Codec("topk(0.02, chunk=100)|int4|elias_fano")
    x, residual, total = draw_values("normal", 1000, 3), torch.zeros(1000), torch.zeros(1000, dtype=torch.float64)
    for _ in range(200):
        _, message, residual = encode(codec, x, residual)
        total += decode(codec, message, 1000)
    assert ((total / 200 - x).abs() < 0.02 * x.abs().max() * 100 / 2 / 10).all()
