"""Account for the output head that `architectures` names, such as a classifier instead of an LM head."""

from __future__ import annotations

import re
from dataclasses import replace

from trainingkit.core.errors import ModelError
from trainingkit.planner.models.config import Config, labels_of
from trainingkit.planner.models.transformer import Transformer

_HEAD = re.compile(r"For([A-Z]\w*)$|(LMHead|DoubleHeads|)Model$")
WORDS = ("CausalLM", "MaskedLM", "LMHead")


def head_of(c: Config) -> str:
    """Return the head type, such as "CausalLM". "" means the default head, and "Model" means no head."""
    for name in c.get("architectures") or ():
        found = _HEAD.search(str(name))
        if found:
            return found[1] or found[2] or "Model"
    return ""


def decoder_head(shape: Transformer, c: Config) -> Transformer:
    """Replace the LM head of a decoder shape with the head that the config names."""
    head, hidden, labels = head_of(c), shape.hidden, labels_of(c)
    if head in ("", *WORDS):
        return shape
    sizes = {
        "Model": (0, 0),
        "SequenceClassification": (labels, hidden * labels),
        "TokenClassification": (labels, hidden * labels + labels),
        "QuestionAnswering": (2, 2 * hidden + 2),
    }
    return _with_head(shape, c, head, sizes)


def encoder_head(shape: Transformer, c: Config) -> Transformer:
    """Add the head that the config names to a bare encoder shape."""
    head, hidden, labels = head_of(c) or "MaskedLM", shape.hidden, labels_of(c)
    square = hidden * hidden + hidden
    bare = c["model_type"] == "distilbert"
    words = square + 2 * hidden + shape.vocab * (1 if shape.tied or bare else 2)
    if head in WORDS:
        return replace(shape, other_params=shape.other_params + words)
    if head == "PreTraining":
        return replace(shape, other_params=shape.other_params + words + square + 2 * hidden + 2)
    sizes = {
        "Model": (0, 0 if bare else square),
        "SequenceClassification": (labels, square + hidden * labels + labels),
        "TokenClassification": (labels, hidden * labels + labels),
        "QuestionAnswering": (labels, hidden * labels + labels),
        "MultipleChoice": (1, square + hidden + 1),
        "NextSentencePrediction": (2, square + 2 * hidden + 2),
    }
    return _with_head(shape, c, head, sizes)


def _with_head(shape: Transformer, c: Config, head: str, sizes: dict[str, tuple[int, int]]) -> Transformer:
    if head not in sizes:
        raise unknown_head(c)
    classes, params = sizes[head]
    return replace(shape, classes=classes, other_params=shape.other_params + params)


def unknown_head(c: Config) -> ModelError:
    """Build the error for a head that the planner cannot size."""
    return ModelError(
        "The head of this model is not known to the planner.",
        field="model.architectures",
        found=", ".join(str(name) for name in c.get("architectures") or ()),
        expected="a language model, or a sequence or token classifier",
        next_step="Remove `architectures` from config.json to plan with the default head.",
    )
