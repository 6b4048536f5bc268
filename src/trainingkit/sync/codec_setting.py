"""The parsed form of `sync.codec`, `--codec` and the codec of `compress`. This module avoids torch.

A setting is "auto", "none" or a codec (`codec.spec`). It may have a prefix for hidden or local steps (`sync.every`),
and end with flags, as in "hidden|all|int4+embeddings".
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from trainingkit.codec.spec import parse, split_flags
from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import EverySpec, Hidden, Stream, parse_every, split_hidden, takes_local_steps

NO_CODEC = "none"
"""The codec string for plain DDP without a communication hook."""
AUTO_CODEC = "auto"
"""The codec string that lets the rule in `sync.auto` choose."""
SYNCHRONOUS_AUTO = "auto+synchronous"
"""Like "auto", but every step waits for the mean gradient, so all ranks always hold the same weights."""


@dataclass(frozen=True)
class CodecSetting:
    """A valid codec setting. Create it with `parse_setting`.

    Args:
        message_codec: "auto", "none", or the codec of the matrices in a message, without prefix and flags.
        hidden: The settings of the prefix `hidden|`, if there is one.
        local_steps: The local steps that the setting names, if any.
        embeddings, normalise, synchronous: Whether the flag of that name is given.
    """

    message_codec: str
    hidden: Hidden | None = None
    local_steps: EverySpec | None = None
    embeddings: bool = False
    normalise: bool = False
    synchronous: bool = False

    @property
    def is_auto(self) -> bool:
        """Whether the compression level is chosen automatically."""
        return self.message_codec == AUTO_CODEC

    @property
    def is_plain(self) -> bool:
        """Whether the setting is "none"."""
        return self.message_codec == NO_CODEC

    @property
    def chooses_mode(self) -> bool:
        """Whether "auto" may also choose hidden or local steps."""
        return self.is_auto and not self.synchronous

    @property
    def names_mode(self) -> bool:
        """Whether a prefix or a preset asks for hidden or local steps."""
        return self.hidden is not None or self.local_steps is not None

    @property
    def streams(self) -> bool:
        """Whether the setting is `stream(...)`."""
        return self.local_steps is not None and isinstance(self.local_steps.every, Stream)

    @property
    def names_embeddings(self) -> bool:
        """Whether the flag or the local steps ask to compress embeddings and the output head."""
        return self.embeddings or (self.local_steps is not None and self.local_steps.every.embeddings)

    @property
    def recipe_value(self) -> str:
        """The value of `sync.codec` in a stored recipe. It omits the flags that have keys of their own."""
        if self.local_steps is not None:
            return str(self.local_steps)
        if self.synchronous:
            return SYNCHRONOUS_AUTO
        if self.is_auto or self.is_plain:
            return self.message_codec
        codec = parse(self.message_codec)
        return str(codec) if self.hidden is None else f"{self.hidden}|{codec}"


def parse_setting(text: str | CodecSetting, *, field: str = "codec") -> CodecSetting:
    """Parse a codec setting, in any letter case. A parsed setting is returned unchanged.

    >>> setting = parse_setting("hidden(4)|all|int8+embeddings")
    >>> setting.hidden.steps, setting.message_codec, setting.embeddings
    (4, 'all|int8', True)

    Raises:
        ConfigError: If the prefix, the codec or a flag is invalid. The error names `field`.
    """
    if isinstance(text, CodecSetting):
        return text
    return _parse_text(text, field)


@lru_cache(maxsize=256)
def _parse_text(text: str, field: str) -> CodecSetting:
    codec, flags = split_flags(text.lower(), field=field)
    if "synchronous" in flags and codec != AUTO_CODEC:
        raise ConfigError(
            "The flag +synchronous applies only to 'auto'.",
            field=field,
            found=repr(text),
            expected=repr(SYNCHRONOUS_AUTO),
            next_step="Use that, or remove the flag. A named codec without a prefix is always synchronous.",
        )
    hidden = None
    local_steps = None
    if takes_local_steps(codec, field=field):
        local_steps = parse_every(codec, field=field)
        codec = local_steps.message_codec
    elif codec not in (NO_CODEC, AUTO_CODEC):
        codec, hidden = split_hidden(codec, field=field)
        parse(codec, field=field)  # The codec keeps its spelling, by which stored states and journals name it.
    return CodecSetting(codec, hidden, local_steps, **dict.fromkeys(flags, True))
