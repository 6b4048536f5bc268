"""Normalize a chat row, in any supported format, to the messages and tools that transformers' templates expect.

`trainingkit.data.chats` finds the columns. This module reads their contents as OpenAI, `datasets`, pandas, axolotl,
torchtune and LLaMA-Factory write them. A normalized message has `role` and a string `content`, and may have:

- `reasoning_content`, a string;
- `tool_calls`, each as `{"type": "function", "function": {"name": ..., "arguments": {...}}}`;
- `weight` 0, if it is an answer that is only context;
- `untaught`, the character ranges of `content` that are only context.

Cells may hold lists and objects as text. A CSV cell holds JSON if the writer encoded it, and otherwise the `repr` of a
Python list or of a NumPy array, as pandas and `datasets` write it. Parquet and Arrow files may declare a string to be
JSON.
"""

from __future__ import annotations

import ast
import datetime
import json
import math
import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from trainingkit.data import chats
from trainingkit.data.chats import ChatFormat, Message
from trainingkit.data.dataset_files import cell
from trainingkit.data.rows.row import JsonText, Row, RowError, excerpt

MAX_REPR_CHARS = 1 << 22
"""Python's parser needs several hundred bytes per value, so longer cells must be JSON."""
# NumPy separates the elements of an array by line breaks, which never occur inside the repr of a string.
_ARRAY_GAP = re.compile(r"""(?<=[}\])'"])\r?\n +(?=[{\['"]|array\(|list\()""")

MEDIA_COLUMNS = ("image", "images", "audio", "audios", "video", "videos")
MEDIA_ADVICE = "Only text is supported. Remove the images, audio and video, or fine-tune on them with TRL."
PREFERENCE_ADVICE = "Preference tuning is not supported; use TRL with trainingkit.compress for it."
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
ROLES = chats.ROLES | dict.fromkeys(("ipython", "tool_response", "function_response", "tool_result"), "tool")
_CALL_ROLES = ("function_call", "tool_call")
_CONTENT_KEYS = ("content", "value", "text")
WEIGHT_KEYS = ("weight", "loss_weight", "train", "training", "loss", "learn", "label")
_OFF, _ON = ("0", "0.0", "false", "no"), ("1", "1.0", "true", "yes")
_NOT_PROSE = re.compile(r"""^(?:[\[{"]|(?:https?|s3|gs|data|file):|\S{256}|(?:null|None|nan)$)|\.\w{3,4}$""")
_TAGGED_CALL = re.compile(r"</?tool_call>")


@dataclass
class Conversation:
    """One chat row, normalized to the messages and tools that chat templates expect.

    Args:
        variables: The row's own arguments for the chat template.
        notes: Warnings about parts of the row that are not used as written.
    """

    messages: list[Message]
    tools: list[Any] | None = None
    variables: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def is_answer(message: Message) -> bool:
    """Return whether the loss is computed on a message."""
    has_content = message["content"].strip() or message.get("tool_calls")
    return message["role"] == "assistant" and message.get("weight") != 0 and bool(has_content)


def split_reasoning(text: str, *, opened: bool = False) -> tuple[str | None, str]:
    """Separate a leading `<think>` block from the rest of a text. The first value is None if there is none.

    With `opened`, the opening tag may be missing, as in answers to a generation prompt that ends with it.
    """
    reasoning, closing, rest = text.lstrip().partition("</think>")
    if not closing or not (opened or reasoning.startswith("<think>")):
        return None, text
    return reasoning.removeprefix("<think>").strip(), rest.lstrip()


def plain_row(row: Row) -> Row:
    """Convert a row's values to JSON types, and decode a conversation stored as a string or as a dict of lists."""
    try:
        values = _as_json_value(row.values)
    except RecursionError:
        raise ValueError("the row is nested too deeply") from None
    for name, value in values.items():
        if name.strip().lower() in chats.CONVERSATION_COLUMNS:
            values[name] = columns_to_messages(decode_cell(value))
    return Row(values, row.path, row.line, row.unit)


def as_turns(value: Any) -> list[Any] | None:
    """Return the messages in a cell, or None if it holds something else, such as text."""
    turns = columns_to_messages(decode_cell(value))
    turns = [turns] if isinstance(turns, dict) else turns
    first = decode_cell(turns[0]) if isinstance(turns, list) and turns else None
    if not isinstance(first, dict) or not {"role", "from"} & first.keys():
        return None
    # An answer that is written in JSON may have a key called "role" too.
    is_message = _role_of(first) in ROLES and {*_CONTENT_KEYS, "tool_calls", "function_call"} & first.keys()
    return turns if not isinstance(value, str) or is_message else None


