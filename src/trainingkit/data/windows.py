"""Cut a token stream into language-modeling samples of equal length."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.stream import TokenStream

BYTE_VOCAB = 256
FILE_SEPARATOR = 0
"""The byte that follows each file when bytes are the tokens. NUL does not occur in text."""


@dataclass(frozen=True, eq=False)
class Windows:
    """Non-overlapping windows of `seq_len` tokens. A shorter remainder is skipped."""

    stream: TokenStream
    seq_len: int

    def __len__(self) -> int:
        return len(self.stream) // self.seq_len

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Return `input_ids` and equal `labels`, each [seq_len] int64. The model shifts the labels.

        Raises:
            IndexError: If there is no such window.
        """
        if not 0 <= index < len(self):
            raise IndexError(f"window {index} of {len(self)}")
        ids = self.stream.read(index * self.seq_len, (index + 1) * self.seq_len)
        return {"input_ids": ids, "labels": ids.copy()}


def language_corpus(train: TokenStream, validation: TokenStream, seq_len: int, facts: DataInfo) -> Corpus:
    """Cut both splits into windows, and add the sample counts and skipped tokens to `facts`.

    Raises:
        DataError: If a split has fewer tokens than one window.
    """
    notes = list(facts.notes)
    for name, stream in (("train", train), ("validation", validation)):
        if len(stream) < seq_len:
            raise _too_short_error(name, len(stream), seq_len)
        if rest := len(stream) % seq_len:
            notes.append(f"The last {rest} tokens of {name} do not fill a window and are skipped.")
    splits = Windows(train, seq_len), Windows(validation, seq_len)
    counts = {"train_samples": len(splits[0]), "validation_samples": len(splits[1])}
    info = dataclasses.replace(facts, task="language", seq_len=seq_len, notes=tuple(notes), **counts)
    return Corpus(*splits, info)


def language_info(name: str, sha256: str, licence: str, **more: object) -> DataInfo:
    """Return the metadata of a text corpus whose sample counts are not known yet."""
    base = DataInfo(name, "language", sha256, licence, train_samples=0, validation_samples=0)
    return dataclasses.replace(base, **more)  # pyright: ignore[reportArgumentType]


def byte_corpus_info(name: str, sha256: str, licence: str, notes: tuple[str, ...]) -> DataInfo:
    """Return the metadata of a corpus whose tokens are bytes."""
    return language_info(name, sha256, licence, vocab_size=BYTE_VOCAB, bytes_per_token=1.0, notes=notes)


def _too_short_error(split: str, n_tokens: int, seq_len: int) -> DataError:
    other = "raise data.validation_share" if split == "validation" else "lower data.validation_share"
    return DataError(
        f"The {split} split is shorter than one window.",
        field="data.seq_len",
        found=f"{n_tokens} tokens for {split}",
        expected=f"at least {seq_len} tokens (data.seq_len)",
        next_step=f"Add text, lower data.seq_len, or {other}.",
    )
