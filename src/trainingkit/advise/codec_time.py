"""Compute the bytes and measure the CPU time per step of each compression level, and of the recipe's own codec.

One rank runs full exchange rounds for a sample of buckets. This covers all work on the exchange threads: selection,
encoding, reduction, decoding and copying back. The rank's own messages stand in for those of its peers. A recipe's
codec is matched to a built-in level, or else measured as an additional one.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import nn

from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.registry import EXCHANGES, pick_exchange
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.auto.advice import RecipeLevel
from trainingkit.sync.auto.forecast import ExchangeLoad
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.build_local import DENSE_CODEC, exempt_codec
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.sync.every import AUTO_EXCHANGE, EverySpec
from trainingkit.sync.gradients.buckets import Buckets, BucketShape, Codecs
from trainingkit.sync.parameters import compressed_names, matrix_shapes
from trainingkit.sync.section import SyncSection
from trainingkit.sync.transport import EXEMPT_CODEC

SAMPLE_ELEMENTS = 4 << 20
"""Minimum number of gradient elements in the sample, unless the model has fewer."""
TRIALS = 2
CACHE_BYTES = 32 << 20
"""Size of the buffer that evicts a core's share of the last-level cache."""
MAX_COMMUNICATORS = 2


class _CompletedWork:
    """The handle of a collective that has already completed."""

    def wait(self) -> None:
        """Return immediately."""


class Loopback(Communicator):
    """Simulates rank 0 of a job in which all `ranks` ranks send the same data."""

    def __init__(self, ranks: int) -> None:
        self.rank = 0
        self.world_size = ranks
        self.sent_bytes = 0

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> _CompletedWork:
        """Fill every received row with the row addressed to rank 0."""
        received.copy_(sent[:1].expand_as(received))
        return _CompletedWork()

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor) -> _CompletedWork:
        """Fill every received row with this rank's row."""
        received.copy_(sent.expand_as(received))
        return _CompletedWork()


