"""The policies that choose each step's compression level: their base class, a fixed codec and a replay.

A policy gives all ranks the same level for a step. All ranks report to it at the same steps, so it may use collectives,
as `sync.auto.auto_policy.AutoPolicy` does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.codec import Spec, parse
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.extra_steps import Pretraining
from trainingkit.sync.auto.forecast import Link, PredictLoad
from trainingkit.sync.auto.levels import (
    JOURNAL_CODECS,
    LEVELS,
    PLAIN,
    Level,
    LevelChange,
    LevelSchedule,
    initial_level,
    read_changes,
)
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.every import parse_every

WARMUP_CODEC = "all|int8(block=64)"
TOPK_WARMUP_STEPS = 40
COARSE_BITS = 3
COARSE_WARMUP_STEPS = 10
"""Warm-up for a normalized low-bit codec. Early second moments rest on few gradients, and their errors persist."""


class Policy:
    """Chooses each step's compression level, identically on all ranks. The defaults ignore measurements."""

    levels: Sequence[Level]
    """All levels that the policy may choose."""
    slow_link: bool = False
    """Whether the link is too slow for any uncompressed exchange, even while DDP rebuilds its buckets."""
    needs_measurements = False
    """Whether the policy needs step timings."""
    journal_codecs: Sequence[str] = ()
    """Identifies the policy's messages in a journal. If empty, the codecs of its levels do."""

    @property
    def embeddings(self) -> bool | None:
        """Whether to compress embeddings and the output head, or None if the policy leaves that to the settings."""
        return None

    @property
    def measured_link(self) -> Link | None:
        """The link between the hosts, if the policy has measured it."""
        return None

    def predict_merge_s(self) -> float | None:
        """Return the seconds that the link needs for a dense merge of local steps, if the policy has measured it."""
        return None

    @property
    def transfer_link(self) -> Link | None:
        """The link that one transfer is expected to see, or None (see `measurement.fit_link`)."""
        return None

    @property
    def has_ruled_out_local_steps(self) -> bool:
        """Whether the policy has refused or ended local steps because of the loop. This survives a resume."""
        return False

    @property
    def is_starting(self) -> bool:
        """Whether the policy needs the timings of every step, even between sync rounds."""
        return False

    def first_change(self, step: int) -> LevelChange:
        """Return the record of the initial compression level, for a run that starts after `step` exchanges."""
        return LevelChange(step, self.at(0), "the initial level")

    @property
    def initial_levels(self) -> Sequence[Level]:
        """The levels to compile before the first step. The policy compiles others when it switches to them."""
        return (self.at(0),)

    def can_resume(self, level: Level) -> bool:
        """Return whether a run that was saved at `level` can continue with it, although `levels` may lack it."""
        return False

    def at(self, step: int) -> Level:
        """Return the compression level of the zero-based `step`."""
        raise NotImplementedError

    def step_done(self, step: int, measurement: Measurement, load: PredictLoad | None) -> None:
        """Record a finished step. All ranks must call this in the same order.

        Args:
            step: Number of steps finished so far.
            load: Predicts the traffic at one of `levels`. It is None while the bucket layout is unknown.
        """

    def gathers_timings(self, step: int) -> bool:
        """Return whether `step_done` uses the timings that it gets after `step` steps."""
        return True

    def listen(self, on_change: Callable[[LevelChange], None]) -> None:
        """Set a callback that every rank runs before a level change takes effect."""

    def set_local_steps_check(self, refusal: Callable[[], str]) -> None:
        """Set a check that all ranks run before switching to local steps. It returns a reason to refuse, or ""."""

    def rule_out_local_steps(self, reason: str) -> None:
        """Ask for gradient exchange from the end of the next step on. All ranks must call this."""

    def settled(self, step: int) -> bool:
        """Return whether warm-up or the initial choice of a compression level has finished after `step` steps."""
        raise NotImplementedError

    def describe(self) -> dict[str, Any]:
        """Return JSON-serializable details for the report, including `name`."""
        raise NotImplementedError

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state. The synchronizer stores the step count."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""


