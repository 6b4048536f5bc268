"""Recognize the common layouts of chat and instruction data."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Message = dict[str, Any]
"""`role` and `content`, plus any other keys of the original message, such as `tool_calls`."""

CONVERSATION_COLUMNS = ("messages", "conversations", "conversation", "chat", "dialog", "dialogue")
PROMPT_COLUMNS = ("prompt", "question", "query", "input")
ANSWER_COLUMNS = ("completion", "output", "response", "answer")
SYSTEM_COLUMNS = ("system", "system_prompt")
PROMPT_COMPLETION = "prompt/completion"
ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool", "ipython")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("observation", "function"), "tool"),
}


@dataclass(frozen=True)
class ChatFormat:
    """One layout of chat data.

    Args:
        name: "messages", "ShareGPT", "Alpaca" or "prompt/completion".
        body: The columns that hold the conversation.
        system: The column that holds a system prompt, if there is one.
    """

    name: str
    body: tuple[str, ...]
    system: str | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""
        return self.body if self.system is None else (self.system, *self.body)


def detect_format(values: Mapping[str, Any]) -> ChatFormat | None:
    """Return the layout of a row, or None if it is not a chat. Column names are case-insensitive."""
    columns = {str(name).strip().lower(): name for name in values}

    def find(*names: str) -> str | None:
        return next((columns[name] for name in names if name in columns), None)

    system = find(*SYSTEM_COLUMNS)
    conversations = [columns[name] for name in CONVERSATION_COLUMNS if name in columns]
    for column in conversations:
        if _as_list(values[column]):
            return conversation_format(column, values[column], system)
    answer = find(*ANSWER_COLUMNS)
    if answer and (instruction := find("instruction")):
        context = find("input", "context")
        return ChatFormat("Alpaca", (instruction, *filter(None, [context]), answer), system)
    if answer and (prompt := find(*PROMPT_COLUMNS)):
        if context := find("context"):
            return ChatFormat(PROMPT_COMPLETION, (prompt, context, answer), system)
        return pair_format(prompt, answer, system)
    empty = next((column for column in conversations if values[column] == []), None)
    return conversation_format(empty, [], system) if empty else None


def conversation_format(column: str, value: Any, system: str | None = None) -> ChatFormat:
    """Return the chat format for a `column` that holds whole conversations. `value` is an example cell."""
    turns = _as_list(value)
    sharegpt = turns and isinstance(turns[0], Mapping) and "from" in turns[0]
    return ChatFormat("ShareGPT" if sharegpt else "messages", (column,), system)


def pair_format(prompt: str, answer: str, system: str | None = None) -> ChatFormat:
    """Return the layout with one column for the prompt and one for the answer."""
    return ChatFormat(PROMPT_COMPLETION, (prompt, answer), system)


def is_conversation(value: Any) -> bool:
    """Return whether a cell holds a list of messages."""
    turns = _as_list(value)
    return bool(turns) and isinstance(turns[0], Mapping) and ("role" in turns[0] or "from" in turns[0])


def _as_list(value: Any) -> list[Any] | None:
    """Return the list in a cell, or None. CSV files hold lists as JSON text."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        try:
            value = json.loads(value)
        except ValueError, RecursionError:
            return None
    return value if isinstance(value, list) else None
