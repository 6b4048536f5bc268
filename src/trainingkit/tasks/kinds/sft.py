"""Supervised fine-tuning on chats and instructions, with the loss on the answers only."""

from __future__ import annotations

import contextlib
import json
import re
from dataclasses import replace
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.data import chats, conversations
from trainingkit.data.contract import LOSS_MASKS, Corpus
from trainingkit.data.dataset_files import cell
from trainingkit.data.rows import Row
from trainingkit.tasks.chat_samples import ChatEncoder
from trainingkit.tasks.chat_template import install_template, set_template_defaults
from trainingkit.tasks.encoding import Encode, encode_for_model, flag_outdated_rows
from trainingkit.tasks.legacy_chats import LegacyEncoder, LegacyRenderer, legacy_formats
from trainingkit.tasks.overview import overview_line, with_sample_preview
from trainingkit.tasks.registry import TASKS, Task, TaskInput, write_example
from trainingkit.tasks.row_samples import pretokenized_corpus, task_corpus


@TASKS.register("sft")
class SupervisedFineTuning(Task):
    """Renders each row with the chat template and labels every answer and its end-of-turn token."""

    model_class = "AutoModelForCausalLM"
    architectures = ("ForCausalLM", "LMHeadModel")
    families = ("decoder",)
    settings = ("text_column", "target_column", "chat_template", "chat_template_kwargs")

    def priority(self, data: TaskInput) -> int:
        """Prefer this task if the rows are chats, or token ids with their own labels."""
        if data.is_tokenized:
            return 2 if data.files.find_column("labels", *LOSS_MASKS) and not data.label_column else 0
        return 2 if data.settings.target_column or _layouts(data) else 0

    def prepare(self, data: TaskInput) -> Corpus:
        """Build one sample per row, or several if the template rewrites earlier turns.

        Rows with no answer within `seq_len` tokens are dropped.
        """
        tokenizer = data.model.tokenizer
        if data.is_tokenized:
            return with_sample_preview(pretokenized_corpus(data, "next"), tokenizer, "next")
        formats = _layouts(data)
        if not formats:
            raise data.unsuitable_error(
                "supervised fine-tuning",
                "the columns messages, conversations, instruction and output, or prompt and completion",
                "Name the prompt and the answer with data.text_column and data.target_column.",
            )
        if not data.is_legacy:
            _refuse_preferences_and_media(data)
        origin = install_template(data.model, data.settings)
        variables = data.settings.chat_template_kwargs or {}
        unread = [name for name in variables if name not in str(tokenizer.chat_template)]
        set_template_defaults(tokenizer, variables)
        encode, end_of_turn = _encoder(data, formats[0])
        columns = list(dict.fromkeys(column for each in formats for column in each.columns))
        extra_columns = ["tools"] if data.is_legacy else conversations.EXTRA_COLUMNS
        columns += filter(None, map(data.files.find_column, extra_columns))
        splits = encode_for_model(data, encode, "chats", columns, _has_named_columns(data), tokenizer.chat_template)
        corpus = task_corpus(data, splits, " and ".join(dict.fromkeys(each.name for each in formats)), columns)
        corpus = corpus.with_info(end_of_turn_id=tokenizer.convert_tokens_to_ids(end_of_turn))
        corpus = corpus.with_warnings(
            *(f"The chat template ignores data.chat_template_kwargs.{name}." for name in unread)
        )
        origins = splits.train.origins
        count = int((origins == origins[0]).sum())
        return with_sample_preview(corpus.with_overview(overview_line("template", origin)), tokenizer, "next", count)

    def example(self, folder: Path) -> Path:
        """Write prompts with completions."""
        return write_example(folder, lambda number, text: {"prompt": f"Where is {number}?", "completion": text})


def _encoder(data: TaskInput, layout: chats.ChatFormat) -> tuple[Encode, str]:
    """Return the encoder of the rows, and the token that ends an answer."""
    tokenizer, named = data.model.tokenizer, _has_named_columns(data)

    def current(layout: chats.ChatFormat) -> ChatEncoder:
        variables = data.settings.chat_template_kwargs or {}
        return ChatEncoder(tokenizer, layout, data.seq_len, named=named, variables=variables)

    if not data.is_legacy:
        encoder = current(layout)
        return encoder, encoder.template.end_of_turn
    renderer = LegacyRenderer(tokenizer)
    legacy = LegacyEncoder(tokenizer, renderer, layout, not named, data.seq_len)
    try:
        modern = current([*_layouts(data.as_current()), layout][0])
    except ConfigError:  # A stored run resumes even if a new one would refuse its template.
        modern = None
    return flag_outdated_rows(legacy, modern), renderer.end_of_turn


def _has_named_columns(data: TaskInput) -> bool:
    return bool(data.settings.text_column or data.settings.target_column)


def _layouts(data: TaskInput) -> list[chats.ChatFormat]:
    """Return the layout that the settings name, or else the layouts found in the first rows."""
    if data.is_legacy:
        return legacy_formats(data)
    head: list[Row] = []
    for row in data.files.head:
        with contextlib.suppress(ValueError):  # Encoding reports the row with its line.
            head.append(conversations.plain_row(row))
    system = data.files.find_column(*chats.SYSTEM_COLUMNS)

    def conversation_in(column: str) -> list[chats.ChatFormat]:
        turns = next(filter(None, (conversations.as_turns(cell(row, column)) for row in head)), None)
        return [chats.conversation_format(column, turns, system)] if turns else []

    if answer := data.column("target_column"):
        prompt = data.column("text_column", "instruction", *chats.PROMPT_COLUMNS, *chats.CONVERSATION_COLUMNS, "text")
        if prompt is None or prompt == answer:
            return conversation_in(answer)
        is_alpaca = not data.settings.text_column and prompt == data.files.find_column("instruction")
        context = data.files.find_column("input", "context") if is_alpaca else None
        body = dict.fromkeys(column for column in (prompt, context, answer) if column)
        return [replace(chats.pair_format(prompt, answer, system), body=tuple(body))]
    if head and (column := data.column("text_column")):
        return conversation_in(column)
    return list(dict.fromkeys(filter(None, map(conversations.detect_layout, head))))


def _refuse_preferences_and_media(data: TaskInput) -> None:
    """Refuse preference pairs, and the binary media columns that the table reader skips."""
    if not _has_named_columns(data):
        data.refuse_preference_pairs("supervised fine-tuning")
    for name, feature in data.files.features.items():
        if re.search(r'"_type": "(Image|Audio|Video)"', json.dumps(feature)):
            expected = f"text only, but the column {name!r} holds images, audio or video"
            raise data.unsuitable_error("supervised fine-tuning", expected, conversations.MEDIA_ADVICE)
