"""Open a recipe's data, prepared for the recipe's model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

from trainingkit.config.recipe import Recipe
from trainingkit.data.contract import Corpus
from trainingkit.models.saved_adapter import SavedAdapter
from trainingkit.tasks import open_corpus

_OPENED: ContextVar[dict[str, Corpus] | None] = ContextVar("opened_data", default=None)


@contextlib.contextmanager
def open_data_once() -> Iterator[None]:
    """Make `open_data` return the same corpus for the same settings, so that training reuses what the checks opened."""
    token = _OPENED.set({})
    try:
        yield
    finally:
        _OPENED.reset(token)


def open_data(recipe: Recipe, *, fixed_length: bool = False) -> Corpus:
    """Open the recipe's data. Every command goes through this function, so all of them see the same samples.

    Args:
        recipe: The recipe that names the data and the model.
        fixed_length: Pad every batch to the longest sample of the dataset instead of the longest in the batch.
    """
    # Pipeline stages allocate their buffers for one shape.
    fixed_length = fixed_length or recipe.parallel.pipeline > 1
    data, model, opened = recipe.data_section(), recipe.model_section(), _OPENED.get()
    if opened is None or recipe.data.get("kind") == "python":  # the user's code may depend on the process group
        opened = {}
    key = repr((data, model, fixed_length))
    if key not in opened:
        opened[key] = open_corpus(data, model, fixed_length=fixed_length)
    tokenizer = opened[key].preprocessor
    if recipe.lora.adapter and hasattr(tokenizer, "get_vocab"):
        SavedAdapter.open(recipe.lora.adapter, recipe.lora.adapter_revision).check_tokenizer(tokenizer)
    return opened[key]
