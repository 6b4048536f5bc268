"""Adapt a list of dicts or a map-style Dataset to the Source interface."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.data.contract import Source


@dataclass(frozen=True, eq=False)
class Items:
    """Wraps a collection whose items are dicts of numbers, arrays or CPU tensors."""

    collection: Any
    split: str

    def __len__(self) -> int:
        return len(self.collection)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Return the item as NumPy arrays.

        Raises:
            DataError: If the item is not a dict, or has a non-numeric value.
        """
        return _arrays(self.collection[index], f"{self.split}[{index}]")


def as_source(collection: Any, split: str) -> Source:
    """Return `collection` if it is a Source, and otherwise wrap it in one.

    Raises:
        DataError: If the collection has no length or cannot be indexed.
    """
    if isinstance(collection, Source):
        return collection
    missing = [name for name in ("__len__", "__getitem__") if not hasattr(collection, name)]
    if missing or isinstance(collection, (dict, str, bytes)):
        lacks = f" without {' and '.join(missing)}" if missing else ""
        raise _invalid_data_error(
            split, f"{type(collection).__name__}{lacks}", "a collection with a length and access by index"
        )
    return Items(collection, split)


def first_sample(source: Source, split: str) -> dict[str, np.ndarray]:
    """Read and validate the first sample of a user's source.

    Raises:
        DataError: If the source is empty, or the sample is not a dict of arrays.
    """
    if not isinstance(source, Source):
        raise _invalid_data_error(split, type(source).__name__, "an object with __len__ and sample(index)")
    if not len(source):
        raise _invalid_data_error(split, "0 samples", "at least one sample")
    try:
        sample = source.sample(0)
    except DataError:
        raise
    except Exception as error:
        raise _invalid_data_error(
            split, f"sample 0 raised {type(error).__name__}: {error}", "a dict of arrays"
        ) from error
    return _arrays(sample, f"{split}[0]")


def _arrays(item: Any, name: str) -> dict[str, np.ndarray]:
    if not isinstance(item, dict) or not item or not all(isinstance(key, str) for key in item):
        found = f"{name} is a {type(item).__name__}" + (" that is empty or has other keys" * isinstance(item, dict))
        raise _invalid_data_error(name, found, "a dict with names as keys, for example input_ids and labels")
    return {key: _array(value, f"{name}[{key!r}]") for key, value in item.items()}


def _array(value: Any, name: str) -> np.ndarray:
    try:
        array = np.asarray(value)
    except Exception as error:
        raise _invalid_data_error(
            name, f"{type(error).__name__}: {error}", "a number, an array or a CPU tensor"
        ) from error
    if array.dtype.kind not in "biuf":
        raise _invalid_data_error(
            name, f"{type(value).__name__} with dtype {array.dtype}", "integers, floats or booleans"
        )
    return array


def _invalid_data_error(field: str, found: str, expected: str) -> DataError:
    return DataError(
        "The result of the data function cannot be used as samples.",
        field=f"data.ref: {field}",
        found=found,
        expected=expected,
        next_step="Change what the function named by data.ref returns.",
    )
