"""Open other data for the model of an existing run, as a phase and `eval --data` do."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from trainingkit.config.recipe import Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.contract import Corpus
from trainingkit.data.other_data import HeldOutCorpus, without_location
from trainingkit.tasks import open_corpus
from trainingkit.trainer.setup.open_data import load_preprocessor, open_data
from trainingkit.trainer.setup.run_data import restore_tokenizer

INPUT_FIELDS = ("vocab_size", "added_token_ids", "classes", "label_names", "image_shape")


def open_with_tokenizer(
    recipe: Recipe, run: RunFolder, open_recipe: Callable[[Recipe], Corpus] = open_data
) -> tuple[Recipe, Corpus]:
    """Open a recipe's data with the tokenizer that it has inherited from `run`. Return the recipe that did so."""
    restore_tokenizer(run, recipe)
    try:
        return recipe, open_recipe(recipe)
    except ConfigError as error:
        if error.field != "data.tokenizer" or "tokenizer" not in recipe.data:
            raise
    # A token folder brings its own tokenizer, which `require_same_inputs` compares with the run's.
    data = {key: value for key, value in recipe.data.items() if key not in ("tokenizer", "tokenizer_revision")}
    recipe = recipe.model_copy(update={"data": data})
    return recipe, open_recipe(recipe)


def require_same_inputs(corpus: Corpus, run: RunFolder, info: DataInfo, fields: Iterable[str] = INPUT_FIELDS) -> None:
    """Raise DataError unless the token ids and labels of `corpus` mean what they did in `run` and its `info`."""
    differing = [name for name in fields if getattr(corpus.info, name) != getattr(info, name)]
    if len({corpus.info.document_end_id, info.document_end_id} - {None}) > 1:
        differing.append("document_end_id")
    tokenizers = (corpus.preprocessor, load_preprocessor(run))
    vocabularies = [each.get_vocab() for each in tokenizers if hasattr(each, "get_vocab")]
    if len(vocabularies) == 2 and vocabularies[0] != vocabularies[1]:
        found, expected = "another tokenizer", "the run's tokenizer"
    elif differing:
        found, expected = (f"{differing[0]} = {getattr(each, differing[0])!r:.200}" for each in (corpus.info, info))
    else:
        return
    raise DataError(
        "The data has other tokens or labels than the run's model.",
        field="--data",
        found=found,
        expected=expected,
        next_step="Pass text, or tokens from the tokenizer of the run's export. For a new task, pass that export to "
        "`train finetune --model`.",
    )


def open_held_out(recipe: Recipe, run: RunFolder, info: DataInfo, path: str) -> Corpus:
    """Return a corpus whose validation split is the data at `path`, prepared as that of `run` was."""
    if recipe.data["kind"] == "corpus":  # It needs none of the training data, which may be large and remote.
        data = without_location(recipe.data) | {"path": path, "validation_path": path, "stream": "off"}
        data.setdefault("vocab_digest", info.tokenizer_sha256)
        open_recipe = _open_held_out_corpus
    elif "validation_path" in type(recipe.data_section()).model_fields:
        data = recipe.data | {"validation_path": path}
        open_recipe = open_data
    else:
        raise ConfigError(
            f"Data of the kind {recipe.data['kind']!r} has no files that others could replace.",
            field="--data",
            next_step="Omit --data, or export the model and evaluate it with transformers.",
        )
    data.pop("validation_revision", None)
    _, corpus = open_with_tokenizer(recipe.model_copy(update={"data": data}), run, open_recipe)
    require_same_inputs(corpus, run, info)
    return corpus


def _open_held_out_corpus(recipe: Recipe) -> Corpus:
    settings = {key: value for key, value in recipe.data.items() if key != "kind"}
    return open_corpus(HeldOutCorpus.model_validate(settings), recipe.model_section())
