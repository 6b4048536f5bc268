"""Point a run's `[data]` table at other files, keeping how they are turned into samples."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from trainingkit.data.registry import SOURCES
from trainingkit.data.sources.corpus import CorpusData

_LOCATION_KEYS = ("path", "extra_paths", "sources", "revision", "subset", "encoding")
_CORPUS_KEYS = ("text_column", "validation_share")
"""These describe a corpus's files. In a fine-tune, the columns also define the task."""


def without_location(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a `[data]` table without the keys that name or describe its training files."""
    if "path" not in SOURCES.get(table["kind"], field="data.kind").model_fields:
        return {"kind": "auto"} | {key: value for key, value in table.items() if key == "seq_len"}
    removed = (*_LOCATION_KEYS, *(_CORPUS_KEYS if table["kind"] == "corpus" else ()))
    return {key: value for key, value in table.items() if key not in removed}


class HeldOutCorpus(CorpusData):
    """A corpus that is only evaluated on. Its validation files stand in for the training files too."""

    IS_HELD_OUT: ClassVar[bool] = True
