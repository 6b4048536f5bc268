"""Subsample text without spaces during BPE training, so that memory stays bounded.

Training keeps every distinct word in memory. Text with spaces repeats its words, but in Chinese or base64 every clause
is a new word, which costs about 90 bytes of memory per byte of text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

SPACELESS_BYTES = 2 * 10**6
"""The maximum number of bytes without spaces that the tokenizer is trained on."""
LONGEST_WORD = 32
_SPACELESS = re.compile(rf"\S{{{LONGEST_WORD + 1},}}")


class Sampler:
    """Keeps ordinary words, and an evenly spaced sample of long runs without spaces, split into short pieces.

    Attributes:
        skipped_bytes: The number of bytes skipped so far.
    """

    def __init__(self, budget: int = SPACELESS_BYTES) -> None:
        self._budget = budget
        self._used = 0
        self.skipped_bytes = 0

    def __call__(self, text: str, share_done: float) -> list[str]:
        """Return the parts of `text` to train on. `share_done` is the fraction of the corpus read so far."""
        runs = _SPACELESS.findall(text)
        if not runs:
            return [text]
        return [_SPACELESS.sub(" ", text), *self._words(runs, max(0.25, share_done))]

    def _words(self, runs: list[str], share: float) -> Iterator[str]:
        for run in runs:
            room = round(self._budget * share) - self._used
            size = len(run.encode("utf-8", "replace"))
            taken = run if size <= room else run[: max(room, 0) * len(run) // size]
            used = len(taken.encode("utf-8", "replace"))
            self._used += used
            self.skipped_bytes += size - used
            yield from (taken[i : i + LONGEST_WORD] for i in range(0, len(taken), LONGEST_WORD))
