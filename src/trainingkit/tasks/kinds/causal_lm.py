"""Causal language modeling: predict every next token of running text."""

from __future__ import annotations

from pathlib import Path

from trainingkit.data.contract import Corpus
from trainingkit.tasks.examples import write_example
from trainingkit.tasks.overview import with_sample
from trainingkit.tasks.pretokenized import pretokenized_corpus
from trainingkit.tasks.registry import TASKS, Task
from trainingkit.tasks.task_input import TaskInput
from trainingkit.tasks.text_windows import window_corpus


@TASKS.register("causal_lm")
class CausalLM(Task):
    """Packs documents into windows. Each window starts with BOS if the tokenizer adds one."""

    model_class = "AutoModelForCausalLM"
    architectures = ("ForCausalLM", "LMHeadModel")
    families = ("decoder",)

    def prepare(self, data: TaskInput) -> Corpus:
        """Build windows whose labels equal their inputs; the model shifts them by one position."""
        if data.settings.text_column is None and {"chosen", "rejected"} <= set(data.files.columns):
            raise data.unsuitable_error(
                "language modeling",
                "text or chats, not preference pairs",
                "Use TRL with trainingkit.compress for preference tuning. To train on the chosen answers, set "
                "data.target_column = 'chosen'.",
            )
        if data.is_tokenized:
            corpus = pretokenized_corpus(data, "next")
        else:
            corpus = window_corpus(data, prefix=data.model.special_affixes[0], suffix=())
        return with_sample(corpus, data.model.tokenizer, "next")

    def example(self, folder: Path) -> Path:
        """Write rows of text."""
        return write_example(folder, lambda _, sentence: {"text": sentence})
