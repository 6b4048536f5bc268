"""An infinite shuffled sample order that does not store its permutations.

Sample `j` of a run is item `permute(j mod n)` of epoch `j div n`. The permutation is a keyed Feistel network over Z_a x
Z_b with a * b >= n, applied repeatedly until the result is below n (the generalized Feistel and cycle-walking
constructions of J. Black, P. Rogaway, "Ciphers with arbitrary finite domains", CT-RSA 2002). The round function is the
SplitMix64 finalizer (Steele, Lea, Flood, OOPSLA 2014). It needs constant memory, and rarely a second iteration because
a * b - n < a. It is not cryptographically secure.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from trainingkit.core.errors import DataError

ROUNDS = 8
_GOLDEN = 0x9E3779B97F4A7C15
_LOW_64 = (1 << 64) - 1


@dataclass(frozen=True)
class SampleOrder:
    """A seeded sample order with a new permutation in each epoch.

    Args:
        n: The number of samples per epoch, with 1 <= n < 2**62.
        seed: Any integer. Only its low 64 bits are used.
        offset: The positions that earlier phases have read. This order's position 0 follows them.

    Raises:
        DataError: If there are no samples.
    """

    n: int
    seed: int
    offset: int = 0

    def __post_init__(self) -> None:
        if not 1 <= self.n < 1 << 62:
            raise DataError(
                "The dataset has no samples.",
                field="data",
                found=f"{self.n} samples",
                expected="at least one sample",
                next_step="Check the [data] section of the recipe.",
            )

    @property
    def is_sorted(self) -> bool:
        """False, because this order favors no assignment of samples to ranks. See `MixtureOrder`."""
        return False

    def in_steps(self, first: int, size: int) -> SampleOrder:
        """Return the order for steps of `size` samples from position `first`, which is the same."""
        return self

    def read_ahead(self, first_position: int, last_position: int) -> None:
        """Do nothing, because all samples are at hand."""

    def expecting(self, samples: int, position: int) -> SampleOrder:
        """Return the order for a run of `samples` samples, which is the same."""
        return self

    def excess(self, position: int, epochs: float) -> int | None:
        """Return None, because `n` is exact."""
        return None

    def places(self, position: int) -> list[dict[str, Any]]:
        """Return the state of the one source after `position` samples."""
        return [{"seed": self.seed, "length": self.n, "position": self.offset + position, "offset": self.offset}]

    def restored(self, places: Sequence[Mapping[str, Any]] | None, position: int) -> SampleOrder:
        """Return the order that `places` belong to."""
        return replace(self, seed=places[0]["seed"], offset=places[0]["offset"]) if places else self

    def continued(self, places: Sequence[Mapping[str, Any] | None]) -> SampleOrder:
        """Return the order of a phase that begins at the `places` of an earlier run."""
        (place,) = places
        if place is None or place["length"] != self.n:  # Other samples have another permutation.
            return self
        return replace(self, seed=place["seed"], offset=place["position"])

    def at(self, j: int) -> tuple[int, int]:
        """Return the (epoch, index) at position `j` >= 0."""
        return (self.offset + j) // self.n, int(self.indices(j, 1)[0])

    def indices(self, start: int, count: int) -> np.ndarray:
        """Return the indices at `count` positions from `start`, which may span epochs.

        Returns:
            [count] int64, each 0 <= index < n.
        """
        numbers = np.arange(self.offset + start, self.offset + start + count, dtype=np.uint64)
        epochs, positions = np.divmod(numbers, np.uint64(self.n))
        key = np.full(1, self.seed & _LOW_64, dtype=np.uint64)
        keys = _splitmix64(_splitmix64(key + _GOLDEN) + epochs * _GOLDEN)
        permuted = self._feistel(positions, keys)
        while (outside := np.flatnonzero(permuted >= self.n)).size:
            permuted[outside] = self._feistel(permuted[outside], keys[outside])
        return permuted.astype(np.int64)

    def _feistel(self, values: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Apply a keyed bijection of [0, a * b). `values` and `keys` are [count] uint64."""
        a = math.isqrt(self.n - 1) + 1
        b = -(-self.n // a)
        left, right = np.divmod(values, np.uint64(b))
        for number in range(1, ROUNDS, 2):
            left = (left + _splitmix64(right + keys + number * _GOLDEN % (1 << 64)) % a) % a
            right = (right + _splitmix64(left + keys + (number + 1) * _GOLDEN % (1 << 64)) % b) % b
        return left * b + right


def _splitmix64(values: np.ndarray) -> np.ndarray:
    """Apply the SplitMix64 finalizer, a 64-bit bijection in which every output bit depends on every input bit."""
    values = (values ^ (values >> 30)) * 0xBF58476D1CE4E5B9
    values = (values ^ (values >> 27)) * 0x94D049BB133111EB
    return values ^ (values >> 31)
