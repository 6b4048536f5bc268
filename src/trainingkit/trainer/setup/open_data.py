"""Open a recipe's data, prepared for the recipe's model.

The tokenizer or image processor and the dataset's metadata are saved in the run folder, so that export needs no data.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.contract import Corpus
from trainingkit.data.losses import check_loss
from trainingkit.models.saved_adapter import SavedAdapter
from trainingkit.tasks import open_corpus

_CORPUS_CACHE: ContextVar[dict[str, Corpus] | None] = ContextVar("opened_data", default=None)
PREPROCESSING_FOLDER = "preprocessing"
DATA_INFO = "data_info.json"
"""Written last, so its presence means that the folder is complete."""
DATA_INFO_FORMAT = 2


@contextlib.contextmanager
def open_data_once() -> Iterator[None]:
    """Make `open_data` return the same corpus for the same settings, so that training reuses what the checks opened."""
    outer = _CORPUS_CACHE.get()
    token = _CORPUS_CACHE.set({} if outer is None else outer)
    try:
        yield
    finally:
        _CORPUS_CACHE.reset(token)


def open_data(recipe: Recipe, *, fixed_length: bool = False) -> Corpus:
    """Open the recipe's data. Every command goes through this function, so all of them see the same samples.

    Args:
        recipe: The recipe that names the data and the model.
        fixed_length: Pad every batch to the longest sample of the dataset instead of the longest in the batch.

    Raises:
        DataError: If the data cannot be read, or too much of it would be cut or skipped.
    """
    fixed_length = fixed_length or (recipe.parallel.pipeline > 1 and not recipe.has_flexible_stages)
    data, model, opened = recipe.data_section(), recipe.model_section(), _CORPUS_CACHE.get()
    if opened is None or recipe.data.get("kind") == "python":  # the user's code may depend on the process group
        opened = {}
    key = repr((data, model, fixed_length))
    if key not in opened:
        opened[key] = open_corpus(data, model, fixed_length=fixed_length)
    check_loss(opened[key].info.loss, data)
    tokenizer = opened[key].preprocessor
    if recipe.lora.adapter and hasattr(tokenizer, "get_vocab"):
        SavedAdapter.open(recipe.lora.adapter, recipe.lora.adapter_revision).check_tokenizer(tokenizer)
    return opened[key]


def save_preprocessing(run: RunFolder, corpus: Corpus) -> None:
    """Write `RUN/preprocessing`. A failure is only logged, because export can fall back to opening the data."""
    folder = run.root / PREPROCESSING_FOLDER
    try:
        folder.mkdir(exist_ok=True)
        (folder / DATA_INFO).unlink(missing_ok=True)
        if corpus.preprocessor is not None:
            corpus.preprocessor.save_pretrained(folder)
        fields = {"format": DATA_INFO_FORMAT} | corpus.info.summary(for_export=True)
        write_atomic(folder / DATA_INFO, json.dumps(fields, indent=1) + "\n")
    except Exception as error:  # `tokenizers` reports I/O errors as a bare Exception.
        LOG.warning("Could not write %s, so export will need the training data: %s", folder, error)


def saved_data_info(run: RunFolder) -> DataInfo | None:
    """Return the saved metadata, or None if it is missing or damaged."""
    known = {field.name for field in dataclasses.fields(DataInfo)}
    try:
        values = json.loads((run.root / PREPROCESSING_FOLDER / DATA_INFO).read_bytes())
        values.update({key: tuple(value) for key, value in values.items() if isinstance(value, list)})
        return DataInfo(**{key: values[key] for key in known & values.keys()})
    except OSError, ValueError, TypeError, AttributeError:
        return None


def load_preprocessor(run: RunFolder) -> Any:
    """Return the saved tokenizer or image processor, or None if there is none."""
    import transformers

    folder = run.root / PREPROCESSING_FOLDER
    if (folder / "tokenizer_config.json").is_file():
        return transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    if (folder / "preprocessor_config.json").is_file():
        return transformers.AutoImageProcessor.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    return None
