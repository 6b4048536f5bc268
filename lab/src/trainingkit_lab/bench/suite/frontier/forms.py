"""Simulated number formats ("forms"), each defined by a message's size and decoded values.

A form takes an fp32 tensor of shape [m, n], which holds m messages of n values, and splits each message with `by_rows`.
The cache keys of runs contain the names of the forms, of their attributes and of the block statistics.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from trainingkit.codec import Codec, message_bytes
from trainingkit.exchange.parts import Piece
from trainingkit.sync.auto.bucket_formats import CANDIDATES, BucketFormats, BucketId, block_statistics, sample_blocks
from trainingkit.sync.auto.levels import Level

FP32_BITS = 32
SCALE_BITS = 16
"""The size of a block's bf16 scale."""
SCALE_UP = 1 + 2**-8
"""Enlarges a scale by half a bf16 step, so that rounding never makes it smaller than the exact scale."""
HALF_RANGE = 3.0
"""The number of standard deviations that `Centroids` covers on each side of the mean."""
WORD_BITS = 64
"""Enumerative coding is considered only if the number of combinations fits in this many bits."""

Statistic = Callable[[Tensor], Tensor]


@dataclass(frozen=True)
class MessageSeed:
    """Identifies a message and seeds its random numbers.

    Attributes:
        name: The parameter's name.
        step: The number of the exchange.
        sender: Either "workers" or "owner".
    """

    name: str
    step: int
    sender: str

    def sender_generator(self, purpose: str) -> torch.Generator:
        """Return a generator that is specific to this sender."""
        return _seeded_generator(f"{self.name}|{self.step}|{self.sender}|{purpose}")

    def shared_generator(self, purpose: str) -> torch.Generator:
        """Return a generator that all senders share, so that its numbers need not be sent."""
        return _seeded_generator(f"{self.name}|{self.step}|{purpose}")

    own, shared = sender_generator, shared_generator  # The released names.


class Form(Protocol):
    """A number format for messages."""

    def bits(self, n: int) -> float:
        """Return the size in bits of a message of `n` values."""
        ...

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Return the values after encoding and decoding each row of `y` ([m, n] fp32), without modifying `y`."""
        ...


class Fp32:
    """Leaves values unchanged."""

    def bits(self, n: int) -> float:
        """Return 32 bits per value."""
        return float(FP32_BITS * n)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Return the input."""
        return y


def by_rows(y: Tensor, width: int, change: Callable[[Tensor], Tensor]) -> Tensor:
    """Split each message into rows of `width` values and a shorter remainder, and apply `change` to them.

    Args:
        y: The fp32 messages, with shape [m, n].
        change: A function that takes and returns a tensor of shape [m, rows, length].

    Returns:
        The transformed messages, with shape [m, n].
    """
    messages, n = y.shape
    whole = n - n % width
    parts = [change(y[:, :whole].reshape(messages, -1, width)).reshape(messages, whole)] if whole else []
    if n > whole:
        parts.append(change(y[:, whole:].unsqueeze(1)).squeeze(1))
    return torch.cat(parts, dim=1) if parts else y


def row_bits(n: int, width: int, bits: Callable[[int], float]) -> float:
    """Sum `bits(length)` over the rows into which `by_rows` splits `n` values."""
    whole, tail = divmod(n, width)
    return whole * bits(width) + (bits(tail) if tail else 0.0)


def as_bf16(values: Tensor) -> Tensor:
    """Round fp32 values to bfloat16 (nearest, ties to even) and return them as fp32."""
    return values.bfloat16().float()


def inverse(scale: Tensor) -> Tensor:
    """Return 1 / scale, or 0 where that is not finite."""
    reciprocal = 1 / scale
    return torch.where(reciprocal.isfinite(), reciprocal, 0.0)


def _seeded_generator(seed_text: str) -> torch.Generator:
    seed = int.from_bytes(hashlib.sha256(seed_text.encode()).digest()[:8], "little") >> 1
    return torch.Generator().manual_seed(seed)


