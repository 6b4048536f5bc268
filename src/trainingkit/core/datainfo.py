"""Dataset metadata that is needed to build a model and to report on a run."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any

UNUSED_TEST_SPLIT = "The test split is not used"
"""The start of the note about a dataset's test split."""


@dataclass(frozen=True)
class DataLoss:
    """How much of a dataset training will not see whole. Blank rows hold no data, and are not counted.

    Args:
        total: The number of rows or images, as `unit` says.
        too_long: The rows that are cut to `max_tokens`, or dropped because nothing to learn is left in that length.
        unusable: The others that are skipped, or that lose a part to the chat template.
        causes: One sentence for each reason why some are unusable.
        context: The model's context length, if it has one.
        first_too_long: The file and line of the first long row.
    """

    total: int = 0
    unit: str = "rows"
    too_long: int = 0
    unusable: int = 0
    causes: tuple[str, ...] = ()
    max_tokens: int = 0
    context: int | None = None
    first_too_long: str = ""


@dataclass(frozen=True)
class DataInfo:
    """Metadata of an opened dataset.

    Args:
        name: Display name, for example "Python standard library source".
        task: Kind of input: "language" (`input_ids`), "images" (`pixel_values`) or "custom".
        sha256: Hex digest of the content. It is the same on every machine.
        licence: SPDX identifier or a sentence; "not stated" for the user's own data.
        train_samples, validation_samples: Sizes of the two splits.
        rows_read, rows_dropped: The rows of tables in both splits, and those of them that gave no sample.
        loss: What is cut or skipped.
        vocab_size: Number of token ids.
        seq_len: Tokens per sample, or in the longest sample if their lengths differ.
        bytes_per_token: Mean bytes of text per token (1.0 for byte tokens), used to compute bits per byte.
        classes: Number of class labels.
        image_shape: (channels, height, width).
        notes: One sentence for everything that was skipped or changed while reading.
        warnings: The notes that are also printed before training.
        objective: Name of the entry in `trainingkit.tasks` that prepared the samples, such as "sft".
        model_class: The transformers class that computes this objective's loss.
        label_names: Class names, indexed by label.
        pad_token_id: The token that batches are padded with.
        end_of_turn_id: The token that ends an answer, at which generation should stop.
        document_end_id: The token that ends a document, if attention is to stay within the documents of a sample.
        added_token_ids: The tokens that the recipe added to the tokenizer, whose embeddings must be trained.
        tokenizer_sha256: Hex digest of the tokenizer and its chat template, or of the image processor.
        variable_length: Whether the sequence length can differ between batches.
        overview: Printable lines that show the format, the row counts and one decoded sample.
        listed_token_ids: The tokens in `data.added_tokens` that the tokenizer already had. They are trained too.
        input_token_ids, target_token_ids: The control tokens that occur in the samples, and in their labels.
        end_of_call_id: The token at which generation stops after a tool call, if it is not `end_of_turn_id`.
        is_chat: True if the samples are chats in the format of the tokenizer's template.
        system_prompt, tools: The system prompt and the tool definitions that all chats have, if any.
        question_format: The format string that built the questions from columns, if any.
        has_soft_labels: True if the `labels` of training images are probabilities of the classes.
        sources: The `name`, `share`, `train_samples` and `validation_samples` of each of several weighted sources.
    """

    name: str
    task: str
    sha256: str
    licence: str
    train_samples: int
    validation_samples: int
    vocab_size: int | None = None
    seq_len: int | None = None
    bytes_per_token: float | None = None
    classes: int | None = None
    image_shape: tuple[int, int, int] | None = None
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    objective: str | None = None
    model_class: str | None = None
    label_names: tuple[str, ...] = ()
    pad_token_id: int | None = None
    end_of_turn_id: int | None = None
    added_token_ids: tuple[int, ...] = ()
    tokenizer_sha256: str | None = None
    variable_length: bool = False
    overview: tuple[str, ...] = ()
    listed_token_ids: tuple[int, ...] = ()
    input_token_ids: tuple[int, ...] = ()
    target_token_ids: tuple[int, ...] = ()
    end_of_call_id: int | None = None
    is_chat: bool | None = None
    system_prompt: str | None = None
    tools: tuple[Any, ...] = ()
    question_format: str | None = None
    rows_read: int | None = None
    rows_dropped: int | None = None
    loss: DataLoss = DataLoss()
    document_end_id: int | None = None
    sources: tuple[dict[str, Any], ...] = ()
    has_soft_labels: bool | None = None

    def summary(self, *, for_export: bool = False) -> dict[str, Any]:
        """Return the fields that are set, for the run's records.

        Warnings are omitted because `notes` repeats them, and the overview because it quotes the user's data.
        The control tokens, the system prompt and the tools are included only `for_export`.
        """
        omitted = ("warnings", "overview", "variable_length", "loss")
        omitted += () if for_export else ("input_token_ids", "target_token_ids", "system_prompt", "tools")
        fields = dataclasses.asdict(self)
        return {key: value for key, value in fields.items() if value not in (None, ()) and key not in omitted}
