"""The `[sync]` section of a recipe. This module avoids torch, so that recipes can be validated without it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

from pydantic import Field, field_validator, model_validator

from trainingkit.cluster.islands import Islands
from trainingkit.codec.spec import split_flags
from trainingkit.core.choices import match_choice
from trainingkit.core.coerce import coerce
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section
from trainingkit.sync.codec_setting import AUTO_CODEC, CodecSetting, parse_setting

AUTO_ISLANDS, NO_ISLANDS = "auto", "off"
HOST_ISLANDS = "hosts"
IslandChoice = str | Sequence[Sequence[int]]
"""`AUTO_ISLANDS`, `HOST_ISLANDS`, `NO_ISLANDS`, or a list of ranks for each island."""

ResidualPlace = Literal["auto", "device", "host"]
RESIDUAL_PLACES = get_args(ResidualPlace)


class SyncSection(Section):
    """How ranks exchange gradients or weights."""

    codec: str = Field(
        default=AUTO_CODEC,
        description="gradient compression, for example 'all|int4(block=64)'; 'auto': by link speed; "
        "'auto+synchronous': the same without local or hidden steps; 'none': plain DDP",
    )
    warmup_steps: int | None = Field(
        default=None,
        ge=0,
        description="with a fixed gradient codec: steps sent in 8 bits at the start; default: 40 with top-k, 10 if "
        "normalised with at most 3 bits, else 0",
    )
    normalise: bool = Field(
        default=False,
        description="with a fixed gradient codec: divide matrices' gradients by the root of their second moment "
        "before encoding; helps low-bit codecs",
    )
    embeddings: bool | None = Field(
        default=None,
        description="also compress embeddings and the output head, which are otherwise sent in bf16; default: only "
        "with 'auto' and stream",
    )
    adaptive: bool = Field(
        default=False,
        description="with normalise: choose a number format for each bucket, within the codec's total "
        "bytes; no benefit has been measured; 'auto': turn both on if the codec supports them",
    )
    islands: str | list[list[int]] = Field(
        default=AUTO_ISLANDS,
        description="which ranks share a fast network, such as [[0, 1], [2, 3]]; 'auto': each invited host, or else "
        "measured; 'hosts': each host, unless the model is sharded; 'off': no groups",
    )
    owners: Literal["auto", "all"] = Field(
        default="auto",
        description="which of three or more invited hosts sum a shard of the gradients; 'auto': the reachable ones "
        "with the best links",
    )
    max_ratio: float | None = Field(
        default=None,
        ge=1,
        description="with 'auto': maximum compression ratio of a message until 200 stable steps; default: any",
    )
    min_density: float | None = Field(
        default=None,
        gt=0,
        le=1,
        description="with 'auto': minimum fraction of elements in a message until 200 stable steps; default: any",
    )
    max_every: int | None = Field(
        default=None,
        ge=1,
        description="with 'auto': maximum number of steps between exchanges, up to the default of 32; 1 disables local "
        "steps and larger batches; if this is set, local steps need only a quarter of the usual gain",
    )
    replay: str | None = Field(
        default=None, description="with 'auto': the decisions.jsonl of a run whose compression levels are replayed"
    )
    bucket_mb: float | None = Field(
        default=None,
        gt=0,
        description="size of a gradient bucket in MB of fp32; default: a 24th of the trainable parameters, from 2 to "
        "25",
    )
    residuals: ResidualPlace = Field(
        default="auto",
        description="on a GPU: where residuals are kept; 'auto': on the GPU if they fit and there is no memory.budget; "
        "'host' also runs the codec on the CPU",
    )
    timeout_s: float = Field(default=300.0, gt=0, description="timeout of one collective, in seconds")
    join_s: float = Field(default=120.0, gt=0, description="how long to wait for all ranks at the start")

    @property
    def setting(self) -> CodecSetting:
        """The parsed codec."""
        return parse_setting(self.codec, field="sync.codec")

    @property
    def hidden(self) -> bool:
        """Whether the codec has the prefix `hidden|`."""
        return self.setting.hidden is not None

    @property
    def max_period(self) -> int | None:
        """The most steps that "auto" may take between two exchanges, or None for its default."""
        return 1 if self.setting.synchronous else self.max_every

    @property
    def compresses_embeddings(self) -> bool:
        """Whether a new run compresses embeddings and the output head."""
        if self.setting.names_embeddings:
            return True
        return self.setting.is_auto if self.embeddings is None else self.embeddings

    @model_validator(mode="before")
    @classmethod
    def _move_flags_to_settings(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or not isinstance(values.get("codec"), str):
            return values
        try:
            _, flags = split_flags(values["codec"].lower(), field="sync.codec")
            flags = flags.intersection(cls.model_fields)
            for flag in sorted(flags):
                if values.get(flag) is not None and coerce(values[flag], bool, name=flag) is not True:
                    raise ConfigError(
                        f"sync.{flag} contradicts the flag +{flag} of sync.codec.",
                        field=f"sync.{flag}",
                        found=repr(values[flag]),
                        expected="true, or not set",
                        next_step=f"Set it to true, or remove +{flag} from the codec.",
                    )
        except ConfigError as error:
            raise ValueError(f"a codec: {error}") from error
        return {**values, **dict.fromkeys(flags, True)}

    @model_validator(mode="before")
    @classmethod
    def _resolve_adaptive(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or values.get("adaptive") != "auto":
            return values
        is_allowed = coerce(values.get("normalise", True), bool, name="normalise") is True
        if is_allowed and _supports_adaptive(values.get("codec")):
            return {**values, "adaptive": True, "normalise": True}
        return {**values, "adaptive": False}

    @field_validator("codec")
    @classmethod
    def _validate_codec(cls, codec: str) -> str:
        try:
            return parse_setting(codec, field="sync.codec").recipe_value
        except ConfigError as error:
            raise ValueError(f"a codec: {error}") from error

    @field_validator("islands", mode="before")
    @classmethod
    def _validate_islands(cls, islands: object) -> object:
        if isinstance(islands, str) and (choice := match_choice(islands, (AUTO_ISLANDS, HOST_ISLANDS, NO_ISLANDS))):
            return choice
        if not isinstance(islands, list) or not all(
            isinstance(group, list) and all(type(rank) is int for rank in group) for group in islands
        ):
            raise ValueError("'hosts', 'auto', 'off', or ranks by island, for example [[0, 1], [2, 3]]")
        try:
            return [list(group) for group in Islands.from_groups(islands, field="sync.islands").groups]
        except ConfigError as error:
            raise ValueError(f"islands: {error}") from error


def _supports_adaptive(codec: object) -> bool:
    """Return whether buckets can choose formats. They cannot under "auto", which normalizes only the smallest one."""
    from trainingkit.sync.format_candidates import format_candidates

    try:
        setting = parse_setting(str(codec or AUTO_CODEC))
    except ConfigError:
        return False  # The codec's own validator explains the problem.
    return not setting.names_mode and bool(format_candidates(setting.recipe_value))
