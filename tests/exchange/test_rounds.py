"""The exchanges match a reference implementation that loops over ranks and shards."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist

from ranks import Context, Pool
from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec
from trainingkit.exchange import EXCHANGES, pick_exchange
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit.exchange.parts import Layout, Part, Piece, Residuals, Values
from trainingkit.exchange.timing import StageClock

GRANULE = 4096
STEPS = 3


@dataclass(frozen=True)
class Case:
    """Describes a test case: the exchange, the element counts, each step's codec and the ranks' weights."""

    exchange: str
    squeezed: int
    exempt: int
    specs: tuple[str, ...]
    weights: tuple[float, ...] = (1.0,)


INT4, INT8, TOPK = "all|int4(block=64)", "all|int8(block=64)", "topk(density=0.05, chunk=4096)|int4"
SPECS = [(INT4,) * STEPS, (TOPK,) * STEPS, (INT8, TOPK, INT4)]
SIZES = [(1, 0), (0, 5), (4097, 64), (40_001, 333)]
CASES = [
    Case(exchange, squeezed, exempt, SPECS[(index + shift) % 3], (1.0,) if index % 2 else (3.0, 5.0, 1.0))
    for shift, exchange in enumerate(("sharded", "gather"))
    for index, (squeezed, exempt) in enumerate(SIZES)
]


def make_inputs(case: Case, rank: int, step: int) -> list[torch.Tensor]:
    """Return a rank's random inputs for the compressed part and the exempt part."""
    generator = torch.Generator().manual_seed(10_000 * step + 100 * rank + case.squeezed % 97)
    sizes = (case.squeezed, case.exempt)
    return [torch.randn(n, generator=generator) * 10.0 ** (step - rank % 3) for n in sizes]


def rank_weight(case: Case, rank: int) -> float:
    return case.weights[rank % len(case.weights)]


def make_parts(
    case: Case, owners: int, codec: Codec, carried: list[tuple[Layout, torch.Tensor, Residuals]]
) -> list[Part]:
    """Build a round's two parts, one compressed with `codec` and one sent in bf16."""
    codecs = [codec, Codec("all|bf16")]
    return [
        Part(each, layout, split_into_pieces(values, layout), owed)
        for each, (layout, values, owed) in zip(codecs, carried, strict=True)
    ]


