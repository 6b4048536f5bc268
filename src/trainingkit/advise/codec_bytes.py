"""Compute the bytes per step of each compression level, and of the recipe's own codec.

A recipe's codec is matched to a built-in level, or else counted as an additional one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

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

MAX_COMMUNICATORS = 2


class UnconnectedRank(Communicator):
    """Stands in for rank 0 of `ranks` ranks, so that buckets can be laid out without a process group."""

    def __init__(self, ranks: int) -> None:
        self.rank = 0
        self.world_size = ranks
        self.sent_bytes = 0


@dataclass(frozen=True)
class CodecTraffic:
    """The buckets of a job with `ranks` ranks, from which the bytes of each level follow."""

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
    ) -> CodecTraffic:
        """Build the codecs and buckets as `sync.build.build_sync` would.

        Args:
            compressed: Names of the parameters that use the levels' codecs.
            exempt_codec: The codec of all other parameters.
            exchange: The exchange algorithm. By default it depends on the number of ranks.
            shapes: The shapes of the matrices, which low-rank codecs need.
        """
        codecs = {level.codec: Codec(level.codec) for level in levels if level.codec != PLAIN}
        exempt = Codec(exempt_codec)
        communicators = [UnconnectedRank(ranks) for _ in range(MAX_COMMUNICATORS)]
        buckets = Buckets(
            Codecs(codecs, exempt, exchange or pick_exchange(ranks)),
            communicators,
            compressed,
            clock=StageClock(),
            weight=lambda: 1.0,
            normalise=any(level.normalise for level in levels),
            shapes=shapes,
        )
        return CodecTraffic(ranks, tuple(levels), buckets)

    def exchange_loads(self, shapes: Sequence[BucketShape]) -> list[ExchangeLoad]:
        """Return the bytes that each compression level sends, with the codec time set to zero."""
        return self.buckets.loads(shapes, self.levels, self.ranks)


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

    def traffic(self, model: nn.Module, ranks: int) -> CodecTraffic:
        """Build the codecs and buckets that training with this setting would use."""
        compressed = compressed_names(model, with_embeddings=self.embeddings)
        if self.local_steps is None:
            return CodecTraffic.from_levels([self.level], compressed, ranks, shapes=matrix_shapes(model))
        name = self.local_steps.every.exchange
        exchange = name if name != AUTO_EXCHANGE and EXCHANGES.get(name).fits(Islands.flat(ranks)) else None
        return CodecTraffic.from_levels(
            [self.level], compressed, ranks, exempt_codec=exempt_codec(self.local_steps), exchange=exchange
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