@dataclass
class FixedPolicy(Policy):
    """Uses the level `warmup` for the first `warmup_steps` steps, and `main` afterwards."""

    main: Level
    warmup: Level
    warmup_steps: int = 0

    def __post_init__(self) -> None:
        self.levels = (self.main, self.warmup)

    @property
    def initial_levels(self) -> Sequence[Level]:
        """The compression levels that any step uses, since this policy compiles nothing later."""
        return self.levels if self.warmup_steps else (self.main,)

    def at(self, step: int) -> Level:
        """Return the compression level of the zero-based `step`."""
        return self.warmup if step < self.warmup_steps else self.main

    def settled(self, step: int) -> bool:
        """Return whether the warm-up has finished."""
        return step >= self.warmup_steps

    def describe(self) -> dict[str, Any]:
        """Return the codec and its warm-up settings."""
        normalise = self.main.normalise
        return {"name": self.main.codec, "warmup_steps": self.warmup_steps, "normalise": normalise}


class ReplayPolicy(Policy):
    """Replays recorded level changes, which reproduces a run bitwise. It measures nothing.

    Args:
        changes: The initial level and the changes, in step order.
        levels: All levels that may occur.
        prepare: Compiles a level's kernels on all ranks.
        embeddings: The user's setting, or None to follow the recorded run.
    """

    journal_codecs = JOURNAL_CODECS

    def __init__(
        self,
        changes: Sequence[LevelChange],
        levels: Sequence[Level],
        prepare: Callable[[Level], None],
        *,
        embeddings: bool | None = None,
    ) -> None:
        self._embeddings = changes[0].embeddings if embeddings is None else embeddings
        self.levels = levels
        self.slow_link = changes[0].slow_link
        self._changes = list(changes)
        self._prepare = prepare
        self._schedule = LevelSchedule(changes[0].level)
        for change in changes:
            self._schedule.change(change.step, change.level)

    @property
    def embeddings(self) -> bool:
        """Whether embeddings and the output head are compressed."""
        return self._embeddings

    def at(self, step: int) -> Level:
        """Return the recorded level of the zero-based `step`. If it is new, compile its kernels on all ranks."""
        for change in self._changes:
            if change.step == step:
                self._prepare(change.level)
        return self._schedule.at(step)

    def settled(self, step: int) -> bool:
        """Return whether the last recorded change has taken effect."""
        return step >= max(change.step for change in self._changes)

    def describe(self) -> dict[str, Any]:
        """Return a name that identifies the run as a replay."""
        return {"name": f"auto, {len(self._changes)} changes repeated", "normalise": False}


@dataclass(frozen=True)
class AutoSettings:
    """Settings of the codec "auto".

    Args:
        max_ratio, min_density: Compression limits that apply until the run has proved stable, or None.
        max_every: Maximum steps between exchanges. None allows `levels.MAX_EVERY`. Setting it favors local steps.
        replay: The `decisions.jsonl` of a run whose level changes are replayed.
        shared: Fraction of codec time that delays training. It is 1 if both use the same cores.
        may_hide: Whether the rule may hide the exchange. That takes two more copies of the trainable weights, and a
            loop that neither reads nor writes the weights between steps.
        local_workers: The number of workers that share this host's memory.
        link: The link as measured earlier in this run. It replaces the probe.
        finetuning: Whether the run starts from pretrained weights.
        pretraining: Describes the run if it is known to start from random weights.
        may_take_local_steps: Whether the rule may choose local steps.
        balances: Whether load balancing will divide the batch by the hosts' speeds.
    """

    max_ratio: float | None = None
    min_density: float | None = None
    max_every: int | None = None
    replay: Path | None = None
    shared: float = 1.0
    may_hide: bool = True
    local_workers: int = 1
    link: Link | None = None
    finetuning: bool = False
    pretraining: Pretraining | None = None
    may_take_local_steps: bool = True
    balances: bool = False


