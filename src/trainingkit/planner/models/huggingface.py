"""Convert a Hugging Face `config.json` to a model shape, using the reader in `kinds` for its `model_type`."""

from __future__ import annotations

from trainingkit.core.errors import ModelError
from trainingkit.planner.models.checking import check_sizes, whole_numbers
from trainingkit.planner.models.config import MODEL_TYPES, Config
from trainingkit.planner.models.convnet import ConvNet
from trainingkit.planner.models.heads import decoder_head
from trainingkit.planner.models.transformer import Transformer


def from_config(name: str, config: Config) -> Transformer | ConvNet:
    """Return the shape that a config describes.

    Raises:
        ModelError: If the model type or head is unknown, or a size is missing or invalid.
    """
    kind = str(config.get("model_type", ""))
    if kind not in MODEL_TYPES.names():
        raise _unknown_type(kind, config)
    config = whole_numbers(config)
    check_sizes(config)
    try:
        shape = MODEL_TYPES.get(kind)(name, config)
    except KeyError as error:
        raise ModelError(
            "The configuration lacks a size.",
            field=f"model.{error.args[0]}",
            found="nothing",
            expected="a whole number",
            next_step="Add it to config.json.",
        ) from error
    if isinstance(shape, Transformer) and shape.family == "decoder":
        return decoder_head(shape, config)
    return shape


def _unknown_type(kind: str, config: Config) -> ModelError:
    """Build the error for an unknown model type. It suggests no similar name, which would be another model."""
    parts = [key for key in ("text_config", "llm_config") if isinstance(config.get(key), dict)]
    return ModelError(
        "This kind of model is not known to the planner.",
        field="model.model_type",
        found=repr(kind),
        expected="one of " + ", ".join(MODEL_TYPES.names()),
        next_step=f"Its {parts[0]} may be supported: save that section as a separate config.json."
        if parts
        else "If a supported model type has the same layers, describe the model with that type.",
    )
