"""Convert a row in any supported chat layout to rows in OpenAI's layout, and list the fields that are left out.

New layouts belong here.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from trainingkit.data import chats, conversations, fields
from trainingkit.data.chats import ChatFormat
from trainingkit.data.conversations import content_to_text, decode_cell, is_prose
from trainingkit.data.fields import is_blank
from trainingkit.data.message_trees import GROUPED, REPLY_KEYS, has_message_rows, replies_key, split_branches
from trainingkit.data.rows.row import TEXT_NAMES, Row, RowError, excerpt
from trainingkit.data.vendor_messages import (
    CONTENT_KEYS,
    ROLE_KEYS,
    Unused,
    convert_message,
    convert_tools,
    find_key,
    role_of,
)

PROMPT_NAMES = (
    *("instruction", *chats.PROMPT_COLUMNS, "instructions", "prompts", "questions", "queries", "inputs"),
    *("input_text", "text_input", "prompt_text", "question_text"),
    *(f"user_{word}" for word in ("message", "prompt", "input", "query", "question", "content")),
    *("message", "user", "human", "customer"),
)
ANSWER_NAMES = (
    *chats.ANSWER_COLUMNS,
    *(f"{word}{ending}" for ending in ("s", "_text") for word in chats.ANSWER_COLUMNS),
    *(f"{who}_{word}" for who in ("assistant", "bot", "ai") for word in ("message", "response", "reply", "content")),
    *("assistant", "chatbot", "bot", "gpt", "ai", "agent", "reply", "targets", "target_text"),
)
SYSTEM_NAMES = (*chats.SYSTEM_COLUMNS, "system_instruction", "system_message", "preamble")
_HISTORY_NAMES = ("history", "chat_history")
_TOOL_NAMES = ("tools", "functions", "tool_config")
OPTIONAL_NAMES = (SYSTEM_NAMES, _HISTORY_NAMES, _TOOL_NAMES, ("chat_template_kwargs",))
"""The columns that are read besides those of the layout. Each group holds the names of one column."""
OPENAI_LAYOUT = chats.conversation_format("messages", [])
MESSAGE_ROWS = "message rows"
"""The name of the layout in which the row itself is a message."""
_CHECKED_NAMES = (*conversations.MEDIA_COLUMNS, "chosen", "rejected", "label", "kto_tag")


@dataclass(frozen=True)
class ConvertedRow:
    """The conversations extracted from one dataset row.

    Args:
        chats: One list of messages in OpenAI's layout per branch of the row.
        options: The tools and template arguments of all branches.
        marks: The columns that may mark the row as media or preference data.
        unused: The start of each field that is not part of the chats, by its path.
    """

    chats: list[list[Any]]
    options: dict[str, Any]
    marks: dict[str, Any]
    unused: dict[str, str]
    notes: list[str]


def detect_layouts(rows: Sequence[Row]) -> list[ChatFormat]:
    """Return the chat layouts in the first rows of a dataset, in order of appearance."""
    layouts: dict[ChatFormat, None] = {}
    for path in dict.fromkeys(row.path for row in rows):
        of_file = [row for row in rows if row.path == path]
        has_messages = has_message_rows(of_file)
        for row in of_file:
            with contextlib.suppress(ValueError):  # Encoding reports the row with its line.
                values = conversations.plain_row(row).values
                if layout := row_layout(values, list(layouts), is_message=has_messages):
                    layouts[layout] = None
    return list(layouts)


def detect_pair(values: Mapping[str, Any]) -> ChatFormat | None:
    """Detect a row's prompt and answer columns by name. Return their chat format, or None if either is missing."""
    names = dict.fromkeys(values)
    prompt, answer = find_key(names, PROMPT_NAMES), find_key(names, ANSWER_NAMES)
    if not prompt and not answer:
        prompt, answer = find_key(names, ("q",)), find_key(names, ("a",))
    if not prompt or not answer:
        return None
    is_instruction = fields.snake_case(prompt).startswith("instruction")
    context = find_key(names, (*("input", "inputs") * is_instruction, "context"))
    return replace(chats.pair_format(prompt, answer), body=(prompt, *filter(None, [context]), answer))


