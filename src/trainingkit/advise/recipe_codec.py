"""Match a recipe's codec to a built-in compression level, or set it up as an additional level."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import nn

from trainingkit.advise.codec_time import CodecBenchmark
from trainingkit.cluster.islands import Islands
from trainingkit.exchange.registry import EXCHANGES
from trainingkit.sync.auto.advice import RecipeCodecForecast
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.every import EverySpec, parse_every, takes_local_steps
from trainingkit.sync.every.build import DENSE_CODEC, exempt_codec
from trainingkit.sync.every.spec import AUTO
from trainingkit.sync.parameters import compressed_names, matrix_shapes
from trainingkit.sync.section import AUTO_CODEC, NO_CODEC, SyncSection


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

    def index_in(self, levels: Sequence[Level], *, compress_more: bool = False) -> RecipeCodecForecast:
        """Return this codec's index in `levels`, or the next free index if it is not among them.

        Args:
            compress_more: Whether the levels compress embeddings, and the model has some.
        """
        text = str(self.level) if self.local_steps is None else self.setting
        if compress_more and not self.embeddings and self.level.codec not in (NO_CODEC, DENSE_CODEC):
            return RecipeCodecForecast(f"{text}, embeddings in bf16", len(levels), added=True)
        found = next((index for index, level in enumerate(levels) if self._is(level)), None)
        return RecipeCodecForecast(text, len(levels) if found is None else found, added=found is None)

    def bench(self, model: nn.Module, ranks: int) -> CodecBenchmark:
        """Build the codecs and buckets that training with this setting would use."""
        compressed = compressed_names(model, with_embeddings=self.embeddings)
        if self.local_steps is None:
            return CodecBenchmark.from_levels([self.level], compressed, ranks, shapes=matrix_shapes(model))
        name = self.local_steps.every.exchange
        exchange = name if name != AUTO and EXCHANGES.get(name).fits(Islands.flat(ranks)) else None
        return CodecBenchmark.from_levels(
            [self.level], compressed, ranks, exempt_codec=exempt_codec(self.local_steps), exchange=exchange
        )

    def _is(self, level: Level) -> bool:
        return SyncSection(codec=level.setting).codec == self.setting and level.normalise == self.level.normalise


def read_recipe_codec(section: SyncSection) -> RecipeCodec | None:
    """Return the codec in `[sync]`, or None for "auto" and for `every(1)`, which has no forecast."""
    if section.codec == AUTO_CODEC:
        return None
    if not takes_local_steps(section.codec):
        level = Level(section.codec, section.normalise and section.codec != NO_CODEC)
        return RecipeCodec(section.codec, level, embeddings=section.compresses_embeddings)
    spec = parse_every(section.codec)
    every, codec = spec.every, DENSE_CODEC if spec.codec is None else str(spec.codec)
    level = Level(codec, every=every.steps, tau=every.lag * every.fragments)
    return RecipeCodec(section.codec, level, spec, section.compresses_embeddings) if level.local_steps else None