@dataclass(frozen=True)
class Bf16:
    """Rounds every value to bfloat16."""

    def bits(self, n: int) -> float:
        """Return 16 bits per value."""
        return 16.0 * n

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Round to the nearest bfloat16."""
        return as_bf16(y)


@dataclass(frozen=True)
class Fp8:
    """Quantizes to 8-bit floats, with a bf16 scale that maps each block's maximum to the largest representable value.

    The formats are those of Micikevicius et al., "FP8 Formats for Deep Learning", 2022.

    Attributes:
        kind: A PyTorch float8 dtype.
        block: The number of values per scale.
    """

    kind: torch.dtype = torch.float8_e4m3fn
    block: int = 256

    def bits(self, n: int) -> float:
        """Return 8 bits per value plus 16 per block."""
        return row_bits(n, self.block, lambda length: SCALE_BITS + 8.0 * length)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Round to nearest, with saturation."""
        return by_rows(y, self.block, self._round)

    def _round(self, rows: Tensor) -> Tensor:
        top = torch.finfo(self.kind).max
        scale = as_bf16(largest(rows) / top)
        return (rows * inverse(scale)).clamp(-top, top).to(self.kind).float() * scale


@dataclass(frozen=True)
class Integers:
    """Quantizes linearly, mapping each block's largest magnitude to the outermost level.

    The levels are the integers -L .. L times a block scale, where L = 2**(width-1) - 1, so int2 is ternary. Rounding is
    to nearest, or stochastic and then unbiased (QSGD, Alistarh et al., NeurIPS 2017).

    Attributes:
        width: Bits per value, from 2 to 8.
        block: The number of values per bf16 scale.
        stochastic: Whether to use unbiased stochastic rounding.
    """

    width: int
    block: int = 64
    stochastic: bool = False

    def bits(self, n: int) -> float:
        """Return `width` bits per value plus 16 per block."""
        return row_bits(n, self.block, lambda length: SCALE_BITS + float(self.width) * length)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Return the quantized values."""
        generator = key.sender_generator("rounding") if self.stochastic else None
        return by_rows(y, self.block, lambda rows: self._round(rows, generator))

    def _round(self, rows: Tensor, generator: torch.Generator | None) -> Tensor:
        levels = 2 ** (self.width - 1) - 1
        scale = as_bf16(largest(rows) / levels * SCALE_UP)
        level = rows * inverse(scale)
        if generator is None:
            level = level.round_()
        else:
            level = level.add_(torch.rand(level.shape, generator=generator)).floor_()
        return level.clamp_(-levels, levels).mul_(scale)


def largest(rows: Tensor) -> Tensor:
    """Return the largest magnitude of each row, with shape [..., 1]."""
    return rows.abs().amax(-1, keepdim=True)


def mean_magnitude(rows: Tensor) -> Tensor:
    """Return the mean magnitude of each row, with shape [..., 1]."""
    return rows.abs().mean(-1, keepdim=True)


def root_mean_square(rows: Tensor) -> Tensor:
    """Return the RMS of each row, with shape [..., 1]."""
    return rows.square().mean(-1, keepdim=True).sqrt()


@dataclass(frozen=True)
class Levels:
    """The magnitudes of a sign, ternary or four-level quantizer, which uses one to two bits per value.

    Magnitudes are compared with thresholds, in units of a block statistic, to pick a level. A value decodes to its sign
    times its level times the block's scale. With `fit`, the scale minimizes the squared error (sum |y| l / sum l^2), so
    the decoded block is orthogonal to the residual and no larger in norm than the input.

        SIGN          1 bit     Seide et al. 2014; Karimireddy et al., EF-signSGD, ICML 2019
        TERNARY_MAX   2 bits    TernGrad's levels (Wen et al., NeurIPS 2017), rounded to nearest
        TERNARY       1.6 bits  thresholds of Ternary Weight Networks (Li et al. 2016), five trits per byte
        FOUR          2 bits    the Lloyd-Max quantizer for a Gaussian (Max 1960)

    Attributes:
        per_byte: The number of values packed into a byte. Blocks are padded to whole bytes.
        statistic: Computes a block's typical magnitude.
        thresholds: The ascending boundaries between levels, in units of the statistic.
        levels: The ascending magnitudes, in units of the scale.
        fit: Whether to fit the scale by least squares instead of using the statistic.
    """

    per_byte: int
    statistic: Statistic
    thresholds: tuple[float, ...]
    levels: tuple[float, ...]
    fit: bool


SIGN = Levels(8, mean_magnitude, (), (1.0,), False)
TERNARY_MAX = Levels(4, largest, (0.5,), (0.0, 1.0), False)
TERNARY = Levels(5, mean_magnitude, (0.75,), (0.0, 1.0), True)
FOUR = Levels(4, root_mean_square, (0.9816,), (0.4528, 1.510), True)


@dataclass(frozen=True)
class FewLevels:
    """Quantizes to signed `levels`, with one bf16 scale per `block` values."""

    levels: Levels
    block: int = 64

    def bits(self, n: int) -> float:
        """Return the size of the packed values plus 16 bits per block."""
        return row_bits(n, self.block, lambda length: SCALE_BITS + 8.0 * math.ceil(length / self.levels.per_byte))

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Round each value to its level."""
        return by_rows(y, self.block, self._round)

    def _round(self, rows: Tensor) -> Tensor:
        kind = self.levels
        statistic = kind.statistic(rows)
        size = rows.abs()
        unit = torch.full_like(rows, kind.levels[0])
        for threshold, below, above in zip(kind.thresholds, kind.levels[:-1], kind.levels[1:], strict=True):
            unit += (above - below) * (size > threshold * statistic)
        scale = _least_squares_scale(size, unit) if kind.fit else statistic
        return unit.copysign_(rows).mul_(as_bf16(scale))


