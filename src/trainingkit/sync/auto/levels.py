"""The compression levels of "auto", the schedule of a run's level changes, and its records in `decisions.jsonl`.

To add a level, add a row to `LEVELS` or `LOCAL_STEP_LEVELS`. The latter exchange weight updates every H steps instead
of gradients (`sync.local_steps`).

A step's level depends only on the earlier changes, so replaying them reproduces a run bitwise. This module avoids
torch, so that planning can use it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from trainingkit.codec import parse
from trainingkit.codec.size import is_low_rank, matrix_bytes
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import (
    FINAL_CODEC,
    EverySpec,
    Hidden,
    Lookahead,
    Stream,
    is_sparse_stream,
    parse_every,
    reply_codec,
    split_hidden,
)

PLAIN = "none"
"""The codec string for DDP's uncompressed all-reduce."""
START_CODEC = "all|int4(block=64)"
"""The strongest dense codec without normalization. It hardly changes the loss of small models."""
SAMPLE_SIDE = 1024
MAX_EVERY = 32
"""The default limit on local steps."""
LONG_DELAY = 3
"""The steps after which a streamed message is applied, unless one step suffices."""
MIN_ACCURATE_RANK = 48
"""The lowest rank that kept 99% of the loss improvement in docs/benchmarks/quality.md."""

STREAM_FIELDS = ("streams", "keep", "reply", "scale_mean")
"""The fields of a `Level` that describe streaming, in the order of a stored row."""
MIN_REPLICAS_FOR_REPLIES = 3
MIN_REPLICAS_FOR_SCALING = 5
REPLY_DENSITIES = (1.0, 0.125)
"""The densities that "auto" considers for a reply. Their codecs are also those of other levels."""

LEVEL_KEY = "rung"
"""The key for a compression level in stored files and states."""
FORMATS_KEY = "values"
"""The key for the number formats of the buckets."""
RESUME_KEY = "rung.continued"
"""Marks a resume from a snapshot, which cancels the changes recorded after that step."""
MOMENT_WARMUP_STEPS = 5
"""Steps sent with `START_CODEC` after normalization begins, until the second moment suits a coarser codec."""


