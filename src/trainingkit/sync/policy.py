"""The interface for choosing each step's compression level, and the policy for a fixed codec.

A policy gives all ranks the same level for a step. All ranks report to it at the same steps, so it may use collectives,
as `sync.auto.policy` does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.sync.auto.forecast import ExchangeLoad
from trainingkit.sync.auto.level_changes import LevelChange
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.buckets import Buckets, BucketShape
from trainingkit.sync.control import detect_lost_peers


class Policy:
    """Chooses each step's compression level, identically on all ranks. The defaults ignore measurements."""

    watches = False
    """Whether the policy needs step timings and samples of the compression error."""
    journal_codecs: Sequence[str] = ()
    """Identifies the policy's messages in a journal. If empty, the codecs of its levels do."""

    @property
    def levels(self) -> Sequence[Level]:
        """All levels that the policy may choose."""
        raise NotImplementedError

    @property
    def embeddings(self) -> bool | None:
        """Whether to compress embeddings and the output head, or None if the policy leaves that to the settings."""
        return None

    @property
    def slow_link(self) -> bool:
        """Whether to compress even the steps in which DDP rebuilds its buckets."""
        return False

    @property
    def is_starting(self) -> bool:
        """Whether the policy needs the timings of every step, even between sync rounds."""
        return False

    def first_change(self, step: int) -> LevelChange:
        """Return the record of the initial level, for a run that starts after `step` exchanges."""
        return LevelChange(step, self.at(0), "the initial level")

    def take_notices(self) -> tuple[str, ...]:
        """Return the messages for the user since the last call."""
        return ()

    @property
    def early(self) -> Sequence[Level]:
        """The levels to compile before the first step. The policy compiles others when it switches to them."""
        return (self.at(0),)

    def at(self, step: int) -> Level:
        """Return the level of the zero-based `step`."""
        raise NotImplementedError

    def step_done(self, step: int, measurement: Measurement, loads: Sequence[ExchangeLoad] | None) -> None:
        """Record a finished step. All ranks must call this in the same order.

        Args:
            step: Number of steps finished so far.
            loads: The traffic at each of `levels`, or None while the bucket layout is unknown.
        """

    def listen(self, on_change: Callable[[LevelChange], None]) -> None:
        """Set a callback that every rank runs before a level change takes effect."""

    def ask(self, refusal: Callable[[], str]) -> None:
        """Set a check that all ranks run before switching to local steps. It returns a reason to refuse, or ""."""

    def settled(self, step: int) -> bool:
        """Return whether warm-up or the search for a level has finished after `step` steps."""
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

    @property
    def levels(self) -> Sequence[Level]:
        """The main level and the warm-up level."""
        return (self.main, self.warmup)

    @property
    def early(self) -> Sequence[Level]:
        """The levels that any step uses, since this policy compiles nothing later."""
        return self.levels if self.warmup_steps else (self.main,)

    def at(self, step: int) -> Level:
        """Return the level of the zero-based `step`."""
        return self.warmup if step < self.warmup_steps else self.main

    def settled(self, step: int) -> bool:
        """Return whether the warm-up has finished."""
        return step >= self.warmup_steps

    def describe(self) -> dict[str, Any]:
        """Return the codec and its warm-up settings."""
        normalise = self.main.normalise
        return {"name": self.main.codec, "warmup_steps": self.warmup_steps, "normalise": normalise}


class PolicyFeed:
    """Reports each step's timings to the policy, with the traffic that every level would cause.

    Attributes:
        shapes: The shapes of the buckets seen so far in this step.
    """

    def __init__(self, policy: Policy, buckets: Buckets, ranks: int) -> None:
        self.shapes: list[BucketShape] = []
        self._policy = policy
        self._buckets = buckets
        self._ranks = ranks
        self._of: list[BucketShape] = []
        self._loads: list[ExchangeLoad] = []

    def step_done(self, step: int, measurement: Measurement, *, loads: bool) -> None:
        """Report a finished step. All ranks must call this.

        Args:
            step: Number of steps finished so far.
            loads: Whether the bucket layout is final, so that traffic can be predicted from it.

        Raises:
            PeerLost: If another rank has failed.
        """
        with detect_lost_peers():
            self._policy.step_done(
                step, measurement, self._loads_by_level() if loads and self._policy.watches else None
            )

    def forget_loads(self) -> None:
        """Recompute the traffic at the next step, because other parameters are compressed now."""
        self._of = []

    def _loads_by_level(self) -> list[ExchangeLoad]:
        """Return the traffic at each level, recomputing it if the bucket shapes have changed."""
        if self._of != self.shapes:
            self._of = list(self.shapes)
            self._loads = self._buckets.loads(self.shapes, self._policy.levels, self._ranks)
        return self._loads
