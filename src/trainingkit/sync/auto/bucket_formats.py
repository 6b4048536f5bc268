"""Choose a number format for each bucket, so that a byte budget gives the least quantization error (`sync.adaptive`).

A bucket is described by its mean square and two statistics relative to it. The crest is the squared peak of a block of
64: 2.9 for uniform values, 7 for normal, 12 for Laplace and 64 for a single outlier. The spread is the squared mean
magnitude of a block of 256: 0.75, 0.64, 0.5 and 0 for the same distributions.

For a fine absmax quantizer with levels -L to L, the relative error depends only on the crest c:

    mean squared error / mean square = c / (12 L^2)

Coarse quantizers depend on little else, except `int2`, whose error follows the spread. `ERRORS` holds values measured
on generalized normal distributions (exponents 0.25 to 4) and on products of normal and log-normal variables.

Under top-k, all buckets keep the selection and differ in the format of the selected values. Those lie just above their
chunk's threshold, whatever the distribution, so each format has one relative error (`TOP_K_ERRORS`).

Every bucket starts in the smallest format. The upgrade that saves the most error per byte is then applied until the
budget is spent, which is optimal if error is convex in bytes.

The statistics come from the decoded mean gradient, so they need no extra communication. The mean is sampled every
`SAMPLE_EVERY` steps. Formats are chosen again every `RENEW_STEPS` steps, and whenever the level or the buckets change.
All operations round uniquely under IEEE 754, and sums use float64 in a fixed pairwise order that does not depend on
SIMD width, so all ranks, replays and resumed runs make the same choice.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any

import torch
from torch import Tensor

from trainingkit.codec import parse
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.exchange.parts import Part, Piece
from trainingkit.sync.auto.levels import MOMENT_WARMUP_STEPS, FormatChoice, Level
from trainingkit.sync.format_candidates import DENSE_CANDIDATES, TOP_K_FORMATS, format_candidates

INT2, INT3, INT4 = "all|int2(block=256)", "all|int3(block=64)", "all|int4(block=64)"
CRESTS = (2.9, 4.7, 6.9, 9.1, 12.0, 17.0, 23.4, 32.3, 42.7, 51.6, 60.0, 64.0)
SPREADS = (0.751, 0.708, 0.638, 0.587, 0.502, 0.425, 0.303, 0.217, 0.13, 0.069, 0.02, 0.004)
"""The spreads of the reference distributions whose crests are in `CRESTS`."""
ERRORS = {
    INT2: (0.118, 0.149, 0.19, 0.228, 0.275, 0.346, 0.435, 0.55, 0.67, 0.785, 0.858, 0.87),
    INT3: (0.0267, 0.0429, 0.0632, 0.082, 0.105, 0.12, 0.12, 0.104, 0.069, 0.045, 0.0135, 0.0005),
    INT4: (0.00495, 0.0079, 0.0116, 0.0153, 0.0205, 0.0268, 0.031, 0.0315, 0.0228, 0.0163, 0.0053, 0.0002),
    "all|int8(block=64)": (
        *(1.5e-5, 2.4e-5, 3.6e-5, 4.7e-5, 6.25e-5, 8.8e-5),
        *(1.21e-4, 1.64e-4, 1.85e-4, 1.9e-4, 1.05e-4, 1.5e-5),
    ),
    "all|fp8(block=64, format=e4m3)": (
        *(6.3e-4, 6.6e-4, 6.3e-4, 6.05e-4, 5.6e-4, 5.2e-4),
        *(4.45e-4, 3.5e-4, 2.4e-4, 1.4e-4, 5e-5, 8e-6),
    ),
    "all|fp8(block=64, format=e5m2)": (
        *(2.5e-3, 2.6e-3, 2.5e-3, 2.4e-3, 2.3e-3, 2.05e-3),
        *(1.77e-3, 1.38e-3, 9.3e-4, 5.4e-4, 1.8e-4, 1.2e-5),
    ),
}
"""The relative mean squared error of each codec on each reference distribution."""
DECODED_SPREADS = {
    INT2: (0.626, 0.598, 0.551, 0.521, 0.475, 0.435, 0.373, 0.334, 0.256, 0.232, 0.112, 0.022),
    INT3: (0.713, 0.656, 0.561, 0.485, 0.374, 0.28, 0.177, 0.113, 0.066, 0.035, 0.012, 0.004),
    INT4: (0.744, 0.698, 0.623, 0.566, 0.472, 0.385, 0.255, 0.17, 0.092, 0.049, 0.015, 0.004),
}
"""The spreads of the reference distributions after decoding, which rounds small values to zero."""
CANDIDATES = DENSE_CANDIDATES
"""The dense codecs that a bucket can use, smallest first."""
TOP_K_ERRORS: dict[str, float] = dict(zip(TOP_K_FORMATS, (0.045, 0.026, 0.0048, 1.5e-5), strict=True))
"""The relative mean squared error of the selected values. It lies between those of normal and Laplace distributions."""
MIN_GAIN = 0.03
"""Formats change only if that reduces the expected error by at least this fraction."""

SAMPLE_EVERY = 8
FIRST_STEPS = 10
RENEW_STEPS = 50
STATS_DECAY = 0.5
"""The factor applied to earlier samples after each choice."""
WIDE_BLOCK = 256
NARROW_BLOCK = 64
SAMPLE_BLOCKS = 64
"""Number of evenly spaced 256-element blocks in a sample."""


@dataclass(frozen=True)
class ValueStats:
    """Statistics of a sample of a bucket's values.

    Args:
        energy: Sum of squares.
        peaks: Sum of 64 * max(|x|)^2 over blocks of 64.
        spread: Sum of sum(|x|)^2 / 256 over blocks of 256.
        count: Number of values.
    """

    energy: float = 0.0
    peaks: float = 0.0
    spread: float = 0.0
    count: float = 0.0

    def __add__(self, other: ValueStats) -> ValueStats:
        """Combine the statistics of two samples."""
        return ValueStats(
            self.energy + other.energy, self.peaks + other.peaks, self.spread + other.spread, self.count + other.count
        )

    def before_encoding(self, codec: str) -> ValueStats:
        """Estimate the original values' statistics from these decoded ones. They differ only for `int2`."""
        if codec not in DECODED_SPREADS or not self.energy > 0:
            return self
        decoded, knots = self.spread / self.energy, DECODED_SPREADS[codec][::-1]
        spread = self.energy * interpolate(decoded, knots, SPREADS[::-1])
        if codec != INT2:
            return replace(self, spread=spread)
        return replace(self, peaks=self.energy * interpolate(decoded, knots, CRESTS[::-1]), spread=spread)

    def down_weight(self, share: float) -> ValueStats:
        """Return the statistics multiplied by `share`."""
        return ValueStats(self.energy * share, self.peaks * share, self.spread * share, self.count * share)


