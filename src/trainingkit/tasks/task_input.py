"""Everything that a task needs to prepare a dataset."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.conversations import PREFERENCE_ADVICE
from trainingkit.data.dataset_files import DatasetFiles
from trainingkit.data.registry import DataSection
from trainingkit.data.sources.auto import AutoData
from trainingkit.tasks.pretrained import Pretrained

DEFAULT_SEQ_LEN = 1024
LABEL_COLUMNS = ("label", "labels", "class", "category", "sentiment", "intent", "target")


@dataclass(frozen=True)
class TaskInput:
    """A dataset and the model that it is prepared for.

    Args:
        settings: The recipe's data settings, converted to those of `kind = "auto"`.
        source: The data source that reads the same files without the model's preprocessing.
        files: What the path holds.
        model: The pretrained model.
        fixed_length: Whether all batches must have the same shape.
    """

    settings: AutoData
    source: DataSection
    files: DatasetFiles
    model: Pretrained
    fixed_length: bool = False

    @cached_property
    def seq_len(self) -> int:
        """The maximum number of tokens per sample."""
        context, requested = self.model.context_length, self.settings.seq_len
        if requested is None:
            return min(DEFAULT_SEQ_LEN, context or self.model.tokenizer.model_max_length)
        # Rotary embeddings work beyond the stated context, and some runs extend it on purpose.
        rotary = getattr(self.model.config.get_text_config(), "rope_parameters", None)
        if context is not None and requested > context and not rotary:
            raise ConfigError(
                "`data.seq_len` exceeds the model's context length.",
                field="data.seq_len",
                found=requested,
                expected=f"at most {context}",
                next_step=f"Use --set data.seq_len={context}.",
            )
        if requested <= (special := sum(map(len, self.model.special_affixes))):
            raise ConfigError(
                "`data.seq_len` leaves no room for text beside the special tokens.",
                field="data.seq_len",
                found=requested,
                expected=f"more than {special}",
                next_step="Increase data.seq_len.",
            )
        return requested

    @property
    def is_legacy(self) -> bool:
        """Whether rows are prepared by the rules that older stored runs started with."""
        return self.settings.preparation == 1

    def as_current(self) -> TaskInput:
        """Return this input as a new run would prepare it."""
        return replace(self, settings=self.settings.model_copy(update={"preparation": 2}))

    @property
    def is_tokenized(self) -> bool:
        """Whether the rows already hold token ids."""
        return "input_ids" in self.files.columns and self.settings.text_column is None

    @property
    def label_column(self) -> str | None:
        """The column with one class per row, if there is one."""
        column = self.column("label_column", *LABEL_COLUMNS)
        per_token = self.is_tokenized and column and isinstance(self.files.head[0].values.get(column), list)
        return None if per_token else column

    def column(self, setting: str, *usual: str) -> str | None:
        """Return the column that a setting names, or else the first of the usual names that exists."""
        named = getattr(self.settings, setting)
        return self.files.require_column(named, f"data.{setting}") if named else self.files.find_column(*usual)

    def refuse_preference_pairs(self, task: str) -> None:
        """Raise a DataError if the rows hold a chosen and a rejected answer."""
        chosen, rejected = (
            self.files.find_column(word, f"{word}_response", f"response_{word}", f"{word}_messages")
            for word in ("chosen", "rejected")
        )
        if chosen and rejected:
            advice = f"{PREFERENCE_ADVICE} To train on the chosen answers, set data.target_column = {chosen!r}."
            raise self.unsuitable_error(task, "text or chats, not preference pairs", advice)

    def unsuitable_error(self, task: str, expected: str, next_step: str) -> DataError:
        """Build the error for data that a task cannot use."""
        return DataError(
            f"The data cannot be used for {task}.",
            field="data.path",
            found=self.files.describe(),
            expected=expected,
            next_step=next_step,
        )
