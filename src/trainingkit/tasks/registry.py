"""The interface of a task, the input that it gets, and how a task is chosen.

A new task is a new file in `trainingkit.tasks.kinds`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import ClassVar

from trainingkit.compat.transformers import rope_parameters
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.registry import Registry
from trainingkit.data.contract import Corpus
from trainingkit.data.conversations import PREFERENCE_ADVICE
from trainingkit.data.dataset_files import DatasetFiles
from trainingkit.data.fields import check_selector, with_selected
from trainingkit.data.registry import DataSection
from trainingkit.data.sources.auto import AutoData
from trainingkit.tasks.pretrained import Family, Pretrained

DEFAULT_WINDOW_LEN = 1024
LABEL_COLUMNS = ("label", "labels", "class", "category", "sentiment", "intent", "target")
COLUMN_SETTINGS = ("text_column", "text_pair_column", "target_column", "system_column", "label_column")


@dataclass(frozen=True)
class TaskInput:
    """A dataset and the model that it is prepared for.

    Args:
        settings: The recipe's data settings, converted to those of `kind = "auto"`.
        source: The data source that reads the same files without the model's preprocessing.
        files: What the path holds.
        model: The pretrained model.
        fixed_length: Whether all batches must have the same shape.
        default_window_len: The length of a window of running text, if `data.seq_len` is not set.
    """

    settings: AutoData
    source: DataSection
    files: DatasetFiles
    model: Pretrained
    fixed_length: bool = False
    default_window_len: int = DEFAULT_WINDOW_LEN

    @cached_property
    def seq_len(self) -> int:
        """The most tokens that a sample may have. Batches are only as long as their samples."""
        context, requested = self.model.context_length, self.settings.seq_len
        if requested is None:
            return self.model.default_seq_len
        # Rotary embeddings work beyond the stated context, and some runs extend it on purpose.
        rotary = rope_parameters(self.model.config.get_text_config())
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
    def window_len(self) -> int:
        """The length of the windows into which running text is cut, which loses none of it."""
        return self.seq_len if self.settings.seq_len else min(self.default_window_len, self.seq_len)

    def with_selected_columns(self) -> TaskInput:
        """Return a copy whose rows have a column for each of `selectors`."""
        select = partial(with_selected, list(self.selectors.values()))
        return replace(self, files=replace(self.files, select=select))

    @property
    def selectors(self) -> dict[str, str]:
        """The columns, paths and format strings that the user named, by setting."""
        return {key: value for key in COLUMN_SETTINGS if (value := getattr(self.settings, key))}

    def check_selectors(self) -> None:
        """Raise a DataError if a setting names a field that no row has."""
        for key, selector in self.selectors.items():
            check_selector(selector, self.files.rows([*self.files.train, *self.files.validation]), f"data.{key}")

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
        """Return the column that a setting names, or else the first default column name that exists."""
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


class Task(ABC):
    """Turns a dataset into samples from which a transformers model computes its own loss.

    Attributes:
        model_class: The auto class that loads the model with the right head.
        architectures: Endings of the class names in `model.architecture` that imply this task.
        families: The kinds of model that can be trained on this task.
        settings: The column and template settings that the task reads. Setting any other prints a warning.
    """

    model_class: ClassVar[str]
    architectures: ClassVar[tuple[str, ...]]
    families: ClassVar[tuple[Family, ...]]
    settings: ClassVar[tuple[str, ...]] = ("text_column",)

    def priority(self, data: TaskInput) -> int:
        """Rate the task for this input: 0 if unsuitable, 1 as the model family's default, more if columns match."""
        return 1

    @abstractmethod
    def prepare(self, data: TaskInput) -> Corpus:
        """Build the samples, or raise a DataError if the data do not suit the task."""


TASKS: Registry[type[Task]] = Registry("task", "trainingkit.tasks.kinds")


def choose_task(data: TaskInput) -> str:
    """Return the task that `data.task` names, or else the one that best fits the model and the columns.

    Raises:
        ConfigError: If the named task does not exist or does not suit the model.
    """
    model, requested = data.model, data.settings.task
    tasks = {name: TASKS.get(name) for name in TASKS.names()}
    implied = [name for name, task in tasks.items() if (model.architecture or "").endswith(task.architectures)]
    suitable = [name for name, task in tasks.items() if model.family in task.families]
    candidates = [name for name in implied if name in suitable] or implied or suitable
    if requested.lower() == "auto":
        return max(candidates, key=lambda name: tasks[name]().priority(data))
    task = TASKS.get(requested, field="data.task")
    for name in candidates:
        if tasks[name] is task:
            return name
    raise ConfigError(
        "This model cannot be trained on the requested task.",
        field="data.task",
        found=f"{requested!r} with {model.architecture or model.config.model_type} ({model.family} model)",
        expected="one of " + ", ".join(candidates),
        next_step="Remove data.task to infer the task, or choose another model.",
    )
