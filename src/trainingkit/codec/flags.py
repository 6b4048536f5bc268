"""Flags at the end of a codec string, as in `all|int2+normalise+embeddings`.

A flag turns on the setting of the same name, so that one string describes all of the compression.
"""

from __future__ import annotations

import re

from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError

FLAGS = ("embeddings", "normalise")
_WORD = re.compile(r"[A-Za-z_]+")


def split_flags(text: str, *, field: str = "codec") -> tuple[str, frozenset[str]]:
    """Return a codec string without its flags, and the flags.

    >>> codec, flags = split_flags("all|int2+normalise")
    >>> codec, sorted(flags)
    ('all|int2', ['normalise'])

    Raises:
        ConfigError: If a flag is unknown.
    """
    parts, flags = text.split("+"), set[str]()
    while len(parts) > 1 and _WORD.fullmatch(flag := parts[-1].strip()):  # the plus in "1e+0" starts no flag
        if flag not in FLAGS:
            meant = nearest(flag, FLAGS)
            raise ConfigError(
                f"There is no codec flag called {flag[:40]!r}.",
                field=field,
                found=repr(text),
                expected=" or ".join(f"+{name}" for name in FLAGS),
                next_step=f"Did you mean '+{meant}'?" if meant else "Remove it.",
            )
        flags.add(flag)
        parts.pop()
    return "+".join(parts).strip(), frozenset(flags)