def read_conversation(row: Row, layout: ChatFormat, *, named: bool = False) -> Conversation:
    """Convert a row, as returned by `plain_row`, to a normalized `Conversation`.

    Args:
        named: Whether the user named the columns, and thereby chose which answer of preference data to train on.

    Raises:
        ValueError: If the row is malformed, or holds media or preference data.
    """
    if layout.body[0] not in row.values and cell(row, layout.body[0]) is None:
        raise ValueError(f"the row has no column {layout.body[0]!r}, only {excerpt(', '.join(row.values), 80)}")
    columns = {name.strip().lower(): value for name, value in row.values.items()}
    prose_columns = [name for name in ("history", "tools", "functions", *MEDIA_COLUMNS) if is_prose(columns.get(name))]
    columns = {name: value for name, value in columns.items() if name not in prose_columns}
    notes = [f"The column {name!r} holds plain text, and is not shown to the model." for name in prose_columns]
    notes += _check_columns(columns, named=named)
    turns = [decode_cell(turn) for turn in raw_messages(row, layout, decode_cell(columns.get("history")))]
    # Only a writer that fills in missing keys gives a question `"tool_calls": null`. Other nulls are real values.
    null_filled = any(isinstance(t, dict) and _role_of(t) == "user" and t.get("tool_calls", ()) is None for t in turns)
    messages = [each for n, turn in enumerate(turns, 1) for each in _parse_message(turn, n, null_filled, notes)]
    system = content_to_text(cell(row, layout.system)) if layout.system else ""
    if system and messages and messages[0]["role"] not in ("system", "developer"):
        messages.insert(0, {"role": "system", "content": system})
    elif system and messages and messages[0]["content"] != system:
        notes.append("The system column is ignored in a chat that has its own system message.")
    variables = decode_cell(columns.get("chat_template_kwargs")) or {}
    if not isinstance(variables, dict):
        raise ValueError("chat_template_kwargs is not an object")
    variables = without_nulls(variables)
    tools = _parse_tools(columns.get("tools") or columns.get("functions") or variables.pop("tools", None), null_filled)
    return Conversation(messages, tools, variables, notes)


def is_prose(value: Any) -> bool:
    """Return whether a cell is a description, as opposed to JSON, a URL or the name of a file."""
    return isinstance(value, str) and bool(value.strip()) and not _NOT_PROSE.search(value.strip()[:4096])


def _check_columns(columns: Mapping[str, Any], *, named: bool) -> list[str]:
    """Reject rows with media or preference data, and return warnings about columns that may be misread."""
    notes = []
    for name in columns.keys() & MEDIA_COLUMNS:
        if decode_cell(columns[name]):
            raise RowError(f"the column {name!r} holds images, audio or video", MEDIA_ADVICE)
    if not named and columns.get("chosen") and columns.get("rejected"):
        raise RowError("the row is a preference pair", f"{PREFERENCE_ADVICE} Or set data.target_column = 'chosen'.")
    for name in columns.keys() & {"label", "kto_tag"}:
        mark = str(columns[name]).lower()
        if mark == "false" and not named:
            raise RowError(
                f"{name} = false marks an undesirable answer, as in preference data for KTO",
                f"{PREFERENCE_ADVICE} To teach the desirable answers, keep only the rows with {name} = true. If the "
                "column means something else, remove it.",
            )
        if mark in ("false", "0"):
            notes.append(f"Answers with {name} = {mark} are taught. If that marks a bad answer, remove those rows.")
    for name in sorted(columns.keys() & {"choices", "options"}):
        if columns[name]:
            notes.append(f"The column {name!r} is not shown to the model. If it is needed, write it into the prompt.")
    return notes


