"""kind = "python": data returned by a user-defined function.

Lists of dicts and map-style Datasets are validated and adapted to the `Source` interface.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.pyref import load_ref
from trainingkit.data.contract import Corpus, Source
from trainingkit.data.registry import SOURCES, DataSection

EXPECTED_RESULT = "a Corpus, or a pair (train, validation) of Sources, lists of dicts or map-style Datasets of dicts"
DIGEST_NOTE = (
    "sha256 covers the reference, its arguments, the lengths and the samples' names and dtypes, not the content."
)


@SOURCES.register("python")
class PythonData(DataSection):
    """Data from a user-defined function, which each worker calls once and which must return the same data in each."""

    ref: str = Field(min_length=1, description="package.module:function, or file.py:function")
    args: dict[str, Any] = Field(default={}, description="keyword arguments of the function")
    vocab_size: int | None = Field(default=None, ge=1, description="number of token ids, for token samples")
    classes: int | None = Field(default=None, ge=1, description="number of classes, for classification")

    def open(self) -> Corpus:
        """Call the user's data function and validate its result.

        Raises:
            ConfigError: If the reference does not name a function.
            DataError: If the function raises or does not return a dataset.
        """
        result = self._call_data_function()
        if isinstance(result, Corpus):
            _first_sample(result.train, "train")
            _first_sample(result.validation, "validation")
            return result
        if not isinstance(result, (tuple, list)) or len(result) != 2:
            length = f" of {len(result)} items" if isinstance(result, (tuple, list)) else ""
            raise DataError(
                f"{self.ref} did not return data.",
                field="data.ref",
                found=type(result).__name__ + length,
                expected=EXPECTED_RESULT,
                next_step="Return two collections whose items are dicts of arrays or tensors.",
            )
        train, validation = _as_source(result[0], "train"), _as_source(result[1], "validation")
        sample = _first_sample(train, "train")
        _first_sample(validation, "validation")
        return Corpus(train, validation, self._build_data_info(train, validation, sample))

    def _call_data_function(self) -> Any:
        function = load_ref(self.ref, field="data.ref")
        if not callable(function):
            raise ConfigError(
                "`data.ref` does not name a function.",
                field="data.ref",
                found=f"{self.ref} is a {type(function).__name__}",
                expected="a function",
                next_step="Name the function itself, without calling it.",
            )
        try:
            return function(**self.args)
        except DataError:
            raise
        except Exception as error:
            raise DataError(
                f"The data function raised {type(error).__name__}: {error}",
                field="data.ref",
                found=f"{self.ref} called with {self.args}",
                expected=EXPECTED_RESULT,
                next_step="Call it directly to see the full traceback.",
            ) from error

    def _build_data_info(self, train: Source, validation: Source, sample: dict[str, Any]) -> DataInfo:
        ids, pixels = sample.get("input_ids"), sample.get("pixel_values")
        layout = {name: str(value.dtype) for name, value in sorted(sample.items())}
        ref = Path(self.ref).name  # The file may be in a different folder on each host.
        identity = json.dumps([ref, self.args, len(train), len(validation), layout], sort_keys=True, default=str)
        return DataInfo(
            self.ref,
            "language" if ids is not None else "images" if pixels is not None else "custom",
            hashlib.sha256(identity.encode()).hexdigest(),
            "not stated",
            len(train),
            len(validation),
            vocab_size=self.vocab_size,
            seq_len=ids.shape[-1] if ids is not None and ids.ndim else None,
            classes=self.classes,
            image_shape=pixels.shape if pixels is not None and pixels.ndim == 3 else None,
            notes=(DIGEST_NOTE,),
        )


@dataclass(frozen=True, eq=False)
class CollectionSource:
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
        return _item_to_arrays(self.collection[index], f"{self.split}[{index}]")


def _as_source(collection: Any, split: str) -> Source:
    """Return `collection` if it is a Source, and otherwise wrap it in one.

    Raises:
        DataError: If the collection has no length or cannot be indexed.
    """
    if isinstance(collection, Source):
        return collection
    missing = [name for name in ("__len__", "__getitem__") if not hasattr(collection, name)]
    if missing or isinstance(collection, (dict, str, bytes)):
        lacks = f" without {' and '.join(missing)}" if missing else ""
        problem = type(collection).__name__ + lacks
        raise _invalid_data_error(split, problem, "a collection with a length and access by index")
    return CollectionSource(collection, split)


def _first_sample(source: Source, split: str) -> dict[str, np.ndarray]:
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
        problem = f"sample 0 raised {type(error).__name__}: {error}"
        raise _invalid_data_error(split, problem, "a dict of arrays") from error
    return _item_to_arrays(sample, f"{split}[0]")


def _item_to_arrays(item: Any, name: str) -> dict[str, np.ndarray]:
    if not isinstance(item, dict) or not item or not all(isinstance(key, str) for key in item):
        detail = " that is empty or has other keys" if isinstance(item, dict) else ""
        problem = f"{name} is a {type(item).__name__}{detail}"
        raise _invalid_data_error(name, problem, "a dict with names as keys, for example input_ids and labels")
    return {key: _to_numeric_array(value, f"{name}[{key!r}]") for key, value in item.items()}


def _to_numeric_array(value: Any, name: str) -> np.ndarray:
    try:
        array = np.asarray(value)
    except Exception as error:
        problem = f"{type(error).__name__}: {error}"
        raise _invalid_data_error(name, problem, "a number, an array or a CPU tensor") from error
    if array.dtype.kind not in "biuf":
        problem = f"{type(value).__name__} with dtype {array.dtype}"
        raise _invalid_data_error(name, problem, "integers, floats or booleans")
    return array


def _invalid_data_error(field: str, found: str, expected: str) -> DataError:
    return DataError(
        "The result of the data function cannot be used as samples.",
        field=f"data.ref: {field}",
        found=found,
        expected=expected,
        next_step="Change what the function named by data.ref returns.",
    )
