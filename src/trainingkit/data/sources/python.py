"""kind = "python": data returned by a user-defined function."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.pyref import load_ref
from trainingkit.data.contract import Corpus, Source
from trainingkit.data.items import as_source, first_sample
from trainingkit.data.registry import SOURCES, DataSection

EXPECTED = "a Corpus, or a pair (train, validation) of Sources, lists of dicts or map-style Datasets of dicts"
NOTE = "sha256 covers the reference, its arguments, the lengths and the samples' names and dtypes, not the content."


@SOURCES.register("python")
class PythonData(DataSection):
    """The function is called once per worker and must give every worker the same data."""

    ref: str = Field(min_length=1, description="package.module:function, or file.py:function")
    args: dict[str, Any] = Field(default={}, description="keyword arguments of the function")
    vocab_size: int | None = Field(default=None, ge=1, description="number of token ids, for token samples")
    classes: int | None = Field(default=None, ge=1, description="number of classes, for classification")

    def open(self) -> Corpus:
        """Call the function and validate its result.

        Raises:
            ConfigError: If the reference does not name a function.
            DataError: If the function raises or does not return a dataset.
        """
        result = self._call()
        if isinstance(result, Corpus):
            first_sample(result.train, "train")
            first_sample(result.validation, "validation")
            return result
        if not isinstance(result, (tuple, list)) or len(result) != 2:
            raise DataError(
                f"{self.ref} did not return data.",
                field="data.ref",
                found=f"{type(result).__name__}"
                + (f" of {len(result)} items" if isinstance(result, (tuple, list)) else ""),
                expected=EXPECTED,
                next_step="Return two collections whose items are dicts of arrays or tensors.",
            )
        train, validation = as_source(result[0], "train"), as_source(result[1], "validation")
        sample = first_sample(train, "train")
        first_sample(validation, "validation")
        return Corpus(train, validation, self._describe(train, validation, sample))

    @classmethod
    def example(cls, folder: Path) -> dict[str, Any]:
        """Write a function that returns two lists of samples."""
        (folder / "rows.py").write_text(
            "import numpy as np\n\n\ndef rows(count):\n"
            "    data = [{'x': np.full(3, number)} for number in range(count)]\n"
            "    return data[4:], data[:4]\n"
        )
        return {"ref": f"{folder / 'rows.py'}:rows", "args": {"count": 20}}

    def _call(self) -> Any:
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
                expected=EXPECTED,
                next_step="Call it directly to see the full traceback.",
            ) from error

    def _describe(self, train: Source, validation: Source, sample: dict[str, Any]) -> DataInfo:
        ids, pixels = sample.get("input_ids"), sample.get("pixel_values")
        layout = {name: str(value.dtype) for name, value in sorted(sample.items())}
        # The file may be in a different folder on each host. Snapshots of earlier releases include the folder.
        ref = self.ref if self.preprocessing == "plain" else Path(self.ref).name
        covered = json.dumps([ref, self.args, len(train), len(validation), layout], sort_keys=True, default=str)
        return DataInfo(
            self.ref,
            "language" if ids is not None else "images" if pixels is not None else "custom",
            hashlib.sha256(covered.encode()).hexdigest(),
            "not stated",
            len(train),
            len(validation),
            vocab_size=self.vocab_size,
            seq_len=ids.shape[-1] if ids is not None and ids.ndim else None,
            classes=self.classes,
            image_shape=pixels.shape if pixels is not None and pixels.ndim == 3 else None,
            notes=(NOTE,),
        )
