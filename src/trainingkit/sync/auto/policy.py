"""The policies that choose each step's compression level: a fixed codec, the controller, or a replay of a run.

A policy gives all ranks the same level for a step. All ranks report to it at the same steps, so it may use collectives,
as `AutoPolicy` does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist

from trainingkit.codec import Spec, parse
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_seconds
from trainingkit.sync.auto.controller import REQUESTED_LOCAL_STEPS_MARGIN, Controller
from trainingkit.sync.auto.forecast import ExchangeLoad, Link
from trainingkit.sync.auto.levels import (
    JOURNAL_CODECS,
    LOCAL_STEPS_MARGIN,
    PLAIN,
    RELEASED_MAX_RATIO,
    RELEASED_MIN_DENSITY,
    Level,
    LevelChange,
    LevelSchedule,
    all_levels,
    initial_level,
    read_changes,
    released_levels,
)
from trainingkit.sync.auto.link_probe import Network
from trainingkit.sync.auto.measurement import Measurement, combine_measurements
from trainingkit.sync.auto.observations import format_rate
from trainingkit.sync.control import RowExchange
from trainingkit.sync.every import parse_every
from trainingkit.sync.section import AUTO_CODEC

WARMUP_CODEC = "all|int8(block=64)"
TOPK_WARMUP_STEPS = 40
COARSE_BITS = 3
COARSE_WARMUP_STEPS = 10
"""Warm-up for a normalized low-bit codec. Early second moments rest on few gradients, and their errors persist."""

STATE_VERSION = 2
"""The version of the saved state. Version 0.1 of the package saved none."""


class Policy:
    """Chooses each step's compression level, identically on all ranks. The defaults ignore measurements."""

    levels: Sequence[Level]
    """All levels that the policy may choose."""
    slow_link: bool = False
    """Whether the link is too slow for any uncompressed exchange, even while DDP rebuilds its buckets."""
    needs_measurements = False
    """Whether the policy needs step timings and samples of the compression error."""
    journal_codecs: Sequence[str] = ()
    """Identifies the policy's messages in a journal. If empty, the codecs of its levels do."""

    @property
    def embeddings(self) -> bool | None:
        """Whether to compress embeddings and the output head, or None if the policy leaves that to the settings."""
        return None

    @property
    def is_starting(self) -> bool:
        """Whether the policy needs the timings of every step, even between sync rounds."""
        return False

    def first_change(self, step: int) -> LevelChange:
        """Return the record of the initial compression level, for a run that starts after `step` exchanges."""
        return LevelChange(step, self.at(0), "the initial level")

    def take_notices(self) -> tuple[str, ...]:
        """Return the messages for the user since the last call."""
        return ()

    @property
    def initial_levels(self) -> Sequence[Level]:
        """The levels to compile before the first step. The policy compiles others when it switches to them."""
        return (self.at(0),)

    def at(self, step: int) -> Level:
        """Return the compression level of the zero-based `step`."""
        raise NotImplementedError

    def step_done(self, step: int, measurement: Measurement, loads: Sequence[ExchangeLoad] | None) -> None:
        """Record a finished step. All ranks must call this in the same order.

        Args:
            step: Number of steps finished so far.
            loads: The traffic at each of `levels`, or None while the bucket layout is unknown.
        """

    def listen(self, on_change: Callable[[LevelChange], None]) -> None:
        """Set a callback that every rank runs before a level change takes effect."""

    def set_local_steps_check(self, refusal: Callable[[], str]) -> None:
        """Set a check that all ranks run before switching to local steps. It returns a reason to refuse, or ""."""

    def settled(self, step: int) -> bool:
        """Return whether warm-up or the search for a compression level has finished after `step` steps."""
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


