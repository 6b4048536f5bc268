"""Supervised fine-tuning on chats and instructions, with the loss on the answers only."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from trainingkit.data import chats
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import cell
from trainingkit.data.padding import IGNORED, LOSS_MASKS
from trainingkit.data.rows import Row
from trainingkit.data.sample_cache import DroppedRow, EncodedRow
from trainingkit.tasks.chat_template import ChatRenderer, Span, install_template, is_answer
from trainingkit.tasks.encoding import encode_for_model, valid_unicode
from trainingkit.tasks.examples import write_example
from trainingkit.tasks.overview import line, with_sample
from trainingkit.tasks.pretokenized import pretokenized_corpus
from trainingkit.tasks.registry import TASKS, Task
from trainingkit.tasks.row_samples import task_corpus
from trainingkit.tasks.task_input import TaskInput


@TASKS.register("sft")
class SupervisedFineTuning(Task):
    """Renders each row with the chat template and labels every answer and its end-of-turn token."""

    model_class = "AutoModelForCausalLM"
    architectures = ("ForCausalLM", "LMHeadModel")
    families = ("decoder",)
    settings = ("text_column", "target_column", "chat_template")

    def priority(self, data: TaskInput) -> int:
        """Prefer this task if the rows are chats, or token ids with their own labels."""
        if data.is_tokenized:
            return 2 if data.files.find_column("labels", *LOSS_MASKS) and not data.label_column else 0
        return 2 if data.settings.target_column or _chat_formats(data) else 0

    def prepare(self, data: TaskInput) -> Corpus:
        """Build one sample per row. Rows with no answer within `seq_len` tokens are dropped."""
        tokenizer = data.model.tokenizer
        if data.is_tokenized:
            return with_sample(pretokenized_corpus(data, "next"), tokenizer, "next")
        formats = _chat_formats(data)
        if not formats:
            raise data.unsuitable_error(
                "supervised fine-tuning",
                "the columns messages, conversations, instruction and output, or prompt and completion",
                "Name the prompt and the answer with data.text_column and data.target_column.",
            )
        origin = install_template(data.model, data.settings.chat_template)
        renderer = ChatRenderer(tokenizer)
        named = bool(data.settings.text_column or data.settings.target_column)
        columns = list(dict.fromkeys(column for each in formats for column in each.columns))
        columns += ["tools"] if "tools" in data.files.columns else []
        encode = ChatEncoder(tokenizer, renderer, formats[0], not named, data.seq_len)
        splits = encode_for_model(data, encode, "chats", columns, named, tokenizer.chat_template)
        corpus = task_corpus(data, splits, " and ".join(dict.fromkeys(each.name for each in formats)), columns)
        corpus = corpus.with_info(end_of_turn_id=tokenizer.convert_tokens_to_ids(renderer.end_of_turn))
        return with_sample(corpus.with_overview(line("template", origin)), tokenizer, "next")

    def example(self, folder: Path) -> Path:
        """Write prompts with completions."""
        return write_example(folder, lambda number, text: {"prompt": f"Where is {number}?", "completion": text})


@dataclass(frozen=True)
class ChatEncoder:
    """Tokenizes chats. With `detect`, each row may have its own format, and `default` applies to the rest."""

    tokenizer: Any
    renderer: ChatRenderer
    default: chats.ChatFormat
    detect: bool
    seq_len: int

    def __call__(self, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        """Encode a batch of rows."""
        texts, spans = zip(*map(self._render, rows), strict=True)
        encoded = self.tokenizer(list(texts), add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        return list(map(self._label, encoded["input_ids"], encoded["offset_mapping"], spans))

    def _render(self, row: Row) -> tuple[str, list[Span]]:
        layout = (chats.detect_format(row.values) if self.detect else None) or self.default
        if layout.body[0] not in row.values and cell(row, layout.body[0]) is None:
            raise ValueError(f"it has no column {layout.body[0]!r}")
        messages = layout.messages({column: cell(row, column) for column in layout.columns})
        while messages and not is_answer(messages[-1]):
            messages.pop()
        if not messages:
            return "", []
        tools = row.values.get("tools") or None
        text, spans = self.renderer.render(messages, json.loads(tools) if isinstance(tools, str) else tools)
        return valid_unicode(text), spans

    def _label(self, tokens: list[int], offsets: list[Span], answers: list[Span]) -> EncodedRow | DroppedRow:
        if not answers:
            return DroppedRow("no answer")
        ids = np.array(tokens[: self.seq_len])
        starts, ends = np.array(offsets[: self.seq_len]).T
        in_answer = np.zeros(len(ids), bool)
        for start, end in answers:
            in_answer |= (ends > start) & (starts < end)
        in_answer[0] = False  # No position predicts the first token.
        if not in_answer.any():
            return DroppedRow(f"no answer within the first {self.seq_len} tokens")
        return EncodedRow({"input_ids": ids, "labels": np.where(in_answer, ids, IGNORED)}, len(tokens) > self.seq_len)


def _chat_formats(data: TaskInput) -> list[chats.ChatFormat]:
    """Return the format that the settings name, or else the formats found in the first rows."""
    head, system = data.files.head, data.files.find_column(*chats.SYSTEM_COLUMNS)
    if answer := data.column("target_column"):
        prompt = data.column("text_column", "instruction", *chats.PROMPT_COLUMNS, "text")
        return [chats.pair_format(prompt, answer, system)] if prompt and prompt != answer else []
    if head and (column := data.column("text_column")):
        value = next((cell(row, column) for row in head if chats.is_conversation(cell(row, column))), None)
        return [chats.conversation_format(column, value, system)] if value else []
    return list(dict.fromkeys(filter(None, (chats.detect_format(row.values) for row in head))))