@dataclass(frozen=True)
class Level:
    """A compression level: how matrices are encoded, and how often they are sent.

    Args:
        codec: A codec string, or `PLAIN`.
        normalise: Divide gradients by the root of their second moment before encoding.
        every: Steps between sync rounds, or 1 to exchange gradients at every step.
        tau: Steps between starting and applying a round.
        hidden: Exchange the gradients during the next step.
        accumulate, lookahead: The settings of a hidden exchange (`sync.every.Hidden`).
        streams: Send one `every`-th of the weights in each step, instead of all of them once per period.
        keep: The fraction of unsent progress that streaming leaves in a rank's weights.
        reply: The density of the owners' replies, or 0 if they use `codec`.
        scale_mean: See `sync.every.StreamArguments`.
    """

    codec: str
    normalise: bool = False
    every: int = 1
    tau: int = 0
    hidden: bool = False
    accumulate: int = 1
    lookahead: Lookahead = "trial"
    streams: bool = False
    keep: float = 0.0
    reply: float = 0.0
    scale_mean: bool = False

    @staticmethod
    def from_local_steps(spec: EverySpec) -> Level:
        """Return the level of an `every` or `stream` codec."""
        every = spec.every
        level = Level(str(spec.codec or PLAIN), every=every.steps, tau=every.lag)
        if not isinstance(every, Stream):
            return level
        return replace(level, streams=True, keep=every.keep, reply=every.reply or 0.0, scale_mean=every.scale_mean)

    @staticmethod
    def from_name(name: str) -> Level:
        """Return the level of local steps whose `str` is `name`."""
        level = Level.from_local_steps(parse_every(name))
        return replace(level, codec=name.partition("|")[2] or level.codec)  # Parsing spells out the codec's defaults.

    @staticmethod
    def from_codec(text: str, *, normalise: bool = False) -> Level:
        """Return the level of a gradient codec, which may have the prefix `hidden|`."""
        codec, hidden = split_hidden(text)
        prefix = hidden or Hidden()
        return Level(codec, normalise, hidden=hidden is not None, accumulate=prefix.steps, lookahead=prefix.lookahead)

    def __str__(self) -> str:
        if self.streams:
            delay = f", tau={self.tau}" if self.tau > 1 else ""
            keep = f", keep={self.keep}" if self.keep else ""
            reply = f", reply={self.reply}" if self.reply else ""
            scale = ", scale_mean=true" if self.scale_mean else ""
            return f"stream({self.every}{delay}{keep}{reply}{scale})|{self.codec}"
        if self.local_steps:
            delay = f", tau={self.tau}" if self.tau else ""
            return f"every({self.every}{delay})|{self.codec}"
        return f"{self.setting}, normalised" if self.normalise else self.setting

    @property
    def local_steps(self) -> bool:
        """Whether ranks take local steps. If so, `str(level)` is their codec string."""
        return self.every > 1

    @property
    def setting(self) -> str:
        """The value of `sync.codec` that selects this compression level. Normalization is set with `sync.normalise`."""
        if self.local_steps:
            return str(self)
        return f"{self.prefix}|{self.codec}" if self.hidden else self.codec

    @cached_property
    def prefix(self) -> Hidden:
        """The settings of the hidden exchange."""
        return Hidden(steps=self.accumulate, lookahead=self.lookahead)

    @property
    def is_stale(self) -> bool:
        """Whether gradients are computed before the previous mean gradient has arrived."""
        return self.hidden and self.lookahead != "none"

    @property
    def stale_steps(self) -> int:
        """The number of steps of each period that overlap with the previous hidden exchange."""
        if not self.is_stale:
            return 0
        return (self.accumulate + 1) // 2 if self.lookahead == "half" else self.accumulate

    @property
    def period(self) -> int:
        """The number of steps per exchange."""
        return self.every * self.accumulate

    @property
    def steps_per_message(self) -> int:
        """The number of steps after which the traffic repeats."""
        return 1 if self.streams else self.period

    @cached_property
    def steps_per_measurement(self) -> int:
        """The steps between two exchanges of the ranks' timings. More frequent ones would keep the ranks in step."""
        return parse_every(str(self)).every.message_lag if self.streams else 1

    @property
    def bits_per_step(self) -> float:
        """The bits that a rank encodes per value and step."""
        return 32.0 / self.ratio / self.period

    @cached_property
    def reply_codec(self) -> str:
        """The codec string of the owners' replies."""
        if not self.reply:
            return self.codec
        spec = parse_every(str(self))
        return str(reply_codec(spec.every, spec.codec))

    @cached_property
    def reply_size(self) -> float:
        """The size of a reply, as a multiple of an upload."""
        return self.ratio / Level(self.reply_codec).ratio if self.reply else 1.0

    @property
    def base(self) -> Level:
        """The level of two replicas that uploads the same messages."""
        return replace(self, reply=0.0, scale_mean=False) if self.reply or self.scale_mean else self

    @property
    def stream_settings(self) -> dict[str, Any]:
        """The fields of streaming that differ from their defaults, for JSON records."""
        return {name: getattr(self, name) for name in STREAM_FIELDS if getattr(self, name)}

    @property
    def final_bytes_per_value(self) -> float:
        """The size of the message that merges the replicas after the last local step."""
        if not self.local_steps:
            return 0.0
        is_replaced = is_sparse_stream(parse_every(str(self)).every, parse(self.codec))
        return 4.0 / (Level(FINAL_CODEC) if is_replaced else self).ratio

    @property
    def synchronous(self) -> Level:
        """The level that sends the same messages without hiding them."""
        return replace(self, hidden=False, accumulate=1, lookahead="trial")

    @property
    def description(self) -> str:
        """A short description for the user."""
        if self.codec == PLAIN:
            return "Compression off"
        return f"Local steps with {self}" if self.local_steps else f"Compression level {self}"

    @cached_property
    def low_rank(self) -> bool:
        """Whether large matrices are sent as factors."""
        return self.codec != PLAIN and is_low_rank(self.codec)

    @cached_property
    def rank(self) -> int:
        """The rank of the factors, or 0 if matrices are sent whole."""
        return int(getattr(parse(self.codec).selection, "rank", 0)) if self.low_rank else 0

    @cached_property
    def ratio(self) -> float:
        """The compression ratio relative to fp32, for one exchange of a square matrix with `SAMPLE_SIDE` rows."""
        if self.codec == PLAIN:
            return 1.0
        return 4.0 * SAMPLE_SIDE**2 / matrix_bytes(parse(self.codec), SAMPLE_SIDE, SAMPLE_SIDE)

    @cached_property
    def density(self) -> float:
        """The fraction of elements that a message contains."""
        if self.codec == PLAIN:
            return 1.0
        selection = parse(self.codec).selection
        return float(getattr(selection, "density", 1.0))