def raw_messages(row: Row, layout: ChatFormat, history: Any) -> list[Any]:
    """Return the raw messages of a row in order."""
    *prompts, last = (cell(row, column) for column in layout.body)
    if not prompts:
        turns = columns_to_messages(decode_cell(last)) or []
        if not isinstance(turns, list):
            raise ValueError(f"the conversation is of type {type(turns).__name__}, not a list of messages")
        return turns if not history else [*history_to_messages(history), *turns]
    context, answer = as_turns(prompts[0]), as_turns(last)
    # Text that looks like messages is what the user wrote, unless both cells do or a CSV file holds a list.
    if isinstance(prompts[0], str) and not (_is_list_text(prompts[0]) and (answer or _is_csv(row))):
        context = None
    if isinstance(last, str) and not (context or (_is_list_text(last) and _is_csv(row))):
        answer = None
    answer = answer or [{"role": "assistant", "content": last}]
    if context:
        context = [{**turn, "weight": 0} if isinstance(turn, dict) else turn for turn in map(decode_cell, context)]
    else:
        parts = [text for text in map(content_to_text, prompts) if text.strip() or len(prompts) == 1]
        context = [{"role": "user", "content": "\n\n".join(parts)}]
    if _role_of(decode_cell(answer[0])) in ("system", "user"):  # It repeats the prompt, as `chosen` often does.
        return answer if len(context) == 1 else [*context, *answer[len(context) :]]
    return [*history_to_messages(history or []), *context, *answer]


def _is_list_text(text: str) -> bool:
    return isinstance(columns_to_messages(decode_cell(text)), list)


def _is_csv(row: Row) -> bool:
    return bool({".csv", ".tsv"} & {suffix.lower() for suffix in Path(row.path).suffixes})


def history_to_messages(history: Any) -> list[Any]:
    """Convert LLaMA-Factory's `history` of [question, answer] pairs to messages. The answers count in the loss."""
    if turns := as_turns(history):
        return turns
    if not isinstance(history, list) or not all(isinstance(pair, list) and len(pair) == 2 for pair in history):
        raise ValueError("the column 'history' is not a list of [question, answer] pairs")
    roles = ("user", "assistant")
    return [{"role": role, "content": text} for pair in history for role, text in zip(roles, pair, strict=True)]


def columns_to_messages(value: Any) -> Any:
    """Convert `{"role": [...], "content": [...]}`, which is how `datasets` stores a `Sequence`, to a list."""
    if isinstance(value, dict) and value and all(isinstance(column, list) for column in value.values()):
        return [dict(zip(value, cells, strict=True)) for cells in zip(*value.values(), strict=False)]
    return value


def _role_of(turn: Mapping[str, Any]) -> str:
    name = str(turn.get("role") or turn.get("from") or "").strip().lower()
    return "assistant" if name in _CALL_ROLES else ROLES.get(name, name)


def _parse_message(turn: Any, number: int, null_filled: bool, notes: list[str]) -> list[Message]:
    """Normalize one message. Tool results that it embeds, as in Gemma's format, become messages of their own."""
    if not isinstance(turn, dict):
        raise ValueError(f"message {number} is of type {type(turn).__name__}, not an object with a role and content")
    if not (role := _role_of(turn)):
        raise ValueError(f"message {number} has no role; use system, user, assistant or tool")
    if not {*_CONTENT_KEYS, "tool_calls", "function_call", "tool_responses"} & turn.keys():
        raise ValueError(f"message {number} has no content")
    fields = {key: value for key, value in turn.items() if value is not None}
    if any(fields.get(key) for key in MEDIA_COLUMNS):
        raise RowError(f"message {number} has images, audio or video", MEDIA_ADVICE)
    content = next((fields[key] for key in (*_CONTENT_KEYS, "refusal") if key in fields), "")
    reasoning = next((content_to_text(fields[key]) for key in REASONING_KEYS if fields.get(key)), "")
    calls = as_list(fields.get("tool_calls") or fields.get("function_call"))
    if str(fields.get("role") or fields.get("from")).strip().lower() in _CALL_ROLES:
        thought, text = split_reasoning(content) if isinstance(content, str) else (None, content)
        call_texts = _TAGGED_CALL.split(text) if isinstance(text, str) else [text]
        calls += [call for each in call_texts for call in as_list(each)]
        content, reasoning = "", thought or reasoning
    elif role == "tool" and isinstance(content, dict | list) and not has_parts(content):
        content = json.dumps(without_nulls(content) if null_filled else content, ensure_ascii=False)
    text, thought, more_calls, untaught = _join_parts(content, notes)
    reasoning, calls = reasoning + thought, calls + more_calls
    for detail in as_list(fields.get("train_detail") or fields.get("training_detail")):  # axolotl's end is inclusive
        if not isinstance(detail, dict) or not all(type(detail.get(k)) is int for k in ("begin_offset", "end_offset")):
            raise ValueError(f"the train_detail of message {number} has no begin_offset and end_offset")
        untaught += [] if _is_in_loss(detail, notes) else [(detail["begin_offset"], detail["end_offset"] + 1)]
    consumed = {"role", "from", "masked", "untaught", "tool_calls", "function_call", "tool_responses"}
    consumed |= {*_CONTENT_KEYS, *REASONING_KEYS, *WEIGHT_KEYS}
    message = {"role": role, "content": text} | {key: value for key, value in fields.items() if key not in consumed}
    optional = {"reasoning_content": reasoning.strip() and reasoning, "untaught": sorted(untaught)}
    optional["tool_calls"] = [_parse_tool_call(call, number, null_filled) for call in calls]
    message |= {key: value for key, value in optional.items() if value}
    all_untaught = untaught and not calls and sum(end - start for start, end in untaught) >= len(text)
    if role == "assistant" and (all_untaught or not _is_in_loss(fields, notes)):
        message["weight"] = 0
    elif role != "assistant" and (fields.get("train") is True or fields.get("training") is True):
        notes.append("A message that is marked for training is not taught, because it is not the assistant's.")
    results = [
        {"role": "tool", "name": result.get("name"), "content": result.get("response")}
        for result in as_list(fields.get("tool_responses"))
        if isinstance(result, dict)
    ]
    return [message, *(each for result in results for each in _parse_message(result, number, null_filled, notes))]