def build_fixed_policy(codec: str, *, warmup_steps: int | None, normalise: bool) -> FixedPolicy:
    """Build the policy of a fixed codec. Raise ConfigError if the codec is invalid."""
    spec = parse(codec)
    steps = default_warmup(spec, normalise=normalise) if warmup_steps is None else warmup_steps
    return FixedPolicy(Level(codec, normalise), Level(WARMUP_CODEC, normalise), steps)


def build_replay_policy(
    path: Path, prepare: Callable[[Level], None], *, embeddings: bool | None, local_steps: bool, can_hide: bool
) -> ReplayPolicy:
    """Build the policy that replays the level changes in a `decisions.jsonl`.

    Args:
        prepare: Compiles a level's kernels on all ranks.
        embeddings: The user's setting, or None to follow the recorded run.
        local_steps, can_hide: Whether this training loop can take local steps, and hide its exchange.

    Raises:
        ConfigError: If the file is invalid, or has a level that this loop cannot use.
    """
    changes = read_changes(path)
    levels = tuple(dict.fromkeys((*LEVELS, *(change.level for change in changes))))
    for level in levels:
        _check_replayed_level(level, local_steps=local_steps, can_hide=can_hide)
    return ReplayPolicy(changes, levels, prepare, embeddings=embeddings)


def _check_replayed_level(level: Level, *, local_steps: bool, can_hide: bool) -> None:
    """Raise ConfigError if a replayed compression level is unknown, or this loop cannot use it."""
    if level.hidden and not can_hide:
        raise ConfigError(
            "The replayed run hid its exchange, which this run cannot do.",
            field="sync.replay",
            found=str(level),
            expected="a run with synchronous exchanges",
            next_step="Replay it with the recorded run's settings, or leave sync.replay out.",
        )
    if level.local_steps and not local_steps:
        raise ConfigError(
            "The replayed run took local steps, which needs the optimizer and a loop that commits its steps.",
            field="sync.replay",
            found=str(level),
            expected="a run that changed only between codecs of gradients",
            next_step="Replay it with 'auto' in trainingkit.attach or a recipe, or record it with 'auto+synchronous'.",
        )
    if level.local_steps:
        parse_every(str(level), field="sync.replay")
    elif level.codec != PLAIN:
        parse(level.codec, field="sync.replay")


def default_warmup(spec: Spec, *, normalise: bool) -> int:
    """Return the default number of initial steps that are sent in 8 bits."""
    if spec.selection.indexed:
        return TOPK_WARMUP_STEPS
    return COARSE_WARMUP_STEPS if normalise and spec.quantiser.bits <= COARSE_BITS else 0


def check_auto_settings(codec: str, warmup_steps: int | None, *, normalise: bool, auto: AutoSettings | None) -> None:
    """Raise ConfigError if "auto" has impossible limits or fixed-codec settings, or a fixed codec `sync.replay`."""
    if codec != AUTO_CODEC and auto is not None and auto.replay is not None:
        raise ConfigError(
            "sync.replay works with codec 'auto' only.",
            field="sync.replay",
            found=f"{auto.replay}, with codec {codec!r}",
            expected=f"codec {AUTO_CODEC!r}",
            next_step="Leave sync.replay out, or set sync.codec = 'auto'.",
        )
    if codec == AUTO_CODEC and auto is not None:
        initial_level(max_ratio=auto.max_ratio, min_density=auto.min_density)  # refuses limits that allow nothing
    given = [name for name, on in (("warmup_steps", warmup_steps is not None), ("normalise", normalise)) if on]
    if codec != AUTO_CODEC or not given:
        return
    raise ConfigError(
        "This setting cannot be combined with codec 'auto', which chooses it.",
        field=f"sync.{given[0]}",
        found=f"set, with codec {AUTO_CODEC!r}",
        expected="only with a codec that is fixed",
        next_step="Leave it out, or name a codec, for example 'all|int4(block=64)'.",
    )