INT2 = "all|int2(block=256)"
TOP_5 = "topk(density=0.05, chunk=4096)|int4(block=64)"
TOP_1 = "topk(density=0.015625, chunk=4096)|int2(block=256)"


def stream_level(period: int) -> Level:
    """Return the level of the codec `stream(period)`."""
    return Level(START_CODEC, every=period, tau=1, streams=True)


def delayed_level(codec: str, period: int = 4) -> Level:
    """Return the level that applies a fragment three steps later, and keeps half of the unsent progress."""
    return Level(codec, every=period, tau=LONG_DELAY, streams=True, keep=0.5)


def _largest_values(one_in: int) -> str:
    return f"topk(density={1 / one_in}, chunk=4096)|int2(block=256)"


def _low_rank_levels(*ranks: int) -> list[Level]:
    return [Level(f"lowrank(rank={rank})|int4(block=64)") for rank in ranks]


LEVELS = (
    Level(PLAIN),
    Level("all|bf16"),
    Level("all|int8(block=64)"),
    Level(START_CODEC),
    *_low_rank_levels(128, 80, MIN_ACCURATE_RANK),
    Level(INT2, normalise=True),
    *_low_rank_levels(32, 16, 8),
)
"""The gradient levels, mildest first. Normalization costs memory, so only the coarsest format has it."""

DENSE_STREAM_LEVELS = tuple(stream_level(period) for period in (2, 4, 6, 8))
"""Streaming whose shared weights are at most a period old. It serves runs that cannot take the next levels."""
LOCAL_STEP_LEVELS = (
    delayed_level(START_CODEC),
    delayed_level(INT2),
    *(delayed_level(_largest_values(one_in)) for one_in in (8, 16, 32)),
    delayed_level(_largest_values(16), period=8),
)
"""From 1.06 down to 0.063 bits per value and step. The longer period halves the codec's time."""
SHORT_DELAY_LEVELS = tuple(replace(level, tau=1) for level in LOCAL_STEP_LEVELS if level.density < 1.0)
"""The sparse messages, applied in the next step. They need fewer steps, but hide less latency and unequal steps.

With this delay, dense messages saved no steps (docs/benchmarks/quality.md).
"""

WHOLE_ROUND_LEVELS = (Level(START_CODEC, every=2, tau=1), Level(START_CODEC, every=4, tau=1))
"""The local steps of a run whose embeddings must stay in bf16, since `stream` compresses every parameter."""

JOURNAL_CODECS = (
    "all|bf16",
    INT2,
    "all|int3(block=64)",
    START_CODEC,
    "all|int8(block=64)",
    TOP_1,
    TOP_5,
)
"""Identifies "auto" in a journal, and determines how its messages are aligned. Changing it would invalidate journals.

Each recorded message names its own codec, so a new level needs no entry.
"""


def all_levels(
    max_every: int | None = None, *, embeddings: bool = True, saves_shared_weights: bool = False
) -> tuple[Level, ...]:
    """Return the levels of "auto" with a period of at most `max_every`, least lossy first.

    Args:
        embeddings: Whether embeddings and the output head may be compressed.
        saves_shared_weights: Whether the loop saves the shared weights, which would lack the progress that ranks keep.
    """
    local_steps = (*SHORT_DELAY_LEVELS, *LOCAL_STEP_LEVELS)
    if not embeddings:
        local_steps = WHOLE_ROUND_LEVELS
    elif saves_shared_weights or (max_every or MAX_EVERY) < LOCAL_STEP_LEVELS[0].every:
        local_steps = DENSE_STREAM_LEVELS
    return tuple(level for level in (*LEVELS, *local_steps) if level.every <= (max_every or MAX_EVERY))


def adapt_levels(levels: Iterable[Level], replicas: int, *, is_lockstep: bool = False) -> tuple[Level, ...]:
    """Return the forms that the levels of "auto" take with this many replicas, least lossy first.

    Three replicas may reply more densely than they upload, and five also scale the mean.

    Args:
        is_lockstep: Whether the loop keeps the ranks within one step of each other, whatever the level.
    """
    adapted: list[Level] = []
    for level in dict.fromkeys(each.base for each in levels):
        if not level.keep or replicas < MIN_REPLICAS_FOR_REPLIES:
            adapted.append(level)
            continue
        # Three hosts may go ahead without a late one, but only if the delay leaves time for a deadline.
        if level.tau == 1 and not is_lockstep:
            continue
        scaled = replace(level, scale_mean=replicas >= MIN_REPLICAS_FOR_SCALING)
        adapted += [replace(scaled, reply=density) for density in REPLY_DENSITIES if density > level.density]
        adapted.append(scaled)
    return tuple(adapted)


