"""Recognize the common layouts of chat and instruction data, and convert their rows to lists of messages."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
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
        convert: Builds messages from the values of those columns.
        system: The column that holds a system prompt, if there is one.
    """

    name: str
    body: tuple[str, ...]
    convert: Callable[..., list[Message]]
    system: str | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""
        return self.body if self.system is None else (self.system, *self.body)

    def messages(self, values: Mapping[str, Any]) -> list[Message]:
        """Convert one row. Assistant messages that are only context have `weight` 0, as in OpenAI's format.

        Raises:
            ValueError: If the row is malformed.
        """
        if not any(column in values for column in self.body):
            raise ValueError(f"the row has no column {self.body[0]!r}")
        messages = self.convert(*(values.get(column) for column in self.body))
        system = _content_to_text(values.get(self.system)) if self.system else ""
        if system and messages and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": system})
        return messages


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
        return ChatFormat("Alpaca", (instruction, *filter(None, [context]), answer), _instruction_to_messages, system)
    if answer and (prompt := find(*PROMPT_COLUMNS)):
        if context := find("context"):
            return ChatFormat(PROMPT_COMPLETION, (prompt, context, answer), _instruction_to_messages, system)
        return pair_format(prompt, answer, system)
    empty = next((column for column in conversations if values[column] == []), None)
    return conversation_format(empty, [], system) if empty else None


def conversation_format(column: str, value: Any, system: str | None = None) -> ChatFormat:
    """Return the chat format for a `column` that holds whole conversations. `value` is an example cell."""
    turns = _as_list(value)
    sharegpt = turns and isinstance(turns[0], Mapping) and "from" in turns[0]
    return ChatFormat("ShareGPT" if sharegpt else "messages", (column,), _parse_conversation, system)


def pair_format(prompt: str, answer: str, system: str | None = None) -> ChatFormat:
    """Return the layout with one column for the prompt and one for the answer."""
    return ChatFormat(PROMPT_COMPLETION, (prompt, answer), _pair_to_messages, system)


def is_conversation(value: Any) -> bool:
    """Return whether a cell holds a list of messages."""
    turns = _as_list(value)
    return bool(turns) and isinstance(turns[0], Mapping) and ("role" in turns[0] or "from" in turns[0])


def _as_list(value: Any) -> list[Any] | None:
    """Return the list in a cell, or None. CSV files hold lists as JSON text."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        try:
            value = json.loads(value)
        except (ValueError, RecursionError):
            return None
    return value if isinstance(value, list) else None


def _parse_conversation(value: Any) -> list[Message]:
    turns = [] if value is None else _as_list(value)
    if turns is None:
        raise ValueError(f"the conversation is of type {type(value).__name__}, not a list of messages")
    return [_parse_message(turn, number) for number, turn in enumerate(turns, start=1)]


def _instruction_to_messages(*cells: Any) -> list[Message]:
    *prompt, answer = map(_content_to_text, cells)
    return _pair_to_messages("\n\n".join(part for part in prompt if part.strip()), answer)


def _pair_to_messages(prompt: Any, answer: Any) -> list[Message]:
    def as_messages(cell: Any, role: str) -> list[Message]:
        return (
            _parse_conversation(cell) if isinstance(cell, list) else [{"role": role, "content": _content_to_text(cell)}]
        )

    context = [{**turn, "weight": 0} if turn["role"] == "assistant" else turn for turn in as_messages(prompt, "user")]
    return context + as_messages(answer, "assistant")


def _parse_message(turn: Any, number: int) -> Message:
    if not isinstance(turn, Mapping):
        raise ValueError(f"message {number} is of type {type(turn).__name__}, not an object with a role and content")
    # Parquet fills the keys that a message lacks with nulls, which templates would mistake for values.
    message = {key: value for key, value in turn.items() if value is not None}
    speaker = message.pop("role", None) or message.pop("from", None)
    role = ROLES.get(str(speaker).strip().lower())
    if role is None:
        problem = "no role" if speaker is None else f"the unknown role {str(speaker)[:40]!r}"
        raise ValueError(f"message {number} has {problem}; use system, user, assistant or tool")
    if not {"content", "value", "text", "tool_calls"} & turn.keys():
        raise ValueError(f"message {number} has no content")
    content = next((message.pop(key) for key in ("content", "value", "text") if key in message), None)
    return {"role": role, "content": _content_to_text(content), **message}


def _content_to_text(content: Any) -> str:
    if content is None:
        return ""
    if isinstance(content, (str, int, float)):
        return str(content)
    if isinstance(content, list) and all(isinstance(p, Mapping) and isinstance(p.get("text"), str) for p in content):
        return "".join(part["text"] for part in content)
    raise ValueError(f"content of type {type(content).__name__} is not text; images and audio are not supported")
