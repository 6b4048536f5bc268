"""The schedule of compression level changes, and its records in `decisions.jsonl`.

A step's level depends only on the earlier changes, so replaying them reproduces a run bitwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.levels import START, Level

CHOICE = "rung"
"""The key for a compression level in stored files and states."""
VALUES = "values"
CONTINUED = "rung.continued"
"""Marks a resume from a snapshot, which cancels the changes recorded after that step."""
LEARN_STEPS = 5
"""Steps sent with `START` after normalization begins, until the second moment suits a coarser codec."""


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
    flags = {name: True for name in ("embeddings", "slow_link") if getattr(change, name)}
    value = {"codec": level.codec, "normalise": level.normalise, **local_steps, **flags}
    decisions.record(path, step=change.step, choice=CHOICE, value=value, reason=change.reason)


def write_choice(path: Path, choice: FormatChoice) -> None:
    """Append a choice of bucket formats to the decision log. A replay recomputes it instead of reading it."""
    decisions.record(path, step=choice.step, choice=VALUES, value=choice.codecs, reason=choice.reason)


def write_continued(path: Path, step: int) -> None:
    """Record that the run resumed from a snapshot taken after `step` exchanges."""
    decisions.record(path, step=step, choice=CONTINUED, value=None, reason="continued from a snapshot")


def has_changes(path: Path) -> bool:
    """Return whether the decision log has any level, including the initial one."""
    return any(row.get("choice") == CHOICE for row in decisions.read(path))


def read_changes(path: Path) -> list[LevelChange]:
    """Return a run's level changes in order, except those that a resume canceled.

    Raises:
        ConfigError: If the file is missing or has no level changes.
    """
    changes: list[LevelChange] = []
    for row in decisions.read(path):
        if row.get("choice") == CONTINUED:
            changes = [change for change in changes if change.step <= row["step"]]
        if row.get("choice") == CHOICE:
            changes.append(_change(row, path))
    if changes:
        return changes
    raise ConfigError(
        "The replay file has no compression level changes.",
        field="sync.replay",
        found=str(path) if path.exists() else f"{path}, which does not exist",
        expected="the decisions.jsonl of a run with sync.codec = 'auto'",
        next_step="Name that file, or leave sync.replay out.",
    )


def _change(row: dict[str, Any], path: Path) -> LevelChange:
    try:
        value = row["value"]
        every, tau = int(value.get("every", 1)), int(value.get("tau", 0))
        level = Level(str(value["codec"]), bool(value["normalise"]), every, tau)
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
        """Return the level of the zero-based `step`."""
        index = self._index(step)
        level = self._changes[index][1]
        if level.normalise and step < self._moment_ready_step(index):
            return Level(START, normalise=True)
        return level

    def learn_steps(self, step: int, level: Level) -> int:
        """Return how many steps a change to `level` at `step` must wait for the second moment."""
        if not level.normalise:
            return 0
        before = self._changes[-1][1]
        return max(0, self._moment_ready_step(len(self._changes) - 1) - step) if before.normalise else LEARN_STEPS

    def state(self) -> list[list[Any]]:
        """Return the changes that affect future steps: the last unnormalized one and all later ones."""
        plain = [i for i, (_, level) in enumerate(self._changes) if not level.normalise]
        begin = min(plain[-1] if plain else 0, len(self._changes) - 1)
        return [[step, level.codec, level.normalise, level.every, level.tau] for step, level in self._changes[begin:]]

    def load(self, rows: Sequence[Sequence[Any]], first: Level) -> None:
        """Restore the rows from `state`. Without any, restart at the level `first`."""
        self._changes = [(int(row[0]), _level(row)) for row in rows]
        self._changes = self._changes or [(0, first)]

    def _index(self, step: int) -> int:
        return max((i for i, (begin, _) in enumerate(self._changes) if begin <= step), default=0)

    def _moment_ready_step(self, index: int) -> int:
        """Return the step at which the second moment is ready. Consecutive normalized levels share it."""
        while index and self._changes[index - 1][1].normalise:
            index -= 1
        return self._changes[index][0] + LEARN_STEPS


def _level(row: Sequence[Any]) -> Level:
    """Parse a row from `LevelSchedule.state`. Older rows lack the settings for local steps."""
    every, tau = row[3:5] or (1, 0)
    return Level(str(row[1]), bool(row[2]), int(every), int(tau))