def as_messages(value: Any) -> list[Any] | None:
    """Return the messages in a cell that holds a chat or the root of a message tree, and otherwise None."""
    value = decode_cell(value)
    if replies_key(value) and role_of(value):
        return [value]
    if not isinstance(turns := conversations.columns_to_messages(value), list):
        return None
    first = map(decode_cell, turns[:2])
    return turns if any(role_of(each) or (isinstance(each, dict) and detect_pair(each)) for each in first) else None


def row_layout(values: dict[str, Any], known: Sequence[ChatFormat], *, is_message: bool = False) -> ChatFormat | None:
    """Return a row's chat format, or None if it is not a chat. Set `is_message` if each row is a single message."""
    filled = {name: value for name, value in values.items() if value is not None}
    layout = chats.detect_format(filled) or next((each for each in known if values.keys() >= set(each.body)), None)
    if layout is None and role_of(values) and (is_message or replies_key(values)):
        keys = (find_key(values, names) for names in (ROLE_KEYS, CONTENT_KEYS, REPLY_KEYS))
        return replace(OPENAI_LAYOUT, name=MESSAGE_ROWS, body=tuple(filter(None, keys)))
    if layout is None and not is_blank(values.get(find_key(values, TEXT_NAMES) or "")):
        return None  # The other names are too ambiguous to override a column of running text.
    if layout is None and (layout := detect_pair(values)) is None:
        names = (name for name in filled if not re.search("chosen|rejected", name.lower()))
        column = next((name for name in names if as_messages(filled[name])), None)
        layout = chats.conversation_format(column, filled[column]) if column else None
    if layout and len(layout.body) == 1 and (answer := find_key(filled, ANSWER_NAMES)):
        last = decode_cell((as_messages(values[layout.body[0]]) or [None])[-1])
        if role_of(last) == "user" and not replies_key(last) and answer not in layout.body:
            return chats.pair_format(layout.body[0], answer)
    return layout


