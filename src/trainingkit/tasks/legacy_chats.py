"""Legacy chat preprocessing (`data.preparation = 1`), kept so that older runs resume with identical samples.

Do not correct anything here. Answers are located by rendering each conversation a second time with marker characters
around them. If the template rewrites an answer, it is instead taken to start where the generation prompt ends.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jinja2
import numpy as np

from trainingkit.data import chats
from trainingkit.data.chats import Message
from trainingkit.data.contract import IGNORED
from trainingkit.data.conversations import is_answer
from trainingkit.data.dataset_files import cell
from trainingkit.data.rows import Row
from trainingkit.tasks.chat_template import Span, template_error, with_fixed_date
from trainingkit.tasks.encoding import valid_unicode
from trainingkit.tasks.registry import TaskInput
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow

START, END = "\ufdd0", "\ufdd1"  # Unicode reserves these noncharacters for internal use.


class LegacyRenderer:
    """Applies a tokenizer's chat template.

    Attributes:
        end_of_turn: The token that closes an answer. If the template has none, EOS is appended to the conversation.
    """

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        added = sorted(filter(str.strip, {*tokenizer.get_added_vocab(), tokenizer.eos_token}), key=len, reverse=True)
        self._added_token = re.compile(rf"\s*({'|'.join(map(re.escape, added))})")
        try:
            probe = self._apply([{"role": "user", "content": "Q"}, {"role": "assistant", "content": f"A{END}"}], None)
            prompt = self._apply([{"role": "user", "content": "Q"}], None, add_generation_prompt=True)
        except ValueError as error:
            raise template_error(str(error)) from error
        if END not in probe:
            raise template_error("it does not print the assistant's messages")
        # After a prompt that ends in "Assistant:", the model has to generate the space before the answer too.
        self._leading_spaces = int(probe.startswith(f"{prompt} A{END}"))
        tail = probe.rpartition(END)[2]
        closing = self._added_token.search(tail)
        self._closing = tail[: closing.end()] if closing else tail.rstrip()
        self._appends_eos = closing is None
        self.end_of_turn: str = closing[1] if closing else tokenizer.eos_token

    def render(self, messages: list[Message], tools: Any = None) -> tuple[str, list[Span]]:
        """Return the text and the character range of each answer, including its end-of-turn token.

        Args:
            messages: A conversation that ends with an answer.
            tools: Tool definitions for the template.

        Raises:
            ValueError: If the template rejects the conversation, or its answers cannot be located.
        """
        text = self._apply(messages, tools)
        spans = (
            self._marked_spans(messages, tools, text, trim=False)
            or self._marked_spans(messages, tools, text, trim=True)
            or [self._span_after_prompt(messages[: i + 1], tools, text) for i, m in enumerate(messages) if is_answer(m)]
        )
        if self._appends_eos:
            text = text[: spans[-1][1]] + self.end_of_turn
            spans[-1] = (spans[-1][0], len(text))
        return text, spans

    def _marked_spans(self, messages: list[Message], tools: Any, text: str, *, trim: bool) -> list[Span]:
        """Locate the answers by markers. Return no spans if the markers change what the template prints."""
        answers = [message for message in messages if is_answer(message)]
        if any(message.get(key) for message in answers for key in ("tool_calls", "reasoning_content", "thinking")):
            return []

        def mark(message: Message) -> Message:
            return {**message, "content": START + (message["content"].strip() if trim else message["content"]) + END}

        marked = self._apply([mark(message) if is_answer(message) else message for message in messages], tools)
        parts = re.split(f"[{START}{END}]", marked)
        if len(parts) != 2 * len(answers) + 1 or "".join(parts) != text:
            return []
        spans, end = [], 0
        for before, answer in zip(parts[::2], parts[1::2], strict=False):
            start = end + len(before)
            end = start + len(answer)
            spans.append(
                (start - self._leading_spaces * text.endswith(" ", 0, start), self._end_of_turn_after(text, end))
            )
        return spans

    def _end_of_turn_after(self, text: str, position: int) -> int:
        if self._closing and text.startswith(self._closing, position):
            return position + len(self._closing)
        token = self._added_token.match(text, position)
        return token.end() if token else position

    def _span_after_prompt(self, messages: list[Message], tools: Any, text: str) -> Span:
        """Locate the last of `messages` in `text`, which may continue with later turns."""
        prompt = self._apply(messages[:-1], tools, add_generation_prompt=True)
        if text.startswith(prompt):
            through_answer = self._apply(messages, tools).rstrip()
            if messages[-1].get("tool_calls"):
                without_calls = {key: value for key, value in messages[-1].items() if key != "tool_calls"}
                if self._apply([*messages[:-1], without_calls], tools).rstrip() == through_answer:
                    raise ValueError("the chat template ignores tool calls; name another with data.chat_template")
            if text.startswith(through_answer):
                return len(prompt), len(through_answer)
            if (end := text.find(self.end_of_turn, len(prompt))) >= 0:
                return len(prompt), end + len(self.end_of_turn)
        raise ValueError(f"the chat template rewrites message {len(messages)}, so its tokens cannot be located")

    def _apply(self, messages: list[Message], tools: Any, **options: bool) -> str:
        template = with_fixed_date(self._tokenizer.get_chat_template(tools=tools))
        try:
            return self._tokenizer.apply_chat_template(
                messages, tools=tools, tokenize=False, chat_template=template, **options
            )
        except (jinja2.TemplateError, TypeError, LookupError) as error:
            raise ValueError(f"the chat template failed: {error}") from error


@dataclass(frozen=True)
class LegacyEncoder:
    """Tokenizes chats in the format `default` or, with `detect`, in the format that each row is recognized to have."""

    tokenizer: Any
    renderer: LegacyRenderer
    default: chats.ChatFormat
    detect: bool
    seq_len: int

    def __call__(self, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        """Encode a batch of rows."""
        texts, spans = zip(*map(self._render_row, rows), strict=True)
        encoded = self.tokenizer(list(texts), add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        return list(map(self._label_answers, encoded["input_ids"], encoded["offset_mapping"], spans))

    def _render_row(self, row: Row) -> tuple[str, list[Span]]:
        layout = (chats.detect_format(row.values) if self.detect else None) or self.default
        if layout.body[0] not in row.values and cell(row, layout.body[0]) is None:
            raise ValueError(f"the row has no column {layout.body[0]!r}")
        messages = layout.messages({column: cell(row, column) for column in layout.columns})
        while messages and not is_answer(messages[-1]):
            messages.pop()
        if not messages:
            return "", []
        tools = row.values.get("tools") or None
        text, spans = self.renderer.render(messages, json.loads(tools) if isinstance(tools, str) else tools)
        return valid_unicode(text), spans

    def _label_answers(self, tokens: list[int], offsets: list[Span], answers: list[Span]) -> EncodedRow | DroppedRow:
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


def legacy_formats(data: TaskInput) -> list[chats.ChatFormat]:
    """Return the format that the settings name, or else the formats found in the first rows."""
    head, system = data.files.head, data.files.find_column(*chats.SYSTEM_COLUMNS)
    if answer := data.column("target_column"):
        prompt = data.column("text_column", "instruction", *chats.PROMPT_COLUMNS, "text")
        return [chats.pair_format(prompt, answer, system)] if prompt and prompt != answer else []
    if head and (column := data.column("text_column")):
        value = next((cell(row, column) for row in head if chats.is_conversation(cell(row, column))), None)
        return [chats.conversation_format(column, value, system)] if value else []
    return list(dict.fromkeys(filter(None, (chats.detect_format(row.values) for row in head))))