@dataclass(frozen=True)
class BucketErrors:
    """Predicts one bucket's quantization error under each codec.

    Args:
        energy: The bucket's estimated sum of squares.
        crest, spread: The squared peak and squared mean magnitude of a block, relative to the mean square.
        costs: Message size in bytes under each candidate codec.
    """

    energy: float
    crest: float
    spread: float
    costs: Mapping[str, int]

    def error(self, codec: str) -> float:
        """Return the expected squared error under a codec."""
        if codec not in ERRORS:
            return self.energy * TOP_K_ERRORS[codec.split("|")[1]]
        if codec == INT2:
            return self.energy * interpolate(self.spread, SPREADS[::-1], ERRORS[codec][::-1])
        return self.energy * interpolate(self.crest, CRESTS, ERRORS[codec])

    @staticmethod
    def from_sample(stats: ValueStats, elements: int, costs: Mapping[str, int], base: str = INT4) -> BucketErrors:
        """Extrapolate a sample's statistics to a bucket of `elements` elements, for the candidates of `base`."""
        own = {codec: costs[codec] for codec in format_candidates(base)}
        each = stats.energy / stats.count
        return BucketErrors(each * elements, stats.peaks / stats.energy, stats.spread / stats.energy, own)


@dataclass(frozen=True)
class BucketId:
    """Identifies a bucket by the name of its first matrix and the total element count of its matrices."""

    name: str
    elements: int


