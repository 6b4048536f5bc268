"""Put a corpus's windows between the special tokens that the tokenizer adds to a text, such as [CLS] and [SEP]."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import cast

import numpy as np

from trainingkit.core.errors import ConfigError
from trainingkit.data.contract import IGNORED, Corpus, Sample, Source
from trainingkit.data.mixture import SourceOrder, Streamed


@dataclass(frozen=True)
class Framing:
    """The tokens before and after the text of each window."""

    prefix: tuple[int, ...] = ()
    suffix: tuple[int, ...] = ()

    def __len__(self) -> int:
        return len(self.prefix) + len(self.suffix)

    def text_length(self, seq_len: int) -> int:
        """Return the tokens of text in a sample of `seq_len`, or raise ConfigError if there is no room for any."""
        if seq_len <= len(self):
            raise ConfigError(
                "`data.seq_len` leaves no room for text between the tokenizer's special tokens.",
                field="data.seq_len",
                found=seq_len,
                expected=f"more than {len(self)}",
                next_step="Raise data.seq_len.",
            )
        return seq_len - len(self)

    def apply(self, corpus: Corpus, separator_id: int) -> Corpus:
        """Frame both splits of one source, whose windows have the `text_length`."""
        if not self:
            return corpus
        kind = _FramedStream if isinstance(corpus.train, Streamed) else _FramedSource
        train = kind(corpus.train, self, separator_id)
        validation = _FramedSource(corpus.validation, self, separator_id)
        seq_len = (corpus.info.seq_len or 0) + len(self)
        return dataclasses.replace(corpus, train=train, validation=validation).with_info(seq_len=seq_len)


@dataclass(frozen=True, eq=False)
class _FramedSource:
    source: Source
    framing: Framing
    separator_id: int

    def __len__(self) -> int:
        return len(self.source)

    def sample(self, index: int) -> Sample:
        """Return `input_ids` and `labels`. The padding of a streamed window stays at the end."""
        window = self.source.sample(index)
        length = np.count_nonzero(window["labels"] != IGNORED)
        prefix = np.array(self.framing.prefix, np.int64)
        text = window["input_ids"][:length]
        if self.framing.suffix:
            # Cached documents start with the prefix, which an encoder's tokenizer never puts inside a text. It becomes
            # a second separator, as between RoBERTa's segments. Removing it would need padding in most windows.
            text = np.where(np.isin(text, prefix), self.separator_id, text)
        framed = np.concatenate([prefix, text, np.array(self.framing.suffix, np.int64)])
        return {name: np.concatenate([framed, values[length:]]) for name, values in window.items()}


class _FramedStream(_FramedSource):
    """A `Streamed` source, which keeps its order."""

    def source_order(self, seed: int) -> SourceOrder:
        return cast(Streamed, self.source).source_order(seed)
