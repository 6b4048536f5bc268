"""The interfaces of data sources: random access to samples, in a training and a validation split.

A `Source` returns samples as dicts of NumPy arrays, a `Corpus` pairs the sources of both splits with their metadata,
and `Padding` says how the token sequences of a batch are right-padded to a common length.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, runtime_checkable

import numpy as np

from trainingkit.core.datainfo import DataInfo

Sample = dict[str, np.ndarray]

IGNORED = -100
"""The label that cross-entropy skips, by PyTorch's and transformers' convention."""
LOSS_MASKS = ("completion_mask", "assistant_masks", "loss_mask")
"""Columns of pre-tokenized data in which 0 excludes a token from the loss."""


@runtime_checkable
class Source(Protocol):
    """A map-style dataset. `sample` must be thread-safe and deterministic.

    A source may also have a `padding` attribute (see `Padding`), and a method `sample_in_epoch(index, epoch)`, which
    the training loader then calls instead of `sample`. If its samples differ in length, a cheap and deterministic
    `sample_size(index)` that returns (tokens, labeled tokens) lets `batch.global` deal them by length. A `Mixture`
    also has its own `sample_order(seed)`, and may have an `excerpt` that the trials before training read instead.
    A true `reads_in_parallel` says that reading mostly releases the GIL, so that more threads are worth starting.
    """

    def __len__(self) -> int:
        """Return the number of samples, which never changes."""
        ...

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Return one sample. All samples have the same keys and dtypes; only token sequences may differ in length."""
        ...


@dataclass(frozen=True)
class Corpus:
    """An opened dataset with disjoint training and validation splits.

    Args:
        train: The training split.
        validation: The validation split.
        info: Metadata for the model and the report.
        preprocessor: The transformers tokenizer or image processor that produced the samples, if any. Export saves it.
    """

    train: Source
    validation: Source
    info: DataInfo
    preprocessor: Any = None

    def with_info(self, **changes: Any) -> Corpus:
        """Return a copy with some fields of `info` replaced."""
        return replace(self, info=replace(self.info, **changes))

    def with_overview(self, *lines: str) -> Corpus:
        """Return a copy with lines appended to the overview."""
        return self.with_info(overview=(*self.info.overview, *lines))

    def with_warnings(self, *warnings: str) -> Corpus:
        """Return a copy with more warnings, which are also recorded as notes."""
        return self.with_info(warnings=(*self.info.warnings, *warnings), notes=(*self.info.notes, *warnings))


@dataclass(frozen=True)
class Padding:
    """How to pad samples that have `input_ids`. A source selects it with an attribute named `padding`.

    Token ids are padded with `token_id`, labels with `IGNORED` and any other sequence with 0. `tokenizer.pad` is not
    used because the user's own samples come without a tokenizer and may have keys that it leaves unpadded.

    Args:
        token_id: The padding token.
        add_mask: Add an `attention_mask` to samples that are padded and have none.
        lengths: A fixed length per key. Other keys are padded to the longest sample of the batch.
    """

    token_id: int = 0
    add_mask: bool = False
    lengths: Mapping[str, int] = field(default_factory=dict)

    def apply(self, samples: Sequence[Sample]) -> Sequence[Sample]:
        """Return the padded samples. Samples that are not token sequences are returned unchanged."""
        first = samples[0]
        if "input_ids" not in first or any(sample.keys() != first.keys() for sample in samples):
            return samples
        lengths: dict[str, int] = {}
        for name in first:
            if all(sample[name].ndim == 1 for sample in samples):
                sizes = {len(sample[name]) for sample in samples}
                if len(sizes) > 1 or name in self.lengths:
                    lengths[name] = max(*sizes, self.lengths.get(name, 0))
        if self.add_mask and "input_ids" in lengths and "attention_mask" not in first:
            samples = [{**sample, "attention_mask": np.ones_like(sample["input_ids"])} for sample in samples]
            lengths["attention_mask"] = lengths["input_ids"]
        return [{**each, **{key: self._pad(key, each[key], size) for key, size in lengths.items()}} for each in samples]

    def _pad(self, name: str, values: np.ndarray, length: int) -> np.ndarray:
        fill = self.token_id if name.endswith("input_ids") else 0
        if name in ("labels", "label", "targets", "target", "y") and values.dtype.kind in "iu":
            values, fill = values.astype(np.int64), IGNORED
        return np.pad(values, (0, length - len(values)), constant_values=fill)