NO_MATRICES = BucketId("", 0)
"""The ID of a bucket that has no matrices."""


class BucketFormats:
    """Chooses each bucket's codec. If `active` is false, all buckets use the compression level's codec.

    Attributes:
        on_choice: Called on every rank when a bucket's format changes.
    """

    def __init__(self, *, active: bool) -> None:
        self.active = active
        self.on_choice: Callable[[FormatChoice], None] = _log_format_choice
        self._level: Level | None = None
        self._chosen: dict[BucketId, str] = {}
        self._stats: dict[BucketId, ValueStats] = {}
        self._normalized = False
        self._start_step = 0
        self._step_samples: dict[BucketId, ValueStats] = {}

    def codec(self, bucket_id: BucketId, level: Level) -> str:
        """Return a bucket's codec. A bucket without an assigned codec gets the most compact codec in use."""
        if level != self._level or not self._chosen:
            return level.codec
        return self._chosen.get(bucket_id) or min(self._chosen.values(), key=format_candidates(level.codec).index)

    def samples(self, step: int) -> bool:
        """Return whether gradient statistics are collected at the zero-based `step`."""
        return self.active and step % SAMPLE_EVERY == 0 and step >= self._start_step + MOMENT_WARMUP_STEPS

    def add_sample(self, bucket_id: BucketId, stats: ValueStats) -> None:
        """Record statistics of a bucket's normalized mean gradient. Runs on the queue's last thread."""
        self._step_samples[bucket_id] = stats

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
        if level.normalise != self._normalized:
            self._stats, self._normalized, self._start_step = {}, level.normalise, step - 1
        elif committed:
            for bucket_id, stats in self._step_samples.items():
                self._stats[bucket_id] = self._stats.get(bucket_id, ValueStats()) + stats
        self._step_samples = {}
        if self._is_format_choice_due(step, following, costs):
            self._choose_new_formats(step, following, costs)

    def describe(self) -> dict[str, Any]:
        """Return the number of buckets per codec, or an empty dict if inactive."""
        return {"adaptive": dict(Counter(self._chosen.values()))} if self.active else {}

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state, which is empty if inactive."""
        if not self.active:
            return {}
        return {
            "rung": [self._level.codec, self._level.normalise] if self._level else None,
            "normalised": self._normalized,
            "since": self._start_step,
            "chosen": [[bucket_id.name, bucket_id.elements, codec] for bucket_id, codec in self._chosen.items()],
            "known": [
                [bucket_id.name, bucket_id.elements, *astuple(stats)] for bucket_id, stats in self._stats.items()
            ],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the choices and statistics. An empty state resets them."""
        if not self.active:
            return
        level = state.get("rung")
        self._level = Level(str(level[0]), bool(level[1])) if level else None
        self._normalized = bool(state.get("normalised", False))
        self._start_step = int(state.get("since", 0))
        self._chosen = {BucketId(name, elements): codec for name, elements, codec in state.get("chosen", [])}
        self._stats = {BucketId(name, elements): ValueStats(*sums) for name, elements, *sums in state.get("known", [])}
        self._step_samples = {}

    def _is_format_choice_due(self, step: int, level: Level, costs: dict[BucketId, dict[str, int]]) -> bool:
        if not costs or not supports_bucket_formats(level) or level.normalise != self._normalized:
            return False
        if step < FIRST_STEPS or not self._list_sampled_buckets(costs):
            return False
        return step % RENEW_STEPS == 0 or level != self._level or costs.keys() != self._chosen.keys()

    def _choose_new_formats(self, step: int, level: Level, costs: dict[BucketId, dict[str, int]]) -> None:
        """Choose new formats. Buckets whose samples were all zero keep the compression level's codec."""
        sampled = self._list_sampled_buckets(costs)
        buckets = [
            BucketErrors.from_sample(self._stats[bucket_id], bucket_id.elements, costs[bucket_id], level.codec)
            for bucket_id in sampled
        ]
        before = {bucket_id: self.codec(bucket_id, level) for bucket_id in costs}
        codecs = choose_formats(buckets, level.codec, [before[bucket_id] for bucket_id in sampled])
        self._level = level
        self._stats = {bucket_id: self._stats[bucket_id].down_weight(STATS_DECAY) for bucket_id in sampled}
        self._chosen = {**dict.fromkeys(costs, level.codec), **dict(zip(sampled, codecs, strict=True))}
        if self._chosen != before:
            named = {bucket_id.name: codec for bucket_id, codec in self._chosen.items()}
            self.on_choice(FormatChoice(step, named, _explain_choice(buckets, codecs, level.codec)))

    def _list_sampled_buckets(self, costs: dict[BucketId, dict[str, int]]) -> list[BucketId]:
        return [bucket_id for bucket_id in costs if self._stats.get(bucket_id, ValueStats()).energy > 0]


