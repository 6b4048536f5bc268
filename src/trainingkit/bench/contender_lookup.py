"""Resolve the names given in `--contenders` to builders."""

from __future__ import annotations

import re

from trainingkit.bench.contender import CONTENDERS, Builder
from trainingkit.bench.contenders.compressed import of_codec
from trainingkit.bench.contenders.local_steps import of_text
from trainingkit.codec import parse
from trainingkit.sync.every import PRESETS, parse_every, takes_local_steps

BAR = "|"
"""The character that distinguishes a codec string from a registered contender's name."""
NORMALISED = "+normalised"
"""The suffix that turns on normalization for a codec."""


def builder_of(name: str) -> Builder:
    """Return the builder for a registered contender, a codec or a local-steps preset.

    Args:
        name: The name without an optimizer (see `bench.naming`), for example "plain", "all|int8(block=64)",
            "all|int3(block=64)+normalised", "every(4)|all|int4" or "sparseloco".

    Raises:
        ConfigError: If the name is unknown or the codec is invalid.
    """
    if name in CONTENDERS.names():
        return CONTENDERS.get(name)
    if name in PRESETS.names() or (BAR in name and takes_local_steps(name, field="--contenders")):
        return of_text(name, parse_every(name, field="--contenders"))
    if BAR not in name:
        return CONTENDERS.get(name, field="--contenders")
    codec = str(parse(name.removesuffix(NORMALISED), field="--contenders"))
    return of_codec(codec, normalise=name.endswith(NORMALISED))


def split_names(text: str) -> list[str]:
    """Split a list of names at the commas that are outside parentheses."""
    return [name.strip() for name in re.split(r",(?![^(]*\))", text) if name.strip()]