def _least_squares_scale(magnitudes: Tensor, levels: Tensor) -> Tensor:
    """Return each row's scale s that minimizes sum (magnitudes - s * levels)^2, or 0 if all levels are 0."""
    power = levels.square().sum(-1, keepdim=True)
    return (magnitudes * levels).sum(-1, keepdim=True) / power.clamp_min(torch.finfo(torch.float32).tiny)


@dataclass(frozen=True)
class Centroids:
    """Quantizes values to the means of 2**width equal-width bins, which are sent in fp32.

    This is the quantizer of Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025. As in
    Templar's code, the bins span six standard deviations of the message.
    """

    width: int = 2

    def bits(self, n: int) -> float:
        """Return `width` bits per value, plus the table of means."""
        return float(self.width * n + FP32_BITS * 2**self.width)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Replace each value with the mean of its bin."""
        bins = 2**self.width
        mean, spread = y.mean(1, keepdim=True), y.std(1, correction=0, keepdim=True)
        place = (y - mean) * inverse(2 * HALF_RANGE * spread) * bins + bins / 2
        code = place.floor().clamp(0, bins - 1).long()
        count = torch.zeros(len(y), bins).scatter_add_(1, code, torch.ones_like(y))
        total = torch.zeros(len(y), bins).scatter_add_(1, code, y)
        return (total / count.clamp_min(1)).gather(1, code)


@dataclass(frozen=True)
class Rotated:
    """Rotates each block of values before quantizing it with `form`. A final partial block is not rotated.

    Random signs and a Hadamard transform spread outliers over a block (Suresh et al., "Distributed Mean Estimation with
    Limited Communication", ICML 2017). The signs come from a shared seed and are not sent. Transforming s^2 values
    takes two s-by-s matmuls, or 4s FLOPs per value.

    Args:
        form: The number format of the rotated values.
        block: The number of values that are rotated together: 16, 64, 256, 1024 or 4096.
    """

    form: Form
    block: int = 256

    def bits(self, n: int) -> float:
        """Return the wrapped form's message size."""
        return self.form.bits(n)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Rotate, quantize and rotate back."""
        whole = y.shape[1] - y.shape[1] % self.block
        signs = torch.randint(0, 2, (whole,), generator=key.shared_generator("signs")).float().mul_(2).sub_(1)
        rotated = y.clone()
        rotated[:, :whole] = _hadamard(y[:, :whole] * signs, self.block)
        rounded = self.form.decoded(rotated, key).clone()
        rounded[:, :whole] = _hadamard(rounded[:, :whole], self.block) * signs
        return rounded


def _hadamard(values: Tensor, block: int) -> Tensor:
    """Apply the orthonormal Hadamard transform, which is its own inverse, to each block of each row."""
    side = math.isqrt(block)
    matrix = _hadamard_matrix(side)
    return (matrix @ values.reshape(-1, side, side) @ matrix).view(values.shape)


@functools.cache
def _hadamard_matrix(side: int) -> Tensor:
    """Return Sylvester's symmetric, orthonormal Hadamard matrix of shape [side, side]."""
    assert side & (side - 1) == 0, "a Hadamard matrix by doubling needs a power of two"
    matrix = torch.ones(1, 1)
    while len(matrix) < side:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix / math.sqrt(side)


@functools.cache
def index_bits(keep: int, chunk: int) -> int:
    """Return the fewest bits that encode `keep` positions out of `chunk`, over four index encodings."""
    sizes = [plain_bits(keep, chunk), chunk, elias_fano_bits(keep, chunk)]
    choices = math.comb(chunk, keep)
    if choices <= 2**WORD_BITS:
        sizes.append((choices - 1).bit_length())
    return min(sizes)


def plain_bits(keep: int, chunk: int) -> int:
    """Return the size of fixed-width indices, for example 12 bits each in a chunk of 4096."""
    return keep * (chunk - 1).bit_length()


def elias_fano_bits(keep: int, chunk: int) -> int:
    """Return the size of an optimal Elias-Fano code (Elias 1974; Fano 1971).

    It needs about log2(chunk / keep) + 2 bits per index, regardless of the indices.
    """
    width = (chunk - 1).bit_length()
    return min(keep * low + keep + ((chunk - 1) >> low) for low in range(width + 1))


def selected_count(density: float, length: int) -> int:
    """Return how many of `length` values are sent, which is at least one."""
    return max(1, round(density * length))


def top_k_mask(scores: Tensor, keep: int) -> Tensor:
    """Return a mask of the `keep` largest entries in each row of finite values. Ties go to the lowest index."""
    length = scores.shape[-1]
    threshold = torch.from_numpy(np.partition(scores.numpy(), length - keep, axis=-1)[..., length - keep]).unsqueeze(-1)
    chosen = scores >= threshold
    if int(chosen.sum()) == keep * (scores.numel() // length):
        return chosen
    above, equal = scores > threshold, scores == threshold
    room = keep - above.sum(-1, keepdim=True)
    return above | (equal & (equal.cumsum(-1) <= room))


@dataclass(frozen=True)
class TopK:
    """Sends the values of largest magnitude in each chunk. The others decode to zero.

    Attributes:
        density: The fraction of values that is sent.
        form: The number format of the selected values.
        chunk: The number of values per chunk. A remainder forms its own chunk.
        group: The number of adjacent values that share an index and are ranked by their norm. It divides `chunk`.
    """

    density: float
    form: Form
    chunk: int = 4096
    group: int = 1

    def bits(self, n: int) -> float:
        """Return the bits of the selected values and their indices."""
        sent = row_bits(n, self.chunk, self._sent_count)
        return self.form.bits(int(sent)) + row_bits(n, self.chunk, self._index_bits)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Quantize the selected values and zero the others."""
        indices = by_rows(y, self.chunk, self._selection_mask).flatten().nonzero().squeeze(1)
        values = self.form.decoded(y.flatten()[indices].view(len(y), -1), key)
        return torch.zeros(y.numel()).index_copy_(0, indices, values.flatten()).view(y.shape)

    def _selection_mask(self, rows: Tensor) -> Tensor:
        """Return the selection mask, with shape [m, rows, length]."""
        group = self._group_size(rows.shape[-1])
        size = rows.abs() if group == 1 else rows.unflatten(-1, (-1, group)).square().sum(-1)
        chosen = top_k_mask(size, selected_count(self.density, size.shape[-1]))
        return chosen if group == 1 else chosen.repeat_interleave(group, -1)

    def _group_size(self, length: int) -> int:
        return self.group if length % self.group == 0 else 1

    def _sent_count(self, length: int) -> float:
        group = self._group_size(length)
        return float(group * selected_count(self.density, length // group))

    def _index_bits(self, length: int) -> float:
        groups = length // self._group_size(length)
        return float(index_bits(selected_count(self.density, groups), groups))


@dataclass(frozen=True)
class RandomK:
    """Sends a random subset of values, chosen by a shared seed instead of indices (Wangni et al., NeurIPS 2018).

    Attributes:
        density: The fraction of values that is sent.
        form: The number format of the selected values.
    """

    density: float
    form: Form

    def bits(self, n: int) -> float:
        """Return the bits of the selected values."""
        return self.form.bits(selected_count(self.density, n))

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Quantize the selected values and zero the others."""
        n = y.shape[1]
        order = torch.randperm(n, generator=key.shared_generator("places"))
        indices = order[: selected_count(self.density, n)].sort().values
        decoded = torch.zeros_like(y)
        decoded[:, indices] = self.form.decoded(y[:, indices], key)
        return decoded


@dataclass(frozen=True)
class PackageForm:
    """Adapts a real TrainingKit codec to the `Form` interface.

    Args:
        spec: The codec string, for example "all|int4(block=64)".
    """

    spec: str

    def bits(self, n: int) -> float:
        """Return the real message size. Raise ConfigError if the codec string is invalid."""
        return 8.0 * _codec(self.spec).message_bytes(n)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Encode and decode each message. A message that contains NaN or Inf decodes to NaN."""
        codec = _codec(self.spec)
        message = torch.empty(codec.message_bytes(y.shape[1]), dtype=torch.uint8)
        decoded = torch.empty_like(y)
        for values, out in zip(y, decoded, strict=True):
            if codec.encode(values.contiguous(), None, message, None):
                codec.decode(message, out)
            else:
                out.fill_(torch.nan)
        return decoded


@functools.cache
def _codec(spec: str) -> Codec:
    return Codec(spec)


class AdaptiveForm:
    """Chooses a codec per tensor, within the total bytes that the codec `base` would need.

    It simulates `sync`'s adaptive formats, and treats each tensor as one bucket. Errors are measured in the units of
    the input, normalized or not, on the owner's reply, which all workers decode. Each run needs its own instance.
    """

    def __init__(self, base: str) -> None:
        self._rung = Level(base, normalise=True)
        self._values = BucketFormats(active=True)
        self._costs: dict[BucketId, dict[str, int]] = {}
        self._step = 0
        self._last = base

    def bits(self, n: int) -> float:
        """Return the size of `n` values in the most recently used codec."""
        return PackageForm(self._last).bits(n)

    def decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Encode and decode with the codec chosen for this tensor."""
        if key.step != self._step:
            self._values.step_done(key.step, self._rung, self._rung, self._costs, committed=True)
            self._step = key.step
        n = y.shape[1]
        place = BucketId(key.name, n)
        self._last = self._values.codec(place, self._rung)
        decoded = PackageForm(self._last).decoded(y, key)
        if key.sender == "owner":
            self._costs[place] = {codec: message_bytes(codec, n) for codec in CANDIDATES}
            if self._values.samples(key.step):
                self._values.add_sample(
                    place, block_statistics(sample_blocks([Piece(0, decoded[0])], n)).before_encoding(self._last)
                )
        return decoded
