"""The exchange's building blocks: header, communicator, layout, residuals, weight factors and clock."""

from __future__ import annotations

import math
import struct
from fractions import Fraction

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from hypothesis import strategies as st

from ranks import Context, Pool
from trainingkit.codec import Codec
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.messages import HEADER_BYTES, mean_factors, read_header, read_headers, write_header
from trainingkit.exchange.parts import Layout, Residuals
from trainingkit.exchange.timing import KINDS, StageClock

FP32 = st.floats(width=32, min_value=0.0, allow_infinity=False)


@settings(deadline=None, max_examples=200)
@given(finite=st.booleans(), weight=FP32, rest=st.binary(max_size=9))
def test_header_round_trips_without_touching_the_payload(finite: bool, weight: float, rest: bytes) -> None:
    message = torch.tensor(list(b"\xaa" * HEADER_BYTES + rest), dtype=torch.uint8)
    write_header(message, finite=finite, weight=weight)
    assert read_header(message) == (finite, weight)
    assert bytes(message[HEADER_BYTES:].tolist()) == rest


def test_header_has_the_documented_byte_layout() -> None:
    message = torch.zeros(HEADER_BYTES, dtype=torch.uint8)
    write_header(message, finite=False, weight=1.5)
    assert bytes(message.tolist()) == b"\x01\x00\x00\x00" + struct.pack("<f", 1.5)


@settings(deadline=None, max_examples=200)
@given(elements=st.integers(0, 100_000), owners=st.integers(1, 64), granule=st.sampled_from([1, 8, 64, 4096]))
def test_layout_covers_all_elements_with_equal_aligned_shards(elements: int, owners: int, granule: int) -> None:
    layout = Layout(elements, owners, granule)
    assert layout.shard % granule == 0 and layout.shard > 0
    assert layout.padded == layout.shard * owners >= elements
    assert layout.shard == granule or (layout.shard - granule) * owners < elements, "no granule more than needed"


@settings(deadline=None, max_examples=25)
@given(
    elements=st.integers(1, 12_000),
    owners=st.integers(1, 8),
    spec=st.sampled_from(["all|int4(block=64)", "all|bf16", "topk(density=0.05, chunk=512)|int4"]),
)
def test_encoded_shard_is_a_slice_of_the_full_message(elements: int, owners: int, spec: str) -> None:
    codec = Codec(spec)
    layout = Layout(elements, owners, codec.granule)
    x = torch.randn(layout.padded, generator=torch.Generator().manual_seed(elements))
    whole, size = _encode(codec, x), codec.message_bytes(layout.shard)
    for owner in range(owners):
        shard = x[owner * layout.shard : (owner + 1) * layout.shard]
        assert torch.equal(_encode(codec, shard), whole[owner * size : (owner + 1) * size])


def _encode(codec: Codec, x: torch.Tensor) -> torch.Tensor:
    message = torch.zeros(codec.message_bytes(x.numel()), dtype=torch.uint8)
    codec.encode(x, None, message, torch.empty_like(x))
    return message


def test_commit_swaps_local_residuals_only_if_the_rank_contributed() -> None:
    residuals = Residuals.zeros(Layout(10, 2, 4))
    assert residuals.reply is not None and residuals.reply_next is not None
    own, own_next, answer, reply_next = residuals.own, residuals.own_next, residuals.reply, residuals.reply_next
    residuals.commit(counted=False)
    assert residuals.own is own and residuals.reply is reply_next
    residuals.commit()
    assert residuals.own is own_next and residuals.reply is answer
    assert Residuals.zeros(Layout(10, 1, 4)).reply is None


@settings(deadline=None, max_examples=200)
@given(st.lists(st.integers(0, 10_000), min_size=1, max_size=9))
def test_factors_are_weights_normalized_to_mean_one(weights: list[int]) -> None:
    factors = mean_factors([float(weight) for weight in weights])
    if len(set(weights)) == 1:
        assert factors == [1.0] * len(weights)
        return
    for factor, weight in zip(factors, weights, strict=True):
        assert math.isclose(factor, Fraction(len(weights) * weight, sum(weights)), rel_tol=1e-15)


def test_headers_combine_into_one_finite_flag_and_factors() -> None:
    def round_trip_headers(*headers: tuple[bool, float]) -> tuple[bool, list[float]]:
        rows = torch.zeros(len(headers), HEADER_BYTES + 3, dtype=torch.uint8)
        for row, (finite, weight) in zip(rows, headers, strict=True):
            write_header(row, finite=finite, weight=weight)
        return read_headers(rows)

    assert round_trip_headers((True, 1.0), (True, 3.0)) == (True, [0.5, 1.5])
    assert round_trip_headers((True, 1.0), (False, 3.0)) == (False, [0.5, 1.5])
    assert round_trip_headers((True, 1.0), (False, 0.0)) == (True, [2.0, 0.0])
    assert round_trip_headers((True, 0.0), (False, 0.0)) == (False, [1.0, 1.0])


def run_collectives(context: Context) -> tuple[list[list[int]], list[list[int]], int]:
    communicator = Communicator(dist.new_group(backend="gloo"))
    ranks, rank = context.world_size, context.rank
    sent = torch.tensor([[10 * rank + to] * 5 for to in range(ranks)], dtype=torch.uint8)
    crossed, gathered = torch.zeros_like(sent), torch.zeros(ranks, 7, dtype=torch.uint8)
    communicator.all_to_all(crossed, sent).wait()
    communicator.all_gather(gathered, torch.full((7,), rank, dtype=torch.uint8)).wait()
    return crossed.tolist(), gathered.tolist(), communicator.sent_bytes


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_communicator_exchanges_gathers_and_counts_bytes(pool: Pool, ranks: int) -> None:
    for rank, (crossed, gathered, sent_bytes) in enumerate(pool.run(run_collectives, ranks)):
        assert crossed == [[10 * source + rank] * 5 for source in range(ranks)]
        assert gathered == [[source] * 7 for source in range(ranks)]
        assert sent_bytes == (ranks - 1) * (5 + 7)


def test_clock_counts_overlapping_threads_once() -> None:
    clock = StageClock()
    clock.add("encode", 0.0, 4.0)
    clock.add("encode", 1.0, 2.0)
    clock.add("decode", 3.0, 9.0)
    clock.add("wire", 1.0, 12.0)
    clock.add("wire", 2.0, 5.0)
    hidden, exposed = clock.split(3.5)
    assert hidden == {"encode": 3.5, "decode": 0.5, "wire": 2.5}
    assert exposed == {"encode": 0.5, "decode": 5.0, "wire": 3.0}, "each second once; wire is what nothing else covers"
    clock.reset()
    assert clock.split(0.0) == (dict.fromkeys(KINDS, 0.0),) * 2


INTERVALS = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 40), st.integers(0, 15)), max_size=12)


@settings(deadline=None, max_examples=200)
@given(stages=INTERVALS, at=st.integers(0, 60))
def test_clock_matches_a_brute_force_count(stages: list[tuple[str, int, int]], at: int) -> None:
    clock = StageClock()
    for kind, begin, length in stages:
        clock.add(kind, float(begin), float(begin + length))
    busy = {kind: {s for k, b, n in stages if k == kind for s in range(b, b + n)} for kind in KINDS}
    hidden, exposed = clock.split(float(at))
    assert hidden == {kind: len([s for s in busy[kind] if s < at]) for kind in KINDS}
    taken: set[int] = set()
    for kind in KINDS:
        mine = {s for s in busy[kind] if s >= at} - taken
        assert exposed[kind] == len(mine)
        taken |= mine
