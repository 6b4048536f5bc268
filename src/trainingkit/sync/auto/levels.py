"""The compression levels of "auto", with the extra training steps that each one costs.

To add a level, add a row to `LEVELS` or `LOCAL_STEPS`. The latter exchange weight updates every H steps instead of
gradients (`sync.every`). docs/decisions/0010-controller.md gives the sources of the figures. This module avoids torch,
so that planning can use it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from trainingkit.codec import parse
from trainingkit.codec.size import is_low_rank, matrix_bytes
from trainingkit.core.errors import ConfigError

PLAIN = "none"
"""The codec string for DDP's uncompressed all-reduce."""
START = "all|int4(block=64)"
"""The initial codec. It sends about an eighth of the bytes, and no frontier benchmark shows a worse loss."""
SAMPLE_SIDE = 1024
MAX_EVERY = 32
"""The default limit on local steps."""
MILD_RATIO = 10.0
MILD_EVERY = 4
LOCAL_STEPS_WORTH = 0.2
"""The extra steps of the mildest local steps, as a fraction (docs/decisions/0014-every-in-auto.md)."""


@dataclass(frozen=True)
class Level:
    """A compression level: how matrices are encoded, and how often they are sent.

    Args:
        codec: A codec string, or `PLAIN`.
        normalise: Divide gradients by the root of their second moment (`sync.second_moment`).
        every: Steps between sync rounds, or 1 to exchange gradients at every step.
        tau: Steps between starting and applying a round.
        extra_steps: The estimated fraction of additional steps that it needs to reach the same loss as plain DDP.
        code_cost: The time to encode and decode relative to int4, which is assumed until the level is measured.
    """

    codec: str
    normalise: bool = False
    every: int = 1
    tau: int = 0
    extra_steps: float = field(default=0.0, compare=False)
    code_cost: float = field(default=1.0, compare=False)

    def __str__(self) -> str:
        if self.local_steps:
            delay = f", tau={self.tau}" if self.tau else ""
            return f"every({self.every}{delay})|{self.codec}"
        return f"{self.codec}, normalised" if self.normalise else self.codec

    @property
    def local_steps(self) -> bool:
        """Whether ranks take local steps. If so, `str(level)` is an `every(...)` codec string."""
        return self.every > 1

    @property
    def setting(self) -> str:
        """The value of `sync.codec` that selects this level. Normalization is set with `sync.normalise`."""
        return str(self) if self.local_steps else self.codec

    @property
    def description(self) -> str:
        """A short description for the user."""
        if self.codec == PLAIN:
            return "Compression off"
        return f"Local steps with {self}" if self.local_steps else f"Compression level {self}"

    @property
    def time_factor(self) -> float:
        """The factor on the step time when levels are compared.

        It leaves out `LOCAL_STEPS_WORTH`, which the choice applies separately because the user can lower it.
        """
        return max(1.0, (1.0 + self.extra_steps) / (1.0 + LOCAL_STEPS_WORTH if self.local_steps else 1.0))

    @property
    def is_mild(self) -> bool:
        """Whether the level may be chosen although plain DDP would wait only briefly for the network."""
        return self.ratio <= MILD_RATIO and self.every <= MILD_EVERY

    @cached_property
    def low_rank(self) -> bool:
        """Whether large matrices are sent as factors."""
        return self.codec != PLAIN and is_low_rank(self.codec)

    @cached_property
    def ratio(self) -> float:
        """The compression ratio of a square matrix of `SAMPLE_SIDE` in one exchange, relative to fp32."""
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
TOP_12 = "topk(density=0.125, chunk=4096)|int4(block=64)"
TOP_5 = "topk(density=0.05, chunk=4096)|int4(block=64)"
TOP_1 = "topk(density=0.015625, chunk=4096)|int2(block=256)"

LEVELS = (
    Level(PLAIN),
    Level("all|bf16"),
    Level("all|int8(block=64)"),
    Level(START),
    Level("all|int3(block=64)", normalise=True),
    Level(INT2, normalise=True, extra_steps=0.05),
    Level("lowrank(rank=48)|int4(block=64)", extra_steps=0.08, code_cost=6.0),
    Level(TOP_12, extra_steps=0.3),
    Level(TOP_5, extra_steps=0.8),
    Level(TOP_1, extra_steps=1.5),
)
"""The gradient levels. Normalization costs memory, so it starts at 3 bits, where it gains more than one bit."""

LOCAL_STEPS = (
    Level(START, every=2, tau=1, extra_steps=LOCAL_STEPS_WORTH),
    Level(START, every=4, tau=1, extra_steps=0.24),
    Level(INT2, every=4, tau=1, extra_steps=0.28),
    Level(INT2, every=8, tau=1, extra_steps=0.36),
    Level(TOP_12, every=8, tau=1, extra_steps=0.45),
    Level(TOP_12, every=16, tau=1, extra_steps=0.65),
    Level(TOP_5, every=16, tau=1, extra_steps=0.85),
    Level(TOP_5, every=32, tau=1, extra_steps=1.3),
)
"""The levels with local steps. A delay of one step hides part of a round and has no measurable cost."""


def all_levels(max_every: int | None = None) -> tuple[Level, ...]:
    """Return all levels with at most `max_every` steps between exchanges, least lossy first."""
    levels = (level for level in (*LEVELS, *LOCAL_STEPS) if level.every <= (max_every or MAX_EVERY))
    return tuple(sorted(levels, key=lambda level: level.extra_steps))


def within_limits(level: Level, *, max_ratio: float | None = None, min_density: float | None = None) -> bool:
    """Return whether a run may use the level before it has proved stable. None sets no limit."""
    return (max_ratio is None or level.ratio <= max_ratio) and (min_density is None or level.density >= min_density)


def initial_level(*, max_ratio: float | None, min_density: float | None) -> Level:
    """Return the initial level unless the link is slow: the strongest compression within the limits, up to `START`.

    Raises:
        ConfigError: If the limits exclude even plain DDP.
    """
    start = LEVELS.index(Level(START))
    for level in reversed(LEVELS[: start + 1]):
        if within_limits(level, max_ratio=max_ratio, min_density=min_density):
            return level
    too_low = max_ratio is not None and max_ratio < 1.0
    name, found = ("max_ratio", max_ratio) if too_low else ("min_density", min_density)
    raise ConfigError(
        "These limits allow no compression level, not even plain DDP, which sends every element in fp32.",
        field=f"sync.{name}",
        found=found,
        expected="at least 1" if name == "max_ratio" else "at most 1",
        next_step=f"Leave {name} out.",
    )