def _join_parts(content: Any, notes: list[str]) -> tuple[str, str, list[Any], list[tuple[int, int]]]:
    """Return the text, reasoning and tool calls in a message's content, and the ranges excluded from the loss."""
    if not has_parts(content):
        return content_to_text(content), "", [], []
    text, reasoning, calls, untaught = "", "", [], []
    for part in content:
        kind = str(part.get("type"))
        value = next((part[key] for key in (kind, *_CONTENT_KEYS) if part.get(key) is not None), "")
        if kind in REASONING_KEYS:
            reasoning += content_to_text(value)
        elif kind in _CALL_ROLES:
            calls += as_list(value)
        else:
            start = len(text)
            text += _part_text(part)
            untaught += [] if _is_in_loss(part, notes) else [(start, len(text))]
    return text, reasoning, calls, untaught


def _is_in_loss(message: Mapping[str, Any], notes: list[str]) -> bool:
    """Return False if a key such as `weight` or `masked` excludes a message, or a part of one, from the loss."""
    marks = {key: str(message[key]).strip().lower() for key in WEIGHT_KEYS if message.get(key) is not None}
    if any(key != "label" and mark not in (*_OFF, *_ON) for key, mark in marks.items()):
        notes.append("An answer's weight is neither 0 nor 1, and counts as 1.")
    masked = str(message.get("masked")).lower() in _ON
    return not masked and not any(mark in _OFF for mark in marks.values())


def has_parts(content: Any) -> bool:
    """Return whether a message's content is a list of typed parts (text, image, ...), as opposed to tool output."""
    if not isinstance(content, list) or not content or not all(isinstance(part, dict) for part in content):
        return False
    keys = {*_CONTENT_KEYS, *REASONING_KEYS, *_CALL_ROLES}
    return all(
        _is_media(part) or ("type" in part and keys & part.keys()) or part.keys() == {"text"} for part in content
    )


def _is_media(part: Mapping[str, Any]) -> bool:
    kind = str(part.get("type"))
    return any(word in kind for word in ("image", "audio", "video")) or kind in ("file", "input_file")


def _part_text(part: Mapping[str, Any]) -> str:
    if _is_media(part):
        raise RowError(f"content of type {excerpt(str(part['type']), 40)} is not text", MEDIA_ADVICE)
    if (part.get("type") or "text") not in ("text", "input_text", "output_text"):
        raise ValueError(f"content has a part of the unknown type {excerpt(str(part['type']), 40)}")
    return content_to_text(next((part[key] for key in _CONTENT_KEYS if part.get(key) is not None), None))


def content_to_text(content: Any) -> str:
    """Return a string, a number or a list of text parts as text, or raise ValueError."""
    if content is None or content == []:
        return ""
    if isinstance(content, str | int | float):
        return str(content)
    if has_parts(content):
        return "".join(map(_part_text, content))
    kinds = [part.get("type") for part in content if isinstance(part, dict)] if isinstance(content, list) else []
    if kind := next((each for each in kinds if each not in (None, "text")), None):
        raise ValueError(f"content has a part of the unknown type {excerpt(str(kind), 40)}")
    raise ValueError(f"content of type {type(content).__name__} is not text or a list of text parts")


