"""Build the compression policy from the settings: a fixed codec, "auto", or a replay of an earlier run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch.distributed as dist

from trainingkit.codec import Spec, parse
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.controller import ASKED_WORTH, Controller
from trainingkit.sync.auto.level_changes import read_changes
from trainingkit.sync.auto.levels import LOCAL_STEPS_WORTH, PLAIN, Level, all_levels, initial_level
from trainingkit.sync.auto.link_probe import Network
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.auto.policy import AutoPolicy, ReplayPolicy
from trainingkit.sync.auto.released_levels import MAX_RATIO, MIN_DENSITY, released_levels
from trainingkit.sync.control import RowExchange
from trainingkit.sync.every import parse_every
from trainingkit.sync.policy import FixedPolicy, Policy
from trainingkit.sync.section import AUTO_CODEC

WARMUP_CODEC = "all|int8(block=64)"
TOPK_WARMUP_STEPS = 40
COARSE_WARMUP_STEPS = 10
"""Warm-up for a normalized low-bit codec. Early second moments rest on few gradients, and their errors persist."""
COARSE_BITS = 3


@dataclass(frozen=True)
class AutoSettings:
    """Settings of the codec "auto".

    Args:
        max_ratio, min_density: Compression limits that apply until the run has proved stable, or None.
        max_every: Maximum steps between exchanges. None allows `levels.MAX_EVERY`, but only for a large speedup.
        replay: The `decisions.jsonl` of a run whose level changes are replayed.
        shared: Fraction of codec time that delays training. It is 1 if both use the same cores.
        for_script: Detect the steps of a loop that calls neither `commit` nor `abort` (`sync.switching.script`).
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
    """Build the policy for a codec string.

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
            _check_known(level, local_steps=local_steps)
        return ReplayPolicy(changes, levels, prepare, embeddings=embeddings)
    initial_level(max_ratio=auto.max_ratio, min_density=auto.min_density)  # refuses before anything is sent
    control = group()
    controllers = _controllers(auto, probe(control), local_steps=local_steps, on_gpu=on_gpu)
    return AutoPolicy(*controllers, RowExchange(control, Measurement.width()), prepare, embeddings=embeddings)


def _controllers(
    auto: AutoSettings, network: Network, *, local_steps: bool, on_gpu: bool
) -> tuple[Controller, Controller]:
    """Build the controller for a new run, and the one for a run that began in version 0.1."""
    build = partial(
        Controller,
        shared=auto.shared,
        local_steps_worth=LOCAL_STEPS_WORTH if auto.max_every is None else ASKED_WORTH,
        try_local_steps=auto.max_every is not None,
        on_gpu=on_gpu,
        network=network,
        final_local_steps=auto.for_script,
    )
    max_every = auto.max_every if local_steps else 1
    return build(all_levels(max_every), max_ratio=auto.max_ratio, min_density=auto.min_density), build(
        released_levels(1 if auto.for_script else max_every),
        max_ratio=auto.max_ratio or MAX_RATIO,
        min_density=auto.min_density or MIN_DENSITY,
    )


def _check_known(level: Level, *, local_steps: bool) -> None:
    """Raise ConfigError if a replayed level is unknown, or needs local steps that this loop cannot take."""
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