def supports_bucket_formats(level: Level) -> bool:
    """Return whether a level supports per-bucket formats: it must be normalized and use a candidate codec."""
    return level.normalise and bool(format_candidates(level.codec))


def check_adaptive(codec: str, *, normalise: bool) -> str:
    """Check that a codec supports `sync.adaptive`, and return its canonical string.

    Raises:
        ConfigError: If the codec is invalid, has no `format_candidates`, or is not normalized.
    """
    text = str(parse(codec, field="sync.codec"))
    is_supported = bool(format_candidates(text))
    if is_supported and not normalise:
        raise ConfigError(
            "sync.adaptive needs sync.normalise.",
            field="sync.adaptive",
            found="true, without sync.normalise",
            expected="normalized gradients, so that the errors of buckets are comparable",
            next_step="Set sync.normalise = true, or leave sync.adaptive out.",
        )
    if is_supported:
        return text
    raise ConfigError(
        "sync.adaptive does not work with this codec.",
        field="sync.adaptive",
        found=f"true, with codec {text!r}",
        expected=f"codec 'auto', one of {', '.join(CANDIDATES)}, or topk with one of {', '.join(TOP_K_FORMATS)}",
        next_step="Name one of these codecs, or leave sync.adaptive out.",
    )


def choose_formats(buckets: Sequence[BucketErrors], base: str, before: Sequence[str]) -> list[str]:
    """Return the per-bucket codecs with the least expected error, within the total bytes of the codec `base`.

    Args:
        before: The current codecs. They are kept if they fit and the gain would be below `MIN_GAIN`.
    """
    budget = total_bytes(buckets, [base] * len(buckets))
    chosen = _choose_formats_greedily(buckets, budget)
    current = list(before) if total_bytes(buckets, before) <= budget else [base] * len(buckets)
    improves = total_expected_error(buckets, chosen) < (1.0 - MIN_GAIN) * total_expected_error(buckets, current)
    return chosen if improves else current


def total_bytes(buckets: Sequence[BucketErrors], codecs: Sequence[str]) -> int:
    """Return the total message size in bytes."""
    return sum(each.costs[codec] for each, codec in zip(buckets, codecs, strict=True))


def total_expected_error(buckets: Sequence[BucketErrors], codecs: Sequence[str]) -> float:
    """Return the total expected squared error."""
    return math.fsum(each.error(codec) for each, codec in zip(buckets, codecs, strict=True))


def interpolate(x: float, knots: Sequence[float], values: Sequence[float]) -> float:
    """Interpolate linearly between ascending `knots`, clamping at both ends."""
    if x <= knots[0]:
        return values[0]
    for left, right, low, high in zip(knots, knots[1:], values, values[1:], strict=False):
        if x <= right:
            return low + (high - low) * ((x - left) / (right - left))
    return values[-1]


