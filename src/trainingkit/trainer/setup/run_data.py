"""Open the data of an existing run with the tokenizer, the chat template and the trained tokens that it began with."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import DataError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.contract import Corpus
from trainingkit.data.text.token_cache import store_tokenizer, stored_tokenizer
from trainingkit.data.text.tokenizer import load_tokenizer, without_added_mask
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.open_data import PREPROCESSING_FOLDER, load_preprocessor, open_data, saved_data_info
from trainingkit.upgrade.data_position import accept_upgraded_data, settings_for_stored_template, with_stored_labels


def open_training_data(recipe: Recipe, session: Session) -> Corpus:
    """Open the data on which the session's run starts or resumes."""
    corpus = open_run_data(recipe, session.run)
    if session.disks.is_leader:
        accept_upgraded_data(session.run, corpus.info)
    return corpus


def open_run_data(recipe: Recipe, run: RunFolder) -> Corpus:
    """Open the recipe's data. Once the run has a snapshot, its folder decides whatever the model depends on."""
    saved = saved_data_info(run)
    if saved is None or not any(run.snapshots.glob("step-*")):
        return open_data(recipe)
    if recipe.data.get("kind") == "corpus" and not recipe.data.get("vocab_digest"):
        recipe = _with_data_settings(recipe, {"vocab_digest": saved.tokenizer_sha256})
    restore_tokenizer(run, recipe)
    corpus = open_data(recipe)
    if settings := settings_for_stored_template(run, recipe.data, corpus.info):
        corpus = open_data(_with_data_settings(recipe, settings))
        # Opening may have added the template variables that all rows share.
        corpus.preprocessor.chat_template = load_preprocessor(run).chat_template
    corpus = dataclasses.replace(corpus, info=with_stored_labels(run, corpus.info))
    # These tokens determine the trained parameters, even if the data have changed.
    return corpus.with_info(
        input_token_ids=saved.input_token_ids,
        target_token_ids=saved.target_token_ids,
        listed_token_ids=saved.listed_token_ids,
        end_of_turn_id=saved.end_of_turn_id,
    )


def _with_data_settings(recipe: Recipe, settings: dict[str, Any]) -> Recipe:
    return recipe.model_copy(update={"data": recipe.data | settings})


def restore_tokenizer(run: RunFolder, recipe: Recipe) -> None:
    """Put a run's trained tokenizer back into the cache, so that it does not depend on being trained again."""
    digest = recipe.data.get("vocab_digest")
    if digest and not recipe.data.get("tokenizer") and not stored_tokenizer(digest).is_dir():
        with contextlib.suppress(DataError):
            store_tokenizer(without_added_mask(load_tokenizer(run.root / PREPROCESSING_FOLDER)))