@dataclass(frozen=True)
class ChatRowConverter:
    """Converts the rows of one dataset.

    Args:
        layouts: The layouts of the first rows, or the one that the user named.
        named: Whether the user named the columns, so that no other layout is detected.
        system: The column that the user named as the system prompt.
        template: The source of the chat template, which may print further keys of a message.
    """

    layouts: Sequence[ChatFormat]
    named: bool = False
    system: str | None = None
    template: str = ""

    def __call__(self, row: Row) -> ConvertedRow:
        """Convert one row, or raise ValueError if it is malformed."""
        try:
            return self._convert(conversations.plain_row(row))
        except RecursionError:
            raise ValueError("the row is nested too deeply") from None

    def _convert(self, row: Row) -> ConvertedRow:
        layout = None if self.named else row_layout(row.values, self.layouts)
        layout = layout or self.layouts[0]
        if GROUPED in row.values or layout.name == MESSAGE_ROWS:
            messages = row.values.get(GROUPED, [row.values])
            keys = [self.system, *(find_key(messages[0], names) for names in OPTIONAL_NAMES)]
            shared = {key: messages[0][key] for key in keys if key in messages[0]}
            messages = [{k: v for k, v in each.items() if k not in shared or v != shared[k]} for each in messages]
            row, layout = replace(row, values=shared | {GROUPED: messages}), replace(layout, body=(GROUPED,))
        values = row.values
        if not any(column in values for column in layout.body):
            raise ValueError(f"the row has no column {layout.body[0]!r}, only {excerpt(', '.join(values), 80)}")
        if layout.body[2:] and conversations.as_turns(values.get(layout.body[0])):
            layout = replace(layout, body=(layout.body[0], layout.body[-1]))
        used = fields.selected_paths(*layout.body, self.system or "")
        rest = {name: value for name, value in values.items() if name not in used and not is_blank(value)}
        unused: Unused = []
        notes: list[str] = []

        def pop_first_present(names: Sequence[str]) -> Any:
            key = find_key(rest, names) if rest else None
            return decode_cell(rest.pop(key)) if key and not is_prose(rest[key]) else None

        history, tools, variables = map(pop_first_present, OPTIONAL_NAMES[1:])
        prefix = "" if GROUPED in values else f"{layout.body[0]}[]."
        turns = _read_turns(row, layout, history, rest)
        if _has_instances(layout, turns, rest):
            instruction = rest.pop("instruction")
            branches = [_convert_turn({"instruction": instruction} | each, prefix, unused) for each in turns]
        else:
            branches = split_branches(turns, lambda turn: _convert_turn(turn, prefix, unused), notes)
        if key := self.system or find_key(rest, SYSTEM_NAMES):
            system = _system_text(values.get(key), key, unused)
            added = [self._add_system(branch, system) for branch in branches]
            if all(added):
                rest.pop(key, None)
        if len(layout.body) > 1 and branches[0]:
            notes += _blank_part_notes(values, layout)
        marks = {key: each for key, each in rest.items() if key.strip().lower() in _CHECKED_NAMES}
        marks = {k: v for k, v in marks.items() if k.lower() not in conversations.MEDIA_COLUMNS or not is_prose(v)}
        unused = [(path, each) for path, each in unused if not self._template_reads(path.removeprefix(prefix))]
        unused += [(key, each) for key, each in rest.items() if not _is_copy(key, each, branches[0])]
        options = {"tools": convert_tools(tools), "chat_template_kwargs": variables}
        return ConvertedRow(branches, options, marks, fields.unused_fields(unused, used), notes)

    def _add_system(self, messages: list[Any], text: str) -> bool:
        """Add a system prompt to a chat. Return False if the chat has a different one and `self.system` is not set."""
        if not text or not messages:
            return True
        if role_of(messages[0]) not in ("system", "developer"):
            messages.insert(0, {"role": "system", "content": text})
        elif (own := content_to_text(messages[0].get("content"))) != text:
            if not self.system:
                return False
            messages[0] = messages[0] | {"content": f"{own}\n\n{text}"}
        return True

    def _template_reads(self, key: str) -> bool:
        """Return whether the chat template reads the message field `key`, other than a content or reasoning field."""
        if key not in self.template or key in (*CONTENT_KEYS, *conversations.REASONING_KEYS):
            return False
        return bool(re.search(rf"""\b(m|msg|message|turn)(\.|\[["']|\.get\(["']){re.escape(key)}\b""", self.template))

    def advise(self, head: Sequence[Row], path: str) -> str:
        """Explain how to train on an unused field. `head` holds the first rows."""
        layout = self.layouts[0]
        *prompts, answer = layout.body
        if "[]." in path or layout.name == MESSAGE_ROWS:
            return "Move it into the message's content, or name a template that prints it with data.chat_template."
        is_text = not any(conversations.as_turns(row.values.get(layout.body[0])) for row in head)
        is_uniform = len({each.body[0] for each in self.layouts}) == 1
        if prompts and is_text and is_uniform and fields.snake_case(path) not in SYSTEM_NAMES:
            return fields.pair_advice(prompts, answer, path)
        if fields.name_kind(path) == "answer" and is_uniform:
            target = fields.join_selectors(path)
            return fields.setting_advice("make it the last answer", text_column=layout.body[0], target_column=target)
        system = self.system or find_key(head[0].values, SYSTEM_NAMES) or path
        if not isinstance(value := head[0].values.get(system), str | None) and system != path:
            system += ".parts.text" if isinstance(value, dict) else ".text"
        selector = fields.join_selectors(*dict.fromkeys([system, path]))
        return fields.setting_advice("add it to the system prompt", system_column=selector)


def _has_instances(layout: ChatFormat, turns: list[Any], rest: Mapping[str, Any]) -> bool:
    """Return whether the turns are separate examples of the row's instruction, as in Self-Instruct."""
    if layout.body != ("instances",) or not turns or not isinstance(rest.get("instruction"), str):
        return False
    return all(isinstance(each, dict) and "output" in each for each in turns)