def _choose_formats_greedily(buckets: Sequence[BucketErrors], budget_bytes: int) -> list[str]:
    chosen = [min(each.costs, key=each.costs.__getitem__) for each in buckets]
    bytes_left = budget_bytes - total_bytes(buckets, chosen)
    upgrades = [_find_best_upgrade(i, each, chosen[i], bytes_left) for i, each in enumerate(buckets)]
    heap = [upgrade for upgrade in upgrades if upgrade is not None]
    heapq.heapify(heap)
    while heap:
        _, index, extra_bytes, codec = heapq.heappop(heap)
        if extra_bytes <= bytes_left:
            chosen[index] = codec
            bytes_left -= extra_bytes
        following = _find_best_upgrade(index, buckets[index], chosen[index], bytes_left)
        if following is not None:
            heapq.heappush(heap, following)
    return chosen


_Upgrade = tuple[float, int, int, str]
"""A format upgrade: (negated error saved per byte, bucket index, extra bytes, codec)."""


def _find_best_upgrade(index: int, bucket: BucketErrors, current: str, bytes_left: int) -> _Upgrade | None:
    """Return the larger format, within `bytes_left`, that reduces the bucket's error the most per extra byte."""
    upgrades: list[_Upgrade] = []
    for codec, cost in bucket.costs.items():
        saved, extra_bytes = bucket.error(current) - bucket.error(codec), cost - bucket.costs[current]
        if saved > 0 and 0 <= extra_bytes <= bytes_left:
            upgrades.append((-saved / max(extra_bytes, 1), index, extra_bytes, codec))
    return min(upgrades, default=None)


def _explain_choice(buckets: Sequence[BucketErrors], codecs: Sequence[str], base: str) -> str:
    same = [base] * len(buckets)
    error = total_expected_error(buckets, codecs) / total_expected_error(buckets, same)
    size = total_bytes(buckets, codecs) / total_bytes(buckets, same)
    return f"{error:.0%} of the expected error of {base} in all buckets, in {size:.1%} of its bytes"


def _log_format_choice(choice: FormatChoice) -> None:
    LOG.info("Number format now chosen per bucket, from step %d: %s", choice.step + 1, choice.reason)


def part_stats(part: Part) -> ValueStats:
    """Return statistics of a part's decoded mean. They are empty if the part has no complete block."""
    blocks = sample_blocks(part.values.pieces, part.layout.elements)
    return block_statistics(blocks).before_encoding(str(part.codec.spec))


def block_statistics(blocks: Tensor) -> ValueStats:
    """Return statistics of a finite [n, 256] fp32 tensor."""
    if not len(blocks):
        return ValueStats()
    magnitudes = blocks.double().abs()
    peaks = magnitudes.view(-1, NARROW_BLOCK).amax(-1)
    rows = _row_sums(magnitudes)
    return ValueStats(
        energy=math.fsum(_row_sums(magnitudes * magnitudes).tolist()),
        peaks=NARROW_BLOCK * math.fsum((peaks * peaks).tolist()),
        spread=math.fsum((rows * rows).tolist()) / WIDE_BLOCK,
        count=blocks.numel(),
    )


def sample_blocks(pieces: Sequence[Piece], elements: int) -> Tensor:
    """Copy up to `SAMPLE_BLOCKS` evenly spaced blocks to the host, as [n, 256]. Pieces must be aligned to 256."""
    blocks = elements // WIDE_BLOCK
    wanted = min(blocks, SAMPLE_BLOCKS)
    numbers = torch.tensor([i * blocks // wanted for i in range(wanted)], dtype=torch.long)
    samples = [torch.zeros(0, WIDE_BLOCK)]
    for piece in pieces:
        first, count = piece.start // WIDE_BLOCK, piece.tensor.numel() // WIDE_BLOCK
        here = numbers[(numbers >= first) & (numbers < first + count)] - first
        samples.append(piece.tensor[: count * WIDE_BLOCK].view(-1, WIDE_BLOCK)[here].cpu())
    return torch.cat(samples)


def _row_sums(values: Tensor) -> Tensor:
    """Sum each row pairwise in a fixed order. The row length must be a power of two."""
    while values.shape[1] > 1:
        half = values.shape[1] // 2
        values = values[:, :half] + values[:, half:]
    return values[:, 0]