def possible_levels(max_every: int | None = None) -> tuple[Level, ...]:
    """Return the levels with a period of at most `max_every` that "auto" may choose in any loop and on any hosts."""
    offered = all_levels()
    replying = adapt_levels(offered, MIN_REPLICAS_FOR_REPLIES, is_lockstep=True)
    scaling = adapt_levels(offered, MIN_REPLICAS_FOR_SCALING, is_lockstep=True)
    levels = dict.fromkeys((*offered, *replying, *scaling, *DENSE_STREAM_LEVELS, *WHOLE_ROUND_LEVELS))
    return tuple(level for level in levels if level.every <= (max_every or MAX_EVERY))


def within_limits(level: Level, *, max_ratio: float | None = None, min_density: float | None = None) -> bool:
    """Return whether a compression level satisfies `max_ratio` and `min_density`. None means no limit."""
    return (max_ratio is None or level.ratio <= max_ratio) and (min_density is None or level.density >= min_density)


def initial_level(*, max_ratio: float | None, min_density: float | None) -> Level:
    """Return the strongest compression within the limits, up to `START_CODEC`. Plans assume it for "auto".

    Raises:
        ConfigError: If the limits exclude even plain DDP.
    """
    start = LEVELS.index(Level(START_CODEC))
    for level in reversed(LEVELS[: start + 1]):
        if within_limits(level, max_ratio=max_ratio, min_density=min_density):
            return level
    too_low = max_ratio is not None and max_ratio < 1.0
    name, limit = ("max_ratio", max_ratio) if too_low else ("min_density", min_density)
    raise ConfigError(
        "These limits allow no compression level, not even plain DDP, which sends every element in fp32.",
        field=f"sync.{name}",
        found=limit,
        expected="at least 1" if name == "max_ratio" else "at most 1",
        next_step=f"Leave {name} out.",
    )


@dataclass(frozen=True)
class FormatChoice:
    """A new assignment of codecs to buckets.

    Args:
        step: Number of exchanges before it takes effect.
        codecs: Each bucket's codec, keyed by the name of its first matrix.
        reason: An explanation for the user.
    """

    step: int
    codecs: dict[str, str]
    reason: str


@dataclass(frozen=True)
class LevelChange:
    """A change of the compression level.

    Args:
        step: Number of exchanges before it takes effect.
        level: The new level.
        reason: An explanation for the user.
        embeddings: Whether the run compresses embeddings and the output head. Only the initial level records this.
        slow_link: Whether the run avoids all uncompressed exchanges at its start. Only the initial level records this.
    """

    step: int
    level: Level
    reason: str
    embeddings: bool = False
    slow_link: bool = False


def write_change(path: Path, change: LevelChange) -> None:
    """Append a level change to the decision log."""
    level = change.level
    local_steps = {"every": level.every, "tau": level.tau} if level.local_steps else {}
    local_steps |= level.stream_settings
    flags = {name: True for name in ("embeddings", "slow_link") if getattr(change, name)}
    hidden = {"hidden": True, **level.prefix.model_dump(exclude_defaults=True)} if level.hidden else {}
    value = {"codec": level.codec, "normalise": level.normalise, **local_steps, **hidden, **flags}
    decisions.record(path, step=change.step, choice=LEVEL_KEY, value=value, reason=change.reason)


def write_format_choice(path: Path, choice: FormatChoice) -> None:
    """Append a choice of bucket formats to the decision log. A replay recomputes it instead of reading it."""
    decisions.record(path, step=choice.step, choice=FORMATS_KEY, value=choice.codecs, reason=choice.reason)


def write_resume(path: Path, step: int) -> None:
    """Record that the run resumed from a snapshot taken after `step` exchanges."""
    decisions.record(path, step=step, choice=RESUME_KEY, value=None, reason="continued from a snapshot")


def has_changes(path: Path) -> bool:
    """Return whether the decision log records any compression level, even just the initial one."""
    return bool(decisions.read(path, LEVEL_KEY))


