"""Choose a quantizer for each bucket from the decoded mean gradient, without extra communication.

The mean is sampled every `SAMPLE_EVERY` steps. Formats are chosen again (`sync.auto.format_errors`) every `RENEW_STEPS`
steps, and whenever the level or the buckets change. Sums use float64 in a fixed pairwise order that does not depend on
SIMD width, so all ranks, replays and resumed runs make the same choice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor

from trainingkit.core.logging import LOG
from trainingkit.exchange.parts import Part, Piece
from trainingkit.sync.auto.format_errors import (
    CANDIDATES,
    BucketErrors,
    ValueStats,
    choose,
    supports_bucket_formats,
    total,
    total_expected_error,
)
from trainingkit.sync.auto.level_changes import LEARN_STEPS, FormatChoice
from trainingkit.sync.auto.levels import Level

SAMPLE_EVERY = 8
FIRST_STEPS = 10
RENEW_STEPS = 50
FADE = 0.5
"""The factor applied to earlier samples after each choice."""
WIDE = 256
NARROW = 64
SAMPLE_BLOCKS = 64
"""Number of evenly spaced 256-element blocks in a sample."""


@dataclass(frozen=True)
class BucketId:
    """Identifies a bucket by the name of its first matrix and the total element count of its matrices."""

    name: str
    elements: int


NO_MATRICES = BucketId("", 0)
"""The ID of a bucket that has no matrices."""


class BucketFormats:
    """Chooses each bucket's codec. If `active` is false, all buckets use the level's codec.

    Attributes:
        on_choice: Called on every rank when a bucket's format changes.
    """

    def __init__(self, *, active: bool) -> None:
        self.active = active
        self.on_choice: Callable[[FormatChoice], None] = _log
        self._level: Level | None = None
        self._chosen: dict[BucketId, str] = {}
        self._known: dict[BucketId, ValueStats] = {}
        self._normalised = False
        self._since = 0
        self._fresh: dict[BucketId, ValueStats] = {}

    def codec(self, place: BucketId, level: Level) -> str:
        """Return a bucket's codec. A bucket that is new since the last choice gets the smallest one in use."""
        if level != self._level or not self._chosen:
            return level.codec
        return self._chosen.get(place) or min(self._chosen.values(), key=CANDIDATES.index)

    def samples(self, step: int) -> bool:
        """Return whether the zero-based `step` is sampled."""
        return self.active and step % SAMPLE_EVERY == 0 and step >= self._since + LEARN_STEPS

    def add_sample(self, place: BucketId, shape: ValueStats) -> None:
        """Record statistics of a bucket's normalized mean gradient. Runs on the queue's last thread."""
        self._fresh[place] = shape

    def step_done(
        self, step: int, level: Level, following: Level, costs: dict[BucketId, dict[str, int]], *, committed: bool
    ) -> None:
        """Add a finished step's samples, and choose new formats if that is due. All ranks must call this.

        Args:
            step: Number of steps finished so far.
            level: The finished step's level.
            following: The next step's level.
            costs: Each bucket's message size by codec.
        """
        if level.normalise != self._normalised:
            self._known, self._normalised, self._since = {}, level.normalise, step - 1
        elif committed:
            for place, shape in self._fresh.items():
                self._known[place] = self._known.get(place, ValueStats()) + shape
        self._fresh = {}
        if self._is_due(step, following, costs):
            self._choose(step, following, costs)

    def describe(self) -> dict[str, Any]:
        """Return the number of buckets per codec, or an empty dict if inactive."""
        counts: dict[str, int] = {}
        for codec in self._chosen.values():
            counts[codec] = counts.get(codec, 0) + 1
        return {"adaptive": counts} if self.active else {}

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state, which is empty if inactive."""
        if not self.active:
            return {}
        return {
            "rung": [self._level.codec, self._level.normalise] if self._level else None,
            "normalised": self._normalised,
            "since": self._since,
            "chosen": [[place.name, place.elements, codec] for place, codec in self._chosen.items()],
            "known": [[place.name, place.elements, *astuple(shape)] for place, shape in self._known.items()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the choices and statistics. An empty state resets them."""
        if not self.active:
            return
        level = state.get("rung")
        self._level = Level(str(level[0]), bool(level[1])) if level else None
        self._normalised = bool(state.get("normalised", False))
        self._since = int(state.get("since", 0))
        self._chosen = {BucketId(name, elements): codec for name, elements, codec in state.get("chosen", [])}
        self._known = {BucketId(name, elements): ValueStats(*sums) for name, elements, *sums in state.get("known", [])}
        self._fresh = {}

    def _is_due(self, step: int, level: Level, costs: dict[BucketId, dict[str, int]]) -> bool:
        if not costs or not supports_bucket_formats(level) or level.normalise != self._normalised:
            return False
        if step < FIRST_STEPS or not self._list_sampled_buckets(costs):
            return False
        return step % RENEW_STEPS == 0 or level != self._level or costs.keys() != self._chosen.keys()

    def _choose(self, step: int, level: Level, costs: dict[BucketId, dict[str, int]]) -> None:
        """Choose new formats. Buckets whose samples were all zero keep the level's codec."""
        seen = self._list_sampled_buckets(costs)
        buckets = [BucketErrors.from_sample(self._known[place], place.elements, costs[place]) for place in seen]
        before = {place: self.codec(place, level) for place in costs}
        found = choose(buckets, level.codec, [before[place] for place in seen])
        self._level = level
        self._known = {place: self._known[place].down_weight(FADE) for place in seen}
        self._chosen = {**dict.fromkeys(costs, level.codec), **dict(zip(seen, found, strict=True))}
        if self._chosen != before:
            named = {place.name: codec for place, codec in self._chosen.items()}
            self.on_choice(FormatChoice(step, named, _explain_choice(buckets, found, level.codec)))

    def _list_sampled_buckets(self, costs: dict[BucketId, dict[str, int]]) -> list[BucketId]:
        return [place for place in costs if self._known.get(place, ValueStats()).energy > 0]