class AutoPolicy(Policy):
    """Chooses compression levels with a `Controller`. Changes lag by two steps, as timings are sent asynchronously.

    During the first steps on a slow link, ranks wait for the timings so that a change takes effect at once.

    Args:
        released: The controller for a state that version 0.1 saved (`released_levels`).
        rows_exchange: Gathers the measurements of all ranks.
        prepare: Compiles a level's kernels. All ranks call it before the level's first exchange.
        embeddings: The user's setting. With None, embeddings are compressed unless the run began in version 0.1.

    Attributes:
        levels: The current levels, followed by those that only runs from version 0.1 use.
        changes: The level changes in this process, including the initial level.
        on_change: Called with each change. By default, rank 0 logs it.
    """

    needs_measurements = True
    journal_codecs = JOURNAL_CODECS

    def __init__(
        self,
        controller: Controller,
        released: Controller,
        rows_exchange: RowExchange,
        prepare: Callable[[Level], None],
        *,
        embeddings: bool | None = None,
    ) -> None:
        self.on_change: Callable[[LevelChange], None] = _log_change if rows_exchange.rank == 0 else lambda change: None
        self._refusal: Callable[[], str] = lambda: ""
        self._controller = self._current_controller = controller
        self._released_controller = released
        self.levels = tuple(dict.fromkeys((*controller.levels, *released.levels)))
        self.slow_link = controller.network.slow_link is not None
        self._rows_exchange = rows_exchange
        self._prepare = prepare
        self._embeddings = embeddings
        self._schedule = LevelSchedule(controller.level)
        self._loads: Sequence[ExchangeLoad] | None = None
        self._unprepared: Level | None = None
        self._notice_given = False
        self.changes = [self.first_change(0)]
        if self.slow_link:
            self.on_change(self.changes[0])
        for each in (controller, released):
            each.loads = partial(self._loads_of_levels, [self.levels.index(level) for level in each.levels])

    @property
    def embeddings(self) -> bool:
        """Whether embeddings and the output head are compressed."""
        return self._controller is self._current_controller if self._embeddings is None else self._embeddings

    @property
    def is_starting(self) -> bool:
        """Whether the controller is choosing its first compression levels on a slow link."""
        return self._controller.is_starting

    def first_change(self, step: int) -> LevelChange:
        """Return the record of the initial compression level, which a replay starts from."""
        network, reason = self._controller.network, "the initial level"
        if network.slow_link is not None:
            rate = network.slow_link.bytes_per_s
            plain = format_seconds(network.plain_bytes / rate)
            reason = f"the link gives about {format_rate(rate)}, so an uncompressed exchange would take {plain}"
        return LevelChange(step, self._schedule.at(0), reason, self.embeddings, self.slow_link)

    def take_notices(self) -> tuple[str, ...]:
        """Return the notice that a single host would be faster, if there is one and it is new."""
        notice = self._controller.one_host_notice
        if notice is None or self._notice_given:
            return ()
        self._notice_given = True
        if self._rows_exchange.rank == 0:
            LOG.warning("%s", notice)
        return (notice,)

    def listen(self, on_change: Callable[[LevelChange], None]) -> None:
        """Replace the callback for level changes."""
        self.on_change = on_change

    def set_local_steps_check(self, refusal: Callable[[], str]) -> None:
        """Set the check that runs before a switch to local steps."""
        self._refusal = refusal

    def at(self, step: int) -> Level:
        """Return the level of the zero-based `step`. After a change, all ranks compile the new level here."""
        if self._unprepared is not None:
            self._prepare(self._unprepared)
            self._unprepared = None
        return self._schedule.at(step)

    def step_done(self, step: int, measurement: Measurement, loads: Sequence[ExchangeLoad] | None) -> None:
        """Pass the previous step's measurements to the controller, and start gathering the current ones.

        Raises:
            RuntimeError: If another rank has failed.
        """
        is_starting = self.is_starting
        if is_starting:
            self._rows_exchange.start(measurement.row())
        rows = self._rows_exchange.finish()
        self._loads = loads
        change = self._controller.observe(step, combine_measurements(rows)) if rows is not None else None
        if change is not None and change.level.local_steps and not self._schedule.at(step).local_steps:
            change = self._substitute_if_refused(change)
        if not is_starting:
            self._rows_exchange.start(measurement.row())
        if change is None:
            return
        self._controller.ignore_steps(self._schedule.learn_steps(change.step, change.level))
        self._schedule.change(change.step, change.level)
        self._unprepared = change.level
        self.changes.append(change)
        self.on_change(change)

    def _loads_of_levels(self, indices: Sequence[int]) -> list[ExchangeLoad] | None:
        return None if self._loads is None else [self._loads[index] for index in indices]

    def _substitute_if_refused(self, change: LevelChange) -> LevelChange:
        """Return `change`, unless it starts local steps and they are refused. Then return a fallback change."""
        refusal = self._refusal()
        return self._controller.forbid_local_steps(change.step, refusal) if refusal else change

    def seconds_on(self, link: Link) -> list[float] | None:
        """Forecast each compression level's step time on a different link."""
        return self._controller.seconds_on(link)

    def choose(self, times: Sequence[float]) -> int:
        """Return the index of the compression level that the controller would choose for these step times."""
        return self._controller.choose(times)

    def settled(self, step: int) -> bool:
        """Return whether the search for a compression level has finished."""
        return self._controller.settled

    def describe(self) -> dict[str, Any]:
        """Return the current compression level."""
        level = self._controller.level
        return {"name": f"auto: {level}", "normalise": level.normalise}

    def state_dict(self) -> dict[str, Any]:
        """Return the controller's state and the changes that affect future steps."""
        version = {"version": STATE_VERSION} if self._controller is self._current_controller else {}
        return {"controller": self._controller.state_dict(), "course": self._schedule.state(), **version}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the compression level and schedule, discarding measurements in flight.

        Raises:
            CheckpointError: If the saved level is not available.
        """
        self._rows_exchange.finish()
        self._controller = self._released_controller if state and "version" not in state else self._current_controller
        self._controller.load_state_dict(state.get("controller", {}))
        self._schedule.load(state.get("course", []), self._controller.level)
        self._unprepared = self._controller.level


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
        """Return the recorded level of the zero-based `step`. After a change, all ranks compile its kernels."""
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


def _log_change(change: LevelChange) -> None:
    LOG.info("%s from step %d: %s", change.level.description, change.step + 1, change.reason)


@dataclass(frozen=True)
class AutoSettings:
    """Settings of the codec "auto".

    Args:
        max_ratio, min_density: Compression limits that apply until the run has proved stable, or None.
        max_every: Maximum steps between exchanges. None allows `levels.MAX_EVERY`, but only for a large speedup.
        replay: The `decisions.jsonl` of a run whose level changes are replayed.
        shared: Fraction of codec time that delays training. It is 1 if both use the same cores.
        for_script: Detect the steps of a loop that calls neither `commit` nor `abort` (`ScriptSwitchingSync`).
    """

    max_ratio: float | None = None
    min_density: float | None = None
    max_every: int | None = None
    replay: Path | None = None
    shared: float = 1.0
    for_script: bool = False


def build_policy(
    codec: str,
    *,
    warmup_steps: int | None,
    normalise: bool,
    auto: AutoSettings,
    group: Callable[[], dist.ProcessGroup],
    prepare: Callable[[Level], None],
    probe: Callable[[dist.ProcessGroup], Network] = lambda group: Network(),
    embeddings: bool | None = None,
    local_steps: bool = False,
    on_gpu: bool = False,
) -> Policy:
    """Build the policy that chooses each step's compression level, given a codec string.

    Args:
        group: Creates a dedicated Gloo group for the controller.
        prepare: Compiles a level's kernels on all ranks.
        probe: Measures the network, given that group.
        embeddings: Whether "auto" compresses embeddings and the output head, or None to let it decide.
        local_steps: Whether the policy may choose levels with local steps.
        on_gpu: Whether the model is on a GPU, where "auto" starts as plain DDP unless the link is slow.

    Raises:
        ConfigError: If the codec or the replay file is invalid, or the limits exclude every level.
    """
    if codec != AUTO_CODEC:
        spec = parse(codec)
        steps = default_warmup(spec, normalise=normalise) if warmup_steps is None else warmup_steps
        return FixedPolicy(Level(codec, normalise), Level(WARMUP_CODEC, normalise), steps)
    if auto.replay is not None:
        changes = read_changes(auto.replay)
        # The released levels determine how messages are aligned, whichever of them the run used.
        levels = tuple(dict.fromkeys((*released_levels(1), *(change.level for change in changes))))
        for level in levels:
            _check_replayed_level(level, local_steps=local_steps)
        return ReplayPolicy(changes, levels, prepare, embeddings=embeddings)
    initial_level(max_ratio=auto.max_ratio, min_density=auto.min_density)  # refuses before anything is sent
    control = group()
    controllers = _build_controllers(auto, probe(control), local_steps=local_steps, on_gpu=on_gpu)
    return AutoPolicy(*controllers, RowExchange(control, Measurement.width()), prepare, embeddings=embeddings)


def _build_controllers(
    auto: AutoSettings, network: Network, *, local_steps: bool, on_gpu: bool
) -> tuple[Controller, Controller]:
    """Build the controller for a new run, and the one for a run that began in version 0.1."""
    build = partial(
        Controller,
        shared=auto.shared,
        local_steps_worth=LOCAL_STEPS_MARGIN if auto.max_every is None else REQUESTED_LOCAL_STEPS_MARGIN,
        try_local_steps=auto.max_every is not None,
        on_gpu=on_gpu,
        network=network,
        final_local_steps=auto.for_script,
    )
    max_every = auto.max_every if local_steps else 1
    current = build(all_levels(max_every), max_ratio=auto.max_ratio, min_density=auto.min_density)
    released = build(
        released_levels(1 if auto.for_script else max_every),
        max_ratio=auto.max_ratio or RELEASED_MAX_RATIO,
        min_density=auto.min_density or RELEASED_MIN_DENSITY,
    )
    return current, released


def _check_replayed_level(level: Level, *, local_steps: bool) -> None:
    """Raise ConfigError if a replayed compression level is unknown, or needs local steps that this loop cannot take."""
    if level.local_steps and not local_steps:
        raise ConfigError(
            "The replayed run took local steps, which needs the optimizer and a loop that commits its steps.",
            field="sync.replay",
            found=str(level),
            expected="a run that changed only between codecs of gradients",
            next_step="Replay it with trainingkit.attach or a recipe, or record a run with sync.max_every = 1.",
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
    """Raise ConfigError if "auto" is combined with fixed-codec settings, or `sync.replay` with a fixed codec."""
    if codec != AUTO_CODEC and auto is not None and auto.replay is not None:
        raise ConfigError(
            "sync.replay works with codec 'auto' only.",
            field="sync.replay",
            found=f"{auto.replay}, with codec {codec!r}",
            expected=f"codec {AUTO_CODEC!r}",
            next_step="Leave sync.replay out, or set sync.codec = 'auto'.",
        )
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