def read_changes(path: Path) -> list[LevelChange]:
    """Return a run's level changes in order, except those that a resume canceled.

    Raises:
        ConfigError: If the file is missing or has no level changes.
    """
    changes: list[LevelChange] = []
    for row in decisions.read(path):
        if row.get("choice") == RESUME_KEY:
            changes = [change for change in changes if change.step <= row["step"]]
        if row.get("choice") == LEVEL_KEY:
            changes.append(_parse_change(row, path))
    if changes:
        return changes
    raise ConfigError(
        "The replay file has no compression level changes.",
        field="sync.replay",
        found=str(path) if path.exists() else f"{path}, which does not exist",
        expected="the decisions.jsonl of a run with sync.codec = 'auto'",
        next_step="Name that file, or leave sync.replay out.",
    )


def _parse_change(row: dict[str, Any], path: Path) -> LevelChange:
    try:
        value = row["value"]
        every, tau = int(value.get("every", 1)), int(value.get("tau", 0))
        level = Level(str(value["codec"]), bool(value["normalise"]), every, tau, hidden=bool(value.get("hidden")))
        prefix = Hidden(**{key: value[key] for key in Hidden.model_fields if key in value})
        level = replace(level, accumulate=prefix.steps, lookahead=prefix.lookahead, streams=bool(value.get("streams")))
        level = replace(level, keep=float(value.get("keep", 0.0)), reply=float(value.get("reply", 0.0)))
        level = replace(level, scale_mean=bool(value.get("scale_mean")))
        embeddings, slow_link = bool(value.get("embeddings")), bool(value.get("slow_link"))
        return LevelChange(int(row["step"]), level, str(row.get("reason", "")), embeddings, slow_link)
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(
            "A change of the compression level cannot be read.",
            field="sync.replay",
            found=f"{row} in {path}",
            expected="a step and a value with codec and normalise",
            next_step="Use the file as the run wrote it.",
        ) from error


class LevelSchedule:
    """The level changes of a run in order, starting with the level `first`."""

    def __init__(self, first: Level) -> None:
        self._changes: list[tuple[int, Level]] = [(0, first)]

    def change(self, step: int, level: Level) -> None:
        """Use `level` from the zero-based `step` onwards."""
        self._changes.append((step, level))

    def at(self, step: int) -> Level:
        """Return the compression level of the zero-based `step`."""
        index = self._change_index_at(step)
        level = self._changes[index][1]
        if level.normalise and step < self._moment_ready_step(index):
            return replace(level, codec=START_CODEC)
        return level

    @property
    def latest(self) -> Level:
        """The level of the last change."""
        return self._changes[-1][1]

    def state(self) -> list[list[Any]]:
        """Return the level changes to save: the last change to a level without normalization, and all later ones."""
        begin = max((i for i, (_, level) in enumerate(self._changes) if not level.normalise), default=0)
        return [
            [step, level.codec, level.normalise, level.every, level.tau, level.hidden]
            + ([level.accumulate, level.lookahead] if level.prefix != Hidden() or level.streams else [])
            + ([True] if level.streams else [])
            + ([level.keep] if level.keep or level != level.base else [])
            + ([level.reply, level.scale_mean] if level != level.base else [])
            for step, level in self._changes[begin:]
        ]

    def load(self, rows: Sequence[Sequence[Any]]) -> None:
        """Restore the schedule from the result of `state()`."""
        self._changes = [(int(row[0]), _parse_level(row)) for row in rows]

    def _change_index_at(self, step: int) -> int:
        return max((i for i, (begin, _) in enumerate(self._changes) if begin <= step), default=0)

    def _moment_ready_step(self, index: int) -> int:
        """Return the step at which the second moment is ready. Consecutive normalized compression levels share it."""
        while index and self._changes[index - 1][1].normalise:
            index -= 1
        return self._changes[index][0] + MOMENT_WARMUP_STEPS * self._changes[index][1].accumulate


def _parse_level(row: Sequence[Any]) -> Level:
    """Parse a row from `LevelSchedule.state`, which omits trailing fields that have their defaults."""
    every, tau = row[3:5]
    accumulate, lookahead = row[6:8] or (1, "trial")
    level = Level(str(row[1]), bool(row[2]), int(every), int(tau), bool(row[5]), accumulate, lookahead)
    return replace(level, **dict(zip(STREAM_FIELDS, row[8:], strict=False)))


def is_watched(level: Level) -> bool:
    """Return whether "auto" may use a level only while its error stays below the limit."""
    return 0 < level.rank < MIN_ACCURATE_RANK
