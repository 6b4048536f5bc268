"""Supervised fine-tuning on chats and instructions, with the loss on the answers only."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

from trainingkit.data import chat_rows, chats, conversations, fields
from trainingkit.data.contract import LOSS_MASKS, Corpus
from trainingkit.data.dataset_files import cell
from trainingkit.data.rows import Row
from trainingkit.data.vendor_messages import find_key
from trainingkit.tasks.chat_samples import ChatEncoder
from trainingkit.tasks.chat_template import install_template, set_template_defaults
from trainingkit.tasks.control_tokens import matching_template, sample_texts
from trainingkit.tasks.encoding import BATCH_ROWS, NO_QUESTION, Encode, encode_for_model
from trainingkit.tasks.overview import overview_detail, overview_line, with_sample_preview
from trainingkit.tasks.registry import TASKS, Task, TaskInput
from trainingkit.tasks.row_samples import pretokenized_corpus, task_corpus
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow


@TASKS.register("sft")
class SupervisedFineTuning(Task):
    """Renders each row with the chat template and labels every answer and its end-of-turn token."""

    model_class = "AutoModelForCausalLM"
    architectures = ("ForCausalLM", "LMHeadModel")
    families = ("decoder",)
    settings = ("text_column", "target_column", "system_column", "chat_template", "chat_template_kwargs")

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
        _refuse_preferences_and_media(data)
        own_template = tokenizer.chat_template
        origin = install_template(data.model, data.settings)
        variables = data.settings.chat_template_kwargs or {}
        unread = [name for name in variables if name not in str(tokenizer.chat_template)]
        set_template_defaults(tokenizer, variables)
        encode, end_of_turn = _build_chat_encoder(data, formats)
        columns = [column for each in formats for column in each.columns]
        columns = list(dict.fromkeys([*columns, *filter(None, _optional_columns(data))]))
        report = fields.UnusedFieldReport(partial(_converter(data, formats).advise, data.files.head))
        group = any(each.name == chat_rows.MESSAGE_ROWS for each in formats)
        splits = encode_for_model(data, encode, "chats", columns, tokenizer.chat_template, report=report, group=group)
        corpus = task_corpus(data, splits, " and ".join(dict.fromkeys(each.name for each in formats)), columns)
        corpus = corpus.with_info(end_of_turn_id=tokenizer.convert_tokens_to_ids(end_of_turn))
        corpus = _keep_prompt_defaults(data, corpus, splits.train.cache.stats.prompting, own_template)
        corpus = corpus.with_warnings(
            *(f"The chat template ignores data.chat_template_kwargs.{name}." for name in unread)
        )
        origins = splits.train.origins
        count = int((origins == origins[0]).sum())
        template = overview_detail("template", origin) if own_template else overview_line("template", origin)
        return with_sample_preview(corpus.with_overview(template), tokenizer, "next", count)


@dataclass(frozen=True)
class ConvertingEncoder:
    """Converts rows to OpenAI's layout and tokenizes them. The branches of a message tree remain one row.

    Args:
        needs_questions: Whether to drop a chat whose questions are all blank.
    """

    convert: chat_rows.ChatRowConverter
    encode: Encode
    needs_questions: bool

    def __call__(self, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        """Encode a batch of rows."""
        results: list[EncodedRow | DroppedRow] = []
        pending: list[tuple[Row, chat_rows.ConvertedRow]] = []
        for row in rows:
            pending.append((row, converted := self.convert(row)))
            if len(converted.chats) > 1:  # A tree's branches may be much larger than its row.
                results, pending = results + self._encode_converted(pending), []
        return results + self._encode_converted(pending)

    def _encode_converted(self, rows: list[tuple[Row, chat_rows.ConvertedRow]]) -> list[EncodedRow | DroppedRow]:
        branches = [
            replace(row, values={"messages": messages, **converted.options, **converted.marks})
            for row, converted in rows
            for messages in converted.chats
        ]
        starts = range(0, len(branches), BATCH_ROWS)
        encoded = (result for start in starts for result in self.encode(branches[start : start + BATCH_ROWS]))
        return [
            _merge_branches(
                list(map(self._check_questions, each.chats, islice(encoded, len(each.chats)), strict=False)), each
            )
            for _, each in rows
        ]

    def _check_questions(self, messages: list[Any], result: EncodedRow | DroppedRow) -> EncodedRow | DroppedRow:
        if isinstance(result, DroppedRow) or not self.needs_questions:
            return result
        prompts = [each for each in messages if each["role"] in ("system", "developer", "user")]
        blank = [each["role"] for each in prompts if not _has_text(each.get("content"))]
        if "user" not in blank:
            return result
        if len(blank) == len(prompts):
            return DroppedRow(NO_QUESTION)
        return replace(result, notes=(*result.notes, "A question is blank, and is shown as an empty user message."))


def _has_text(content: Any) -> bool:
    values = [part.get("value") for part in content] if isinstance(content, list) else [content]
    return not all(map(fields.is_blank, values))


def _merge_branches(results: list[EncodedRow | DroppedRow], row: chat_rows.ConvertedRow) -> EncodedRow | DroppedRow:
    notes = [*row.notes, *(note for result in results for note in result.notes)]
    kept = [result for result in results if isinstance(result, EncodedRow)]
    merged = results[0]
    if kept:
        notes += [f"A branch with {each.reason} is dropped." for each in results if isinstance(each, DroppedRow)]
        first, *more = (sample for result in kept for sample in (result.sequences, *result.more))
        truncated = any(
            each.truncated if isinstance(each, EncodedRow) else each.cause == "too long" for each in results
        )
        lost_parts = tuple(part for result in kept for part in result.lost_parts)
        merged = replace(kept[0], sequences=first, more=more, truncated=truncated, lost_parts=lost_parts)
    return replace(merged, notes=tuple(dict.fromkeys(notes)), unused=row.unused)


def _keep_prompt_defaults(data: TaskInput, corpus: Corpus, shared: dict[str, Any], own_template: Any) -> Corpus:
    """Keep the system prompt, tools and template variables that all rows share, as defaults for chat and export."""
    tokenizer, settings = data.model.tokenizer, data.settings
    corpus = corpus.with_info(is_chat=True, system_prompt=shared.get("system"), tools=tuple(shared.get("tools") or ()))
    if fields.format_paths(settings.text_column or ""):
        corpus = corpus.with_info(question_format=settings.text_column)
    if settings.per_host:  # Hosts have different rows, and must keep equal templates.
        return corpus
    if (settings.chat_template or "").lower() == "none":
        # Prompts that were formatted with the model's template need that template after training.
        concatenating, tokenizer.chat_template = tokenizer.chat_template, own_template
        if template := matching_template(tokenizer, sample_texts(corpus, tokenizer)):
            return corpus.with_info(end_of_turn_id=tokenizer.convert_tokens_to_ids(template.end_of_turn))
        tokenizer.chat_template = concatenating
    variables = {
        name: value
        for name, value in shared.get("variables", {}).items()
        if name in str(tokenizer.chat_template) and (settings.chat_template_kwargs or {}).get(name) != value
    }
    if not variables:
        return corpus
    set_template_defaults(tokenizer, variables)
    return corpus.with_overview(overview_line("defaults", f"{json.dumps(variables)[:200]} for chat and export"))


def _converter(data: TaskInput, layouts: list[chats.ChatFormat]) -> chat_rows.ChatRowConverter:
    template = str(data.model.tokenizer.chat_template)
    return chat_rows.ChatRowConverter(layouts, _has_named_columns(data), data.settings.system_column, template)


def _build_chat_encoder(data: TaskInput, layouts: list[chats.ChatFormat]) -> tuple[Encode, str]:
    """Return the encoder of the rows, and the token that ends an answer."""
    variables = data.settings.chat_template_kwargs or {}
    encode = ChatEncoder(data.model.tokenizer, data.seq_len, named=_has_named_columns(data), variables=variables)
    needs_questions = (data.settings.chat_template or "").lower() != "none"
    return ConvertingEncoder(_converter(data, layouts), encode, needs_questions), encode.template.end_of_turn


def _optional_columns(data: TaskInput) -> list[str | None]:
    """Return the names of optional chat columns, such as the system prompt and tools, with None for missing ones."""
    system, *others = (find_key(dict.fromkeys(data.files.columns), names) for names in chat_rows.OPTIONAL_NAMES)
    return [data.settings.system_column or system, *others]


def _has_named_columns(data: TaskInput) -> bool:
    return bool(data.settings.text_column or data.settings.target_column)


def _layouts(data: TaskInput) -> list[chats.ChatFormat]:
    """Return the chat format that the settings specify, or else the formats detected in the first rows."""
    if not _has_named_columns(data):
        return chat_rows.detect_layouts(data.files.head)
    head: list[Row] = []
    for row in data.files.head:
        with contextlib.suppress(ValueError):  # Encoding reports the row with its line.
            head.append(conversations.plain_row(row))
    system = data.files.find_column(*chats.SYSTEM_COLUMNS)

    def conversation_in(column: str) -> list[chats.ChatFormat]:
        turns = next(filter(None, (conversations.as_turns(cell(row, column)) for row in head)), None)
        if not turns:
            turns = next(filter(None, (chat_rows.as_messages(cell(row, column)) for row in head)), None)
        return [chats.conversation_format(column, turns, system)] if turns else []

    used = fields.selected_paths(*data.selectors.values())
    free = dict.fromkeys(name for name in data.files.columns if name not in used)
    answer = data.column("target_column")
    paths = fields.format_paths(data.settings.text_column or "")
    if paths and not answer and "answer" not in map(fields.name_kind, paths):
        answer = find_key(free, chat_rows.ANSWER_NAMES)
    if answer:
        prompt = data.column("text_column", "instruction", *chats.PROMPT_COLUMNS, *chats.CONVERSATION_COLUMNS, "text")
        prompt = prompt or find_key(free, chat_rows.PROMPT_NAMES)
        if prompt is None or prompt == answer:
            return conversation_in(answer)
        is_alpaca = not data.settings.text_column and prompt == data.files.find_column("instruction")
        context = data.files.find_column("input", "context") if is_alpaca else None
        body = dict.fromkeys(column for column in (prompt, context, answer) if column)
        return [replace(chats.pair_format(prompt, answer, system), body=tuple(body))]
    if head and (column := data.column("text_column")):
        return conversation_in(column)
    return []


def _refuse_preferences_and_media(data: TaskInput) -> None:
    """Refuse preference pairs, and the binary media columns that the table reader skips."""
    if not _has_named_columns(data):
        data.refuse_preference_pairs("supervised fine-tuning")
    for name, feature in data.files.features.items():
        if re.search(r'"_type": "(Image|Audio|Video)"', json.dumps(feature)):
            expected = f"text only, but the column {name!r} holds images, audio or video"
            raise data.unsuitable_error("supervised fine-tuning", expected, conversations.MEDIA_ADVICE)