def as_list(value: Any) -> list[Any]:
    """Convert an empty value, a single object or a list of objects to a list, decoding any JSON strings."""
    value = decode_cell(value.strip() if isinstance(value, str) else value)
    return [decode_cell(each) for each in value] if isinstance(value, list) else [value] if value else []


def _parse_tool_call(call: Any, number: int, null_filled: bool) -> dict[str, Any]:
    function = (decode_cell(call.get("function")) or call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise ValueError(f"a tool call in message {number} is not an object with a name and arguments")
    arguments = next((function[key] for key in ("arguments", "parameters", "args") if function.get(key)), {})
    if isinstance(arguments, str):  # Some files encode them twice. Text that is not JSON, such as code, stays text.
        arguments = decode_cell(decode_cell(arguments, anything=True))
    elif null_filled:
        arguments = without_nulls(arguments)
    identifier = {"id": call["id"]} if call.get("id") else {}
    return identifier | {"type": "function", "function": {"name": function["name"], "arguments": arguments or {}}}


def _decoded_schema(value: Any) -> Any:
    """Decode the parts of tool definitions that are JSON text. `datasets` writes such parts at any depth into CSV."""
    value = decode_cell(value)
    if isinstance(value, dict):
        is_text = {key for key in ("description", "default", "const", "example") if isinstance(value.get(key), str)}
        is_text |= {"enum", "examples"}
        return {key: each if key in is_text else _decoded_schema(each) for key, each in value.items()}
    return list(map(_decoded_schema, value)) if isinstance(value, list) else value


def _parse_tools(value: Any, null_filled: bool) -> list[Any] | None:
    tools = []
    for given in without_nulls(_decoded_schema(as_list(value)), keep=() if null_filled else ("default", "const")):
        if not isinstance(tool := given, dict):
            raise ValueError("the tools are not a list of objects")
        if "function" not in tool and tool.get("type", "function") == "function":
            tool = {"type": "function", "function": {key: each for key, each in given.items() if key != "type"}}
        tools.append(tool)
    return tools or None


def _as_json_value(value: Any) -> Any:
    """Convert a value to JSON types: `JsonText` is decoded, NaN becomes None, and dates become strings."""
    if isinstance(value, str):
        return decode_cell(str(value), anything=True) if isinstance(value, JsonText) else value
    if isinstance(value, dict):
        return {key: _as_json_value(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_as_json_value(each) for each in value]
    if isinstance(value, datetime.date):  # `datasets` reads a string such as "2024-05-01" as a timestamp.
        return value.isoformat().removesuffix("T00:00:00")
    return None if isinstance(value, float) and math.isnan(value) else value


def decode_cell(value: Any, *, anything: bool = False) -> Any:
    """Return the list or object that a string encodes, or else `value`. With `anything`, decode any JSON value."""
    if not isinstance(value, str) or not (anything or value.lstrip().startswith(("[", "{"))):
        return value
    try:
        return json.loads(value)
    except ValueError, RecursionError:
        if len(value) > MAX_REPR_CHARS:
            return value
    try:
        with warnings.catch_warnings(action="ignore"):  # Ordinary text may contain invalid escape sequences.
            return _eval_literal(ast.parse(_ARRAY_GAP.sub(",", value.strip()), mode="eval").body)
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        return value


def without_nulls(value: Any, keep: tuple[str, ...] = ()) -> Any:
    """Recursively remove the None-valued keys that Arrow adds to its objects, except those listed in `keep`."""
    if isinstance(value, dict):
        return {key: without_nulls(each, keep) for key, each in value.items() if each is not None or key in keep}
    return [without_nulls(each, keep) for each in value] if isinstance(value, list) else value


def _eval_literal(node: ast.expr | None) -> Any:
    """Evaluate a literal that may contain NumPy's `array(...)`. No code is run."""
    match node:
        case ast.Call(func=ast.Name("array" | "list") | ast.Attribute(value=ast.Name("np")), args=[inner]):
            return _eval_literal(inner)
        case ast.List(items) | ast.Tuple(items):
            return [_eval_literal(item) for item in items]
        case ast.Dict(keys, values):
            return {_eval_literal(key): _eval_literal(value) for key, value in zip(keys, values, strict=True)}
        case ast.Name("nan"):
            return None
        case ast.Constant(str() | int() | float() | None) | ast.UnaryOp():
            return ast.literal_eval(node)
    raise ValueError("the expression is not a Python literal")
