"""Run rounds of any exchange over any islands, on simulated or real ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from ranks import Context
from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec
from trainingkit.exchange import EXCHANGES
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.parts import Layout, Part, Piece, Residuals, Values
from trainingkit.exchange.timing import StageClock
from trainingkit_lab.in_process import drive, memory_communicators

INT4, INT8, TOPK, BF16 = "all|int4(block=64)", "all|int8(block=64)", "topk(density=0.05, chunk=64)|int4", "all|bf16"
GRANULE = 64
ELEMENTS = 3000

SHAPES: dict[int, list[list[list[int]]]] = {
    2: [[[0, 1]]],
    3: [[[0, 1, 2]]],
    4: [[[0, 1, 2, 3]], [[0, 1], [2, 3]], [[0, 3], [1, 2]]],
    6: [[[0, 1, 2], [3, 4, 5]], [[0, 1], [2, 3], [4, 5]]],
    8: [[[0, 1, 2, 3], [4, 5, 6, 7]], [[0, 4], [1, 5], [2, 6], [3, 7]]],
}


def exchange_cases(ranks: int) -> list[tuple[str, Islands]]:
    """List every registered exchange with each island layout that it supports."""
    shapes = [Islands.from_groups(shape) for shape in SHAPES[ranks]]
    return [(name, shape) for name in EXCHANGES.names() for shape in shapes if EXCHANGES.get(name).fits(shape)]


def all_cases() -> list[tuple[str, Islands]]:
    """List the (exchange name, island layout) pairs for every world size in `SHAPES`."""
    return [each for ranks in SHAPES for each in exchange_cases(ranks)]


def named(built_as: tuple[str, Islands]) -> str:
    """Format an exchange name and its island layout as a test id."""
    return f"{built_as[0]}:{built_as[1]}"


def real_communicators(context: Context, exchange: str, islands: Islands) -> list[Communicator]:
    """Create the communicators that the exchange requires. All ranks must call this."""
    communicators = []
    for grouping in EXCHANGES.get(exchange).groups(islands):
        made = [dist.new_group(list(ranks), backend="gloo") for ranks in grouping]
        own = next(group for group, ranks in zip(made, grouping, strict=True) if context.rank in ranks)
        communicators.append(Communicator(own))
    return communicators


class OneRank:
    """Holds one rank's values and residuals across exchange rounds, which may use different codecs."""

    def __init__(
        self, exchange: str, communicators: Sequence[Communicator], elements: int = ELEMENTS, granule: int = GRANULE
    ) -> None:
        self.kind = EXCHANGES.get(exchange)
        self.communicators = communicators
        self.role = self.kind.role(communicators)
        self.layout = Layout(elements, self.role.shards, granule, self.role.owned is not None)
        self.values = torch.zeros(self.layout.padded)
        self.residuals = Residuals.zeros(self.layout)

    def round(self, spec: str, weight: float = 1.0) -> Any:
        """Create an exchange round over `values`, split into two pieces after the first granule."""
        cut = self.layout.granule
        pieces = [Piece(0, self.values[:cut]), Piece(cut, self.values[cut:])]
        values = Values([piece for piece in pieces if piece.tensor.numel()])
        part = Part(Codec(spec), self.layout, values, self.residuals)
        return self.kind([part], self.communicators, lambda: weight, StageClock())

    def put(self, x: torch.Tensor) -> None:
        """Copy this rank's input for the next round into `values`."""
        self.values[: x.numel()] = x

    @property
    def mean(self) -> torch.Tensor:
        """Return a copy of the last round's result without its padding."""
        assert not self.values[self.layout.elements :].any(), "padding stays zero"
        return self.values[: self.layout.elements].clone()

    @property
    def sent_bytes(self) -> int:
        return sum(each.sent_bytes for each in self.communicators)


class AllRanks:
    """Simulates all ranks of an exchange in one process, with in-memory communicators."""

    def __init__(self, built_as: tuple[str, Islands], owners: tuple[int, ...] | None = None, **options: Any) -> None:
        exchange, islands = built_as
        self.ranks = [OneRank(exchange, each, **options) for each in memory_communicators(exchange, islands, owners)]

    def exchange(self, inputs: Sequence[torch.Tensor], spec: str, weights: Sequence[float] | None = None) -> list[Any]:
        """Run one round without committing it, and return each rank's round object."""
        rounds = []
        for index, (rank, x) in enumerate(zip(self.ranks, inputs, strict=True)):
            rank.put(x)
            rounds.append(rank.round(spec, weights[index] if weights else 1.0))
        drive(rounds)
        return rounds

    def agreed(self) -> torch.Tensor:
        """Check that the mean is bitwise equal on all ranks, and return it."""
        for rank in self.ranks[1:]:
            assert torch.equal(rank.mean.view(torch.int32), self.ranks[0].mean.view(torch.int32))
        return self.ranks[0].mean

    def commit(self, rounds: Sequence[Any]) -> None:
        for rank, round_ in zip(self.ranks, rounds, strict=True):
            rank.residuals.commit(counted=round_.counted)

    def pending(self) -> torch.Tensor:
        """Return the unsent error in fp64: the mean of the local residuals plus the reply residuals."""
        total = torch.stack([rank.residuals.own.double() for rank in self.ranks]).sum(0) / len(self.ranks)
        for rank in self.ranks:
            answer = rank.residuals.reply
            if answer is not None:
                assert rank.role.owned is not None
                start = rank.role.owned * rank.layout.shard
                total[start : start + answer.numel()] += answer
        return total[: self.ranks[0].layout.elements]


def eighths(step: int, rank: int, n: int = ELEMENTS) -> torch.Tensor:
    """Return random multiples of 1/8, whose sums are exact in fp32."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randint(-40, 41, (n,), generator=generator) / 8.0
