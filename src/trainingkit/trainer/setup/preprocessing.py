"""Keep the tokenizer or image processor and the dataset's metadata in the run folder, so that export needs no data."""

from __future__ import annotations

import dataclasses
import json
from typing import TYPE_CHECKING, Any

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder

if TYPE_CHECKING:
    from trainingkit.data.contract import Corpus

FOLDER = "preprocessing"
DATA_INFO = "data_info.json"
"""Written last, so its presence means that the folder is complete."""


def save_preprocessing(run: RunFolder, corpus: Corpus) -> None:
    """Write `RUN/preprocessing`. A failure is only logged, because export can fall back to opening the data."""
    folder = run.root / FOLDER
    try:
        folder.mkdir(exist_ok=True)
        (folder / DATA_INFO).unlink(missing_ok=True)
        if corpus.preprocessor is not None:
            corpus.preprocessor.save_pretrained(folder)
        write_atomic(folder / DATA_INFO, json.dumps(corpus.info.summary(), indent=1) + "\n")
    except Exception as error:  # `tokenizers` reports I/O errors as a bare Exception.
        LOG.warning("Could not write %s, so export will need the training data: %s", folder, error)


def saved_data_info(run: RunFolder) -> DataInfo | None:
    """Return the saved metadata, or None if it is missing or damaged."""
    known = {field.name for field in dataclasses.fields(DataInfo)}
    try:
        values = json.loads((run.root / FOLDER / DATA_INFO).read_bytes())
        values.update({key: tuple(value) for key, value in values.items() if isinstance(value, list)})
        return DataInfo(**{key: values[key] for key in known & values.keys()})
    except (OSError, ValueError, TypeError, AttributeError):
        return None


def load_preprocessor(run: RunFolder) -> Any:
    """Return the saved tokenizer or image processor, or None if there is none."""
    import transformers

    folder = run.root / FOLDER
    if (folder / "tokenizer_config.json").is_file():
        return transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    if (folder / "preprocessor_config.json").is_file():
        return transformers.AutoImageProcessor.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    return None