def split_into_pieces(values: torch.Tensor, layout: Layout) -> Values:
    """Split the values into up to three pieces at granule boundaries."""
    cuts = sorted({0, layout.granule, (layout.padded // layout.granule // 2 + 1) * layout.granule, layout.padded})
    cuts = [cut for cut in cuts if cut <= layout.padded]
    return Values([Piece(start, values[start:stop]) for start, stop in itertools.pairwise(cuts)])


def run_cases(context: Context, cases: Sequence[Case]) -> list[list[list[torch.Tensor]]]:
    """Return the exchanged means for each case and step."""
    communicators = [Communicator(dist.new_group(backend="gloo")) for _ in range(2)]
    return [_run_case(context, case, communicators) for case in cases]


def _run_case(context: Context, case: Case, communicators: Sequence[Communicator]) -> list[list[torch.Tensor]]:
    kind = EXCHANGES.get(case.exchange)
    owners = kind.role(communicators).shards
    layouts = [Layout(case.squeezed, owners, GRANULE), Layout(case.exempt, owners, 1)]
    carried = [(layout, torch.zeros(layout.padded), Residuals.zeros(layout)) for layout in layouts]
    found = []
    for step in range(STEPS):
        parts = make_parts(case, owners, Codec(case.specs[step]), carried)
        wholes = [values for _, values, _ in carried]
        round_ = kind(parts, communicators, lambda: rank_weight(case, context.rank), StageClock())
        for whole, values in zip(wholes, make_inputs(case, context.rank, step), strict=True):
            whole[: values.numel()] = values
        sent = sum(each.sent_bytes for each in communicators)
        for stage in round_.stages:
            stage()
        assert round_.finite and round_.counted
        _check_bytes(case, context.world_size, sum(each.sent_bytes for each in communicators) - sent)
        for part, whole in zip(parts, wholes, strict=True):
            assert not whole[part.layout.elements :].any(), "padding stays zero"
            part.residuals.commit()
        found.append([whole[: part.layout.elements].clone() for part, whole in zip(parts, wholes, strict=True)])
    return found


def _check_bytes(case: Case, ranks: int, sent: int) -> None:
    """Check the fixed message sizes: 2 (N-1) messages of a shard, or N-1 of the whole tensor."""
    sizes = {Codec(spec).message_bytes(GRANULE) for spec in case.specs}
    per_rank = 2 if case.exchange == "sharded" else 1
    assert sent % (per_rank * (ranks - 1)) == 0
    message = sent // (per_rank * (ranks - 1))
    owners = ranks if case.exchange == "sharded" else 1
    chunks = max(1, -(-case.squeezed // (GRANULE * owners)))
    exempt = max(1, -(-case.exempt // owners))
    assert message in {HEADER_BYTES + chunks * size + 2 * exempt for size in sizes}


class Reference:
    """A single-process reference implementation of both exchanges, using the torch kernels."""

    def __init__(self, n: int, ranks: int, owners: int, granule: int) -> None:
        self.ranks, self.owners = ranks, owners
        self.shard = granule
        while self.shard * owners < n:
            self.shard += granule
        self.own = [[torch.zeros(self.shard) for _ in range(owners)] for _ in range(ranks)]
        self.owed = [torch.zeros(self.shard) for _ in range(owners)]

    def step(self, codec: Codec, inputs: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
        """Return the compressed, weighted mean of the ranks' inputs, and update the residuals."""
        mean = torch.zeros(self.owners, self.shard)
        total = sum(weights)
        for owner in range(self.owners):
            for rank in range(self.ranks):
                x = torch.zeros(self.owners * self.shard)
                x[: inputs[rank].numel()] = inputs[rank]
                said, self.own[rank][owner] = _round_trip(codec, x.view(self.owners, -1)[owner], self.own[rank][owner])
                factor = 1.0 if len(set(weights)) == 1 else self.ranks * weights[rank] / total
                mean[owner] += said * torch.tensor(factor, dtype=torch.float32)
            mean[owner] *= 1.0 / self.ranks
            if self.owners > 1:
                mean[owner], self.owed[owner] = _round_trip(codec, mean[owner].clone(), self.owed[owner])
        return mean.flatten()[: inputs[0].numel()]


def _round_trip(codec: Codec, x: torch.Tensor, residual: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    message = torch.zeros(codec.message_bytes(x.numel()), dtype=torch.uint8)
    said, owed = torch.zeros_like(x), torch.zeros_like(x)
    codec.encode(x, residual, message, owed)
    codec.decode(message, said)
    return said, owed


def compute_reference_means(case: Case, ranks: int) -> list[list[torch.Tensor]]:
    owners = ranks if case.exchange == "sharded" else 1
    references = [Reference(case.squeezed, ranks, owners, GRANULE), Reference(case.exempt, ranks, owners, 1)]
    weights = [rank_weight(case, rank) for rank in range(ranks)]
    found = []
    for step in range(STEPS):
        codecs = [reference_codec(case.specs[step]), reference_codec("all|bf16")]
        inputs = zip(*(make_inputs(case, rank, step) for rank in range(ranks)), strict=True)
        found.append(
            [
                reference.step(codec, given, weights)
                for reference, codec, given in zip(references, codecs, inputs, strict=True)
            ]
        )
    return found


@functools.cache
def reference_codec(spec: str) -> Codec:
    return Codec(spec, kernel="torch")


@pytest.mark.parametrize("ranks", [2, 3, 5, *(pytest.param(n, marks=pytest.mark.slow) for n in (4, 8))])
@pytest.mark.long_variants
def test_mean_matches_the_reference_bitwise_on_all_ranks(pool: Pool, ranks: int) -> None:
    ended = pool.run(run_cases, ranks, CASES)
    for index, case in enumerate(CASES):
        wanted = compute_reference_means(case, ranks)
        for rank in range(ranks):
            for step in range(STEPS):
                for got, want in zip(ended[rank][index][step], wanted[step], strict=True):
                    assert torch.equal(got, want), f"{case}, rank {rank}, step {step}"


def test_exchange_is_all_gather_for_two_ranks_and_sharded_for_more() -> None:
    assert [pick_exchange(ranks) for ranks in (2, 3, 4, 64)] == ["gather", "sharded", "sharded", "sharded"]


@pytest.mark.parametrize(
    ("islands", "wanted"),
    [
        ([[0, 1], [2, 3]], "hierarchical"),
        ([[0, 2, 4], [1, 3, 5]], "hierarchical"),
        ([[0, 1, 2, 3]], "sharded"),
        ([[0], [1], [2]], "sharded"),
        ([[0], [1]], "gather"),
        ([[0, 1], [2]], "sharded"),
    ],
)
def test_equal_sized_islands_use_the_hierarchical_exchange(islands: list[list[int]], wanted: str) -> None:
    found = Islands.from_groups(islands)
    assert pick_exchange(found.ranks, found) == wanted


def exchange_inf(context: Context, exchange: str, weights: list[float], bad_rank: int) -> tuple[bool, bool, bool]:
    """Run a round with Inf on `bad_rank`. Return its `finite` and `counted` flags and whether the mean is finite."""
    kind = EXCHANGES.get(exchange)
    communicators = [Communicator(dist.new_group(backend="gloo")) for _ in range(2)]
    layout = Layout(300, kind.role(communicators).shards, 64)
    residuals = Residuals.zeros(layout)
    values = torch.ones(layout.padded)
    values[300:] = 0.0
    if context.rank == bad_rank:
        values[299] = float("inf")
    part = Part(Codec(INT4), layout, split_into_pieces(values, layout), residuals)
    round_ = kind([part], communicators, lambda: weights[context.rank], StageClock())
    for stage in round_.stages:
        stage()
    return round_.finite, round_.counted, bool(values.isfinite().all())


@pytest.mark.parametrize("exchange", ["sharded", "gather"])
def test_non_finite_value_on_one_rank_is_flagged_on_all(pool: Pool, exchange: str) -> None:
    assert pool.run(exchange_inf, 3, exchange, [1.0, 1.0, 1.0], 2) == [(False, True, True)] * 3
    assert pool.run(exchange_inf, 3, exchange, [1.0, 1.0, 1.0], 9) == [(True, True, True)] * 3


@pytest.mark.parametrize("exchange", ["sharded", "gather"])
def test_zero_weight_rank_does_not_contribute(pool: Pool, exchange: str) -> None:
    ended = pool.run(exchange_inf, 3, exchange, [2.0, 0.0, 1.0], 1)
    assert ended == [(True, True, True), (True, False, True), (True, True, True)]
    assert pool.run(exchange_inf, 3, exchange, [0.0, 0.0, 0.0], 1) == [(False, True, True)] * 3, "no weights: all count"
