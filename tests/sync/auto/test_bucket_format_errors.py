"""Per-bucket formats: error estimates match fresh samples, and the choice is near the brute-force optimum."""

from __future__ import annotations

import itertools
import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.codec import Codec, message_bytes
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.bucket_formats import (
    CANDIDATES,
    CRESTS,
    ERRORS,
    INT2,
    SPREADS,
    BucketErrors,
    block_statistics,
    check_adaptive,
    choose_formats,
    interpolate,
    supports_bucket_formats,
    total_bytes,
    total_expected_error,
)
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.format_candidates import format_candidates

INT3, INT4, INT8 = (f"all|int{bits}(block=64)" for bits in (3, 4, 8))
E4M3 = "all|fp8(block=64, format=e4m3)"
VALUES = 1 << 16
BOUND, TERNARY_BOUND, ROWS_BOUND = 1.2, 1.35, 3.0
"""The estimate is within such a factor of the true error: from what other codecs left, from what `int2` left, and from
what it left of blocks whose sizes differ, which it tells least of."""
TOP_K_BOUND = 3.0


def draw_values(kind: str, seed: int) -> torch.Tensor:
    """Draw `VALUES` fp32 values from the named distribution."""
    torch.manual_seed(seed)
    normal, uniform = torch.randn(VALUES), torch.rand(VALUES) * 2 - 1
    kinds = {
        "even": uniform,
        "bell": normal,
        "laplace": uniform.sign() * -torch.log(torch.rand(VALUES)),
        "student, 5 degrees": torch.distributions.StudentT(5.0).sample((VALUES,)),
        "rows of many sizes": normal * torch.exp(0.8 * torch.randn(VALUES // 64)).repeat_interleave(64),
        "elements of many sizes": normal * torch.exp(0.8 * torch.randn(VALUES)),
        "heavy": normal * torch.exp(1.5 * torch.randn(VALUES)),
    }
    return kinds[kind]


KINDS = ("even", "bell", "laplace", "student, 5 degrees", "rows of many sizes", "elements of many sizes", "heavy")


def encode_and_decode(values: torch.Tensor, spec: str) -> torch.Tensor:
    codec = Codec(spec)
    message, out = torch.zeros(codec.message_bytes(len(values)), dtype=torch.uint8), torch.zeros(len(values))
    assert codec.encode(values, None, message, None)
    codec.decode(message, out)
    return out


def bucket_errors(energy: float, crest: float, elements: int) -> BucketErrors:
    return BucketErrors(
        energy,
        crest,
        interpolate(crest, CRESTS, SPREADS),
        {codec: message_bytes(codec, elements) for codec in CANDIDATES},
    )


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("present", CANDIDATES)
def test_error_estimate_matches_fresh_samples(kind: str, present: str) -> None:
    seen = block_statistics(encode_and_decode(draw_values(kind, 1), present).view(-1, 256)).before_encoding(present)
    guess = BucketErrors.from_sample(seen, VALUES, dict.fromkeys(CANDIDATES, 0))
    fresh = draw_values(kind, 2)
    square = float(fresh.double().square().sum())
    bound = BOUND if present != INT2 else ROWS_BOUND if kind == "rows of many sizes" else TERNARY_BOUND
    for codec in CANDIDATES:
        true = float((fresh - encode_and_decode(fresh, codec)).double().square().sum()) / square
        told = guess.error(codec) / guess.energy
        assert true / bound < told < true * bound, f"{codec}: {told:.3g} for {true:.3g}"


def test_bucket_statistics_match_their_formulas() -> None:
    blocks = draw_values("laplace", 3)[: 7 * 256].view(7, 256)
    seen = block_statistics(blocks)
    exact = blocks.double()
    assert math.isclose(seen.energy, float(exact.square().sum()), rel_tol=1e-12)
    assert math.isclose(seen.peaks, 64 * float(exact.view(-1, 64).abs().amax(1).square().sum()), rel_tol=1e-12)
    assert math.isclose(seen.spread, float(exact.abs().sum(1).square().sum()) / 256, rel_tol=1e-12)
    assert seen.count == 7 * 256
    assert block_statistics(torch.zeros(0, 256)).count == 0


def test_bucket_statistics_are_independent_of_thread_count() -> None:
    blocks, threads = draw_values("heavy", 4).view(-1, 256), torch.get_num_threads()
    seen = []
    for count in (1, 2):
        torch.set_num_threads(count)
        seen.append(block_statistics(blocks))
    torch.set_num_threads(threads)
    assert seen[0] == seen[1]


numbers = st.lists(st.tuples(st.floats(1e-6, 1e6), st.floats(1.0, 64.0), st.integers(1, 40)), min_size=1, max_size=9)


@settings(deadline=None, max_examples=60)
@given(numbers, st.sampled_from(CANDIDATES), st.randoms(use_true_random=False))
def test_format_choice_keeps_the_byte_budget_and_never_raises_the_error(rows, base, random) -> None:
    buckets = [bucket_errors(energy, crest, 256 * blocks) for energy, crest, blocks in rows]
    before = [random.choice(CANDIDATES) for _ in buckets]
    found = choose_formats(buckets, base, before)
    same = [base] * len(buckets)
    assert total_bytes(buckets, found) <= total_bytes(buckets, same)
    kept = before if total_bytes(buckets, before) <= total_bytes(buckets, same) else same
    assert total_expected_error(buckets, found) <= total_expected_error(buckets, kept)


@settings(deadline=None, max_examples=25)
@given(
    st.lists(st.tuples(st.floats(1e-3, 1e3), st.floats(3.0, 40.0)), min_size=2, max_size=4), st.sampled_from(CANDIDATES)
)
def test_format_choice_is_near_optimal(rows, base) -> None:
    """The choice is within about 3% of the optimum for a budget that is smaller by one format upgrade."""
    elements = 1024
    buckets = [bucket_errors(energy, crest, elements) for energy, crest in rows]
    same = [base] * len(buckets)
    found = total_expected_error(buckets, choose_formats(buckets, base, same))
    spare = message_bytes(INT8, elements) - message_bytes(INT4, elements)
    within = total_bytes(buckets, same) - spare
    fitting = [c for c in itertools.product(CANDIDATES, repeat=len(buckets)) if total_bytes(buckets, c) <= within]
    assert found <= min((total_expected_error(buckets, c) for c in fitting), default=math.inf) / 0.97


def test_buckets_with_larger_gradients_get_more_bits() -> None:
    """The number of bits grows with a bucket's gradient magnitude and crest factor."""
    large, even, small = bucket_errors(4.0, 12.0, 4096), bucket_errors(1.0, 2.9, 4096), bucket_errors(0.05, 2.9, 4096)
    assert choose_formats([large, even, small], INT3, [INT3] * 3) == [INT4, INT3, INT2]
    far, near = bucket_errors(1.0, 17.0, 4096), bucket_errors(0.5, 2.9, 4096)
    assert choose_formats([far, near], INT3, [INT3] * 2) == [INT4, INT2]
    assert choose_formats([bucket_errors(1.0, 2.9, 4096), near], INT3, [INT3] * 2) == [INT3, INT3]


def test_far_larger_gradients_get_eight_bits() -> None:
    buckets = [bucket_errors(100.0, 7.0, 4096), bucket_errors(1.0, 7.0, 4096), bucket_errors(0.01, 7.0, 4096)]
    assert choose_formats(buckets, INT4, [INT4] * 3) == [INT8, INT2, INT2]


def test_similar_buckets_keep_the_base_format() -> None:
    """Moving from int4 to int8 doubles the bytes, which a higher crest factor alone does not justify."""
    for base in (INT3, INT4, INT8):
        buckets = [bucket_errors(1.0, crest, 4096) for crest in (2.9, 4.7, 7.0, 12.0, 24.0)]
        assert choose_formats(buckets, base, [base] * 5) == [base] * 5


def test_formats_change_only_for_a_gain_or_to_fit_the_budget() -> None:
    alike = [bucket_errors(1.0, 7.0, 4096), bucket_errors(1.01, 7.1, 4096)]
    assert choose_formats(alike, INT4, [INT4, INT4]) == [INT4, INT4]
    assert choose_formats(alike, INT4, [INT8, INT8]) == [INT4, INT4], "what does not fit cannot stay"


def test_fp8_replaces_int8_only_at_high_crest_factors() -> None:
    """A block of 64 values has a crest factor of at most 64, and fp8 has the smaller error only near that limit."""
    assert all(
        interpolate(c, CRESTS, ERRORS[INT8]) < interpolate(c, CRESTS, ERRORS[E4M3]) for c in (2.9, 12.0, 32.3, 42.7)
    )
    assert choose_formats([bucket_errors(1.0, 60.0, 4096)], INT8, [INT8]) == [E4M3]
    assert choose_formats([bucket_errors(1.0, 12.0, 4096)], INT8, [INT8]) == [INT8]


def test_only_normalized_candidate_levels_support_bucket_formats() -> None:
    topk = check_adaptive("topk(0.05)|int4", normalise=True)
    assert all(supports_bucket_formats(Level(codec, normalise=True)) for codec in (*CANDIDATES, topk))
    assert not any(supports_bucket_formats(Level(codec)) for codec in (*CANDIDATES, topk, "none"))
    assert not supports_bucket_formats(Level("all|bf16", normalise=True))
    assert check_adaptive("all|int4", normalise=True) == INT4


@pytest.mark.long
@pytest.mark.parametrize("kind", ["bell", "laplace"])
@pytest.mark.parametrize("density", [1 / 64, 1 / 16])
def test_top_k_error_estimate_matches_the_selected_values(kind: str, density: float) -> None:
    chunks = draw_values(kind, 0).view(-1, 4096)
    indices = chunks.abs().topk(round(density * 4096)).indices
    selected = torch.zeros_like(chunks).scatter(1, indices, chunks.gather(1, indices)).flatten()
    bucket = BucketErrors(float(selected.square().sum()), crest=64.0, spread=0.0, costs={})
    for codec in format_candidates(check_adaptive(f"topk({density})|int4", normalise=True)):
        error = float((encode_and_decode(chunks.flatten(), codec) - selected).square().sum())
        assert 1 / TOP_K_BOUND < bucket.error(codec) / error < TOP_K_BOUND, codec


@pytest.mark.parametrize("codec", ["topk(0.05)|bf16", "lowrank|int4", "all|bf16", "all|int4(block=128)"])
def test_adaptive_formats_refuse_unsupported_codecs(codec: str) -> None:
    with pytest.raises(ConfigError, match="does not work with this codec") as caught:
        check_adaptive(codec, normalise=True)
    assert "sync.adaptive" in str(caught.value)
    assert INT4 in str(caught.value)


def test_adaptive_formats_require_normalization() -> None:
    with pytest.raises(ConfigError, match=r"needs sync\.normalise") as caught:
        check_adaptive("all|int3", normalise=False)
    assert "sync.normalise = true" in str(caught.value)