def _read_turns(row: Row, layout: ChatFormat, history: Any, rest: dict[str, Any]) -> list[Any]:
    """Return a row's raw messages, and add any unused prompt cells to `rest`."""
    cells = {column: row.values.get(column) for column in layout.body}
    first, last = layout.body[0], layout.body[-1]
    if first == last:
        turns = as_messages(cells[first]) or decode_cell(cells[first])
        if isinstance(turns, list) and all(isinstance(decode_cell(each), str) for each in turns):
            turns = [{"role": ("user", "assistant")[n % 2], "content": each} for n, each in enumerate(turns)]
        cells[first] = [turns] if role_of(turns) else turns
    else:
        cells = {column: _pair_cell(column, value) for column, value in cells.items()}
    turns = list(map(decode_cell, conversations.raw_messages(replace(row, values=cells), layout, None)))
    if first != last and (answer := conversations.as_turns(cells[last])) and turns == answer:
        # The answer is a whole chat, which normally repeats the prompt.
        rest |= {key: cells[key] for key in layout.body[:-1] if conversations.as_turns(cells[key]) != answer[:1]}
    return [*map(decode_cell, as_messages(history) or conversations.history_to_messages(history or [])), *turns]


def _pair_cell(column: str, value: Any) -> Any:
    """Return a prompt or answer cell as text or messages. Raise RowError with advice for other nested values."""
    if not isinstance(value, dict | list) or conversations.as_turns(value) or conversations.has_parts(value):
        return value
    if not value or (isinstance(value, list) and len(value) == 1 and not isinstance(value[0], dict | list)):
        return next(iter(value), None)
    inner = fields.unused_fields([(column, value)])
    path = max(inner, key=lambda path: (fields.name_kind(path) == "answer", len(inner[path])), default=column)
    path += ".0" * isinstance(fields.lookup({column: value}, path), list)
    raise RowError(
        f"the column {excerpt(column)} holds {'a list' if isinstance(value, list) else 'an object'}, not text",
        f"In data.text_column or data.target_column, select one value with {excerpt(path)}, or all of it with "
        f"{excerpt(fields.join_selectors(column))}.",
    )


def _convert_turn(turn: Any, path: str, unused: Unused) -> list[Any]:
    """Convert an element of a chat, which is a message or a pair of a question and its answer."""
    if isinstance(turn, list) and len(turn) == 2:
        turn = {"user": turn[0], "assistant": turn[1]}
    if not isinstance(turn, dict) or "role" in turn or role_of(turn) or not (pair := detect_pair(turn)):
        return convert_message(turn, path, unused)
    rest = dict(turn)
    *prompts, answer = (content_to_text(rest.pop(key)) for key in pair.body)
    system = rest.pop(find_key(rest, SYSTEM_NAMES) or "", None)
    unused += [(f"{path}{key}", value) for key, value in rest.items()]
    texts = {"system": system, "user": "\n\n".join(filter(str.strip, prompts)), "assistant": answer}
    return [{"role": role, "content": text} for role, text in texts.items() if text or role != "system"]


def _system_text(value: Any, column: str, unused: Unused) -> str:
    """Return a system prompt that is text, a list of blocks, or a message as in Gemini's layout."""
    decoded = decode_cell(value)
    if isinstance(value, str) and not (fields.lookup(decoded, "parts") or conversations.has_parts(decoded)):
        return value
    message = decoded if isinstance(decoded, dict) else {"content": decoded}
    converted = convert_message(message | {"role": "system"}, f"{column}.", unused)
    return "".join(content_to_text(each.get("content")) for each in converted)


def _blank_part_notes(values: Mapping[str, Any], layout: ChatFormat) -> list[str]:
    """Return a warning for each blank question column of a partly filled prompt, unless `input` is filled."""
    paths = [path for column in layout.body[:-1] for path in fields.format_paths(column) or [column]]
    filled = [path for path in paths if not is_blank(fields.lookup(values, path))]
    if not filled or "input" in filled:
        return []
    blank = [path for path in paths if path not in filled and fields.name_kind(path) == "question"]
    return [f"The column {excerpt(path)} is blank, so the prompt lacks its question." for path in blank]


def _is_copy(column: str, value: Any, messages: list[Any]) -> bool:
    """Return whether a cell duplicates the chat or one of its first messages, as a `prompt` column often does."""
    if not isinstance(value, str):
        return value == messages
    texts = [each["content"] for each in messages[:4] if isinstance(each, dict) and type(each.get("content")) is str]
    if column == "text" and len(texts) > 1:
        return all(part in value for text in texts for part in text.split("\n\n", 8)[:8])
    return value in texts