@dataclass(frozen=True)
class CodecBenchmark:
    """Encodes and decodes the buckets of a job with `ranks` ranks in one process."""

    ranks: int
    levels: tuple[Level, ...]
    buckets: Buckets

    @staticmethod
    def from_levels(
        levels: Sequence[Level],
        compressed: set[str],
        ranks: int,
        *,
        exempt_codec: str = EXEMPT_CODEC,
        exchange: str | None = None,
        shapes: Mapping[str, tuple[int, int]] | None = None,
        compiles: bool = True,
    ) -> CodecBenchmark:
        """Build the codecs and buckets as `sync.build.build_sync` would.

        Args:
            compressed: Names of the parameters that use the levels' codecs.
            exempt_codec: The codec of all other parameters.
            exchange: The exchange algorithm. By default it depends on the number of ranks.
            shapes: The shapes of the matrices, which low-rank codecs need.
            compiles: Whether to compile the kernels now. `exchange_loads` does not need them.
        """
        codecs = {level.codec: Codec(level.codec) for level in levels if level.codec != PLAIN}
        exempt = Codec(exempt_codec)
        if compiles:
            for codec in (*codecs.values(), exempt):
                codec.warm()
        communicators = [Loopback(ranks) for _ in range(MAX_COMMUNICATORS)]
        buckets = Buckets(
            Codecs(codecs, exempt, exchange or pick_exchange(ranks)),
            communicators,
            compressed,
            clock=StageClock(),
            weight=lambda: 1.0,
            normalise=any(level.normalise for level in levels),
            shapes=shapes,
        )
        return CodecBenchmark(ranks, tuple(levels), buckets)

    def exchange_loads(self, shapes: Sequence[BucketShape]) -> list[ExchangeLoad]:
        """Return the bytes that each compression level sends, with the codec time set to zero."""
        return self.buckets.loads(shapes, self.levels, self.ranks)

    def code_s(self, level: Level, shapes: Sequence[BucketShape]) -> float:
        """Estimate the codec's CPU seconds per step, from random gradients for a sample of the buckets."""
        if level.codec == PLAIN:
            return 0.0
        sizes = [sum(shape.sizes.values()) for shape in shapes]
        picked = sample_buckets(sizes)
        generator = torch.Generator().manual_seed(0)
        sampled = [(shapes[index], torch.randn(sizes[index], generator=generator)) for index in picked]
        self._time_trial(level, sampled)
        seconds = statistics.mean(self._time_trial(level, sampled) for _ in range(TRIALS))
        return seconds * sum(sizes) / sum(sizes[index] for index in picked)

    def _time_trial(self, level: Level, sampled: Sequence[tuple[BucketShape, torch.Tensor]]) -> float:
        """Return the CPU seconds to exchange each sampled bucket once, starting from cold CPU caches."""
        cache_filler = torch.zeros(CACHE_BYTES // 4)
        seconds = 0.0
        for shape, gradient in sampled:
            cache_filler.add_(1.0)
            begin = time.process_time()
            self._exchange_bucket(level, shape, gradient)
            seconds += time.process_time() - begin
        return seconds

    def _exchange_bucket(self, level: Level, shape: BucketShape, gradient: torch.Tensor) -> None:
        self.buckets.use(level)
        bucket = self.buckets.get_or_create(shape)
        round_ = bucket.round(level, 0, level.codec)
        for part in bucket.parts:
            part.take(gradient, 1.0)
        for stage in round_.stages:
            stage()
        for part in bucket.parts:
            part.put(gradient, 1.0)
        bucket.commit(0)


def sample_buckets(sizes: Sequence[int], wanted: int = SAMPLE_ELEMENTS) -> list[int]:
    """Return the indices of evenly spaced buckets with at least `wanted` elements in total, or of all buckets."""
    for count in range(1, len(sizes)):
        picked = [round((i + 0.5) * len(sizes) / count - 0.5) for i in range(count)]
        if sum(sizes[index] for index in picked) >= wanted:
            return picked
    return list(range(len(sizes)))


@dataclass(frozen=True)
class RecipeCodec:
    """The codec that a recipe specifies.

    Args:
        setting: The value of `sync.codec`.
        level: The equivalent compression level. Fragments share the link, so their delays are summed.
        local_steps: The local-step settings, or None if gradients are exchanged at every step.
        embeddings: Whether it compresses embeddings and the output head.
    """

    setting: str
    level: Level
    local_steps: EverySpec | None = None
    embeddings: bool = False

    def index_in(self, levels: Sequence[Level], *, compress_more: bool = False) -> RecipeLevel:
        """Return this codec's index in `levels`, or the next free index if it is not among them.

        Args:
            compress_more: Whether the model has embeddings and the levels compress them.
        """
        text = str(self.level) if self.local_steps is None else self.setting
        if compress_more and not self.embeddings and self.level.codec not in (NO_CODEC, DENSE_CODEC):
            return RecipeLevel(f"{text}, embeddings in bf16", len(levels), added=True)
        position = next((index for index, level in enumerate(levels) if self._is_same_as_level(level)), None)
        return RecipeLevel(text, len(levels) if position is None else position, added=position is None)

    def bench(self, model: nn.Module, ranks: int, *, compiles: bool = True) -> CodecBenchmark:
        """Build the codecs and buckets that training with this setting would use."""
        compressed = compressed_names(model, with_embeddings=self.embeddings)
        if self.local_steps is None:
            return CodecBenchmark.from_levels(
                [self.level], compressed, ranks, shapes=matrix_shapes(model), compiles=compiles
            )
        name = self.local_steps.every.exchange
        exchange = name if name != AUTO_EXCHANGE and EXCHANGES.get(name).fits(Islands.flat(ranks)) else None
        return CodecBenchmark.from_levels(
            [self.level],
            compressed,
            ranks,
            exempt_codec=exempt_codec(self.local_steps),
            exchange=exchange,
            compiles=compiles,
        )

    def _is_same_as_level(self, level: Level) -> bool:
        return SyncSection(codec=level.setting).codec == self.setting and level.normalise == self.level.normalise


def read_recipe_codec(section: SyncSection) -> RecipeCodec | None:
    """Return the recipe's `sync.codec`, or None if it is "auto" or `every(1)`, which cannot be forecast."""
    if section.setting.is_auto:
        return None
    spec = section.setting.local_steps
    if spec is None:
        level = Level.from_codec(section.codec, normalise=section.normalise and not section.setting.is_plain)
        return RecipeCodec(section.codec, level, embeddings=section.compresses_embeddings)
    every, codec = spec.every, DENSE_CODEC if spec.codec is None else str(spec.codec)
    level = Level(codec, every=every.steps, tau=every.lag * every.fragments)
    if section.setting.streams:
        level = replace(Level.from_local_steps(spec), codec=codec)
    return RecipeCodec(section.codec, level, spec, section.compresses_embeddings) if level.local_steps else None