def _explain_choice(buckets: Sequence[BucketErrors], found: Sequence[str], base: str) -> str:
    same = [base] * len(buckets)
    error = total_expected_error(buckets, found) / total_expected_error(buckets, same)
    size = total(buckets, found) / total(buckets, same)
    return f"{error:.0%} of the expected error of {base} in all buckets, in {size:.1%} of its bytes"


def _log(choice: FormatChoice) -> None:
    LOG.info("Number format now chosen per bucket, from step %d: %s", choice.step + 1, choice.reason)


def part_stats(part: Part) -> ValueStats:
    """Return statistics of a part's decoded mean. They are empty if the part has no complete block."""
    return block_statistics(sample_blocks(part.values.pieces, part.layout.elements)).as_coded(str(part.codec.spec))


def block_statistics(blocks: Tensor) -> ValueStats:
    """Return statistics of a finite [n, 256] fp32 tensor."""
    if not len(blocks):
        return ValueStats()
    magnitudes = blocks.double().abs()
    peaks = magnitudes.view(-1, NARROW).amax(-1)
    rows = _row_sums(magnitudes)
    return ValueStats(
        energy=_sum(_row_sums(magnitudes * magnitudes)),
        peaks=NARROW * _sum(peaks * peaks),
        spread=_sum(rows * rows) / WIDE,
        count=blocks.numel(),
    )


def sample_blocks(pieces: Sequence[Piece], elements: int) -> Tensor:
    """Copy up to `SAMPLE_BLOCKS` evenly spaced blocks to the host, as [n, 256]. Pieces must be aligned to 256."""
    blocks = elements // WIDE
    wanted = min(blocks, SAMPLE_BLOCKS)
    numbers = torch.tensor([i * blocks // wanted for i in range(wanted)], dtype=torch.long)
    found = [torch.zeros(0, WIDE)]
    for piece in pieces:
        first, count = piece.start // WIDE, piece.tensor.numel() // WIDE
        here = numbers[(numbers >= first) & (numbers < first + count)] - first
        found.append(piece.tensor[: count * WIDE].view(-1, WIDE)[here].cpu())
    return torch.cat(found)


def _row_sums(values: Tensor) -> Tensor:
    """Sum each row pairwise in a fixed order. The row length must be a power of two."""
    while values.shape[1] > 1:
        half = values.shape[1] // 2
        values = values[:, :half] + values[:, half:]
    return values[:, 0]


def _sum(values: Tensor) -> float:
    """Sum a float64 vector from left to right."""
    total = 0.0
    for value in values.tolist():
        total += value
    return total
