"""Convert the messages and tools of Gemini, Cohere, Anthropic, Bedrock and other APIs to OpenAI's layout.

Each function removes the keys that it converts and reports the others, so that no text is lost silently. What is
malformed or already in OpenAI's layout passes through to `trainingkit.data.conversations`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from trainingkit.data import conversations
from trainingkit.data.conversations import MEDIA_ADVICE, REASONING_KEYS, WEIGHT_KEYS, as_list, decode_cell
from trainingkit.data.fields import is_blank, snake_case
from trainingkit.data.rows.row import RowError

Unused = list[tuple[str, Any]]
"""The paths and values that a conversion has left out."""

ROLE_KEYS = ("role", "from", "speaker", "author", "sender", "type")
CONTENT_KEYS = ("content", "value", "text", "parts", "message", "utterance", "refusal")
_ROLES = conversations.ROLES | {"chatbot": "assistant", "agent": "assistant", "customer": "user", "client": "user"}
_ROLES |= {role: role for role in ("function_call", "tool_call")}
_TOOL_KEYS = ("tool_calls", "function_call", "tool_responses", "tool_results")
_MASK_KEYS = (*WEIGHT_KEYS, "masked", "train_detail", "training_detail")
_CALL_BLOCKS = ("tool_use", "function_call")
_RESULT_BLOCKS = ("tool_result", "function_response", "function_call_output")
_MEDIA_BLOCKS = ("inline_data", "file_data", "image", "video", "audio", "document")
_ID_KEYS = ("call_id", "tool_use_id", "id")
_JSON_TYPES = {"str": "string", "int": "integer", "float": "number", "bool": "boolean", "list": "array"}
_JSON_TYPES |= {"dict": "object"} | {name: name for name in (*_JSON_TYPES.values(), "object", "null")}


def find_key(values: Mapping[str, Any], names: Sequence[str]) -> str | None:
    """Return the key whose snake_case form is in `names`, preferring non-blank values and then earlier names."""
    keys = [key for key in values if snake_case(str(key)) in names]
    return min(keys, key=lambda key: (is_blank(values[key]), names.index(snake_case(key))), default=None)


def _take(values: dict[str, Any], *names: str) -> Any:
    key = find_key(values, names)
    return None if key is None else values.pop(key)


def role_of(turn: Any) -> str | None:
    """Return the standard role of a message, or None if the value is not a message with a known role."""
    if not isinstance(turn, dict) or not (key := find_key(turn, ROLE_KEYS)):
        return None
    role = turn[key].get("role") if isinstance(turn[key], dict) else turn[key]
    is_message = isinstance(role, str) and find_key(turn, (*CONTENT_KEYS, *_TOOL_KEYS))
    return _ROLES.get(str(role).strip().lower()) if is_message else None


def convert_message(turn: Any, path: str, unused: Unused) -> list[Any]:
    """Convert one message. Tool results inside it become messages of their own.

    Args:
        path: The prefix of the message's keys in `unused`.

    Raises:
        ValueError: If the message holds media.
    """
    if not isinstance(turn, dict):
        return [turn]
    if len(turn) == 2 and turn.get("role") in ("user", "assistant") and isinstance(turn.get("content"), str):
        return [turn]
    if turn.get("call_id") and not turn.get("role"):  # In OpenAI's Responses API, calls and results have no role.
        turn = {"role": "assistant", "content": [turn]}
    rest, role = dict(turn), role_of(turn)
    given = _take(rest, *ROLE_KEYS)
    message: dict[str, Any] = {"role": role or given or ("user" if "parts" in rest else None)}
    results = [_tool_result(each, f"{path}tool_results.", unused) for each in as_list(rest.pop("tool_results", None))]
    if key := find_key(rest, CONTENT_KEYS):
        content = rest.pop(key)
        if isinstance(content, dict) and role != "tool" and ("parts" in content or key == "parts"):
            content = dict(content)
            content, outer = (content.pop("parts"), content) if "parts" in content else ([content], {})
            unused.append((path + key, outer))
        if isinstance(content, list) and (role != "tool" or key == "parts" or _is_result_blocks(content)):
            content = _convert_blocks(content, f"{path}{key}.", results, unused)
        elif role == "tool" and isinstance(content, list) and content and all(map(_is_typed_output, content)):
            content = _result_text(content, f"{path}{key}.", unused)
        message["content"] = content
    if role in ("assistant", "function_call", "tool_call") and (key := find_key(rest, (*REASONING_KEYS, "tool_plan"))):
        message["reasoning_content"] = rest[key]
    kept = (message.get("content"), message.get("reasoning_content"))
    read = (*_MASK_KEYS, "tool_responses", "tool_calls" if rest.get("tool_calls") else "function_call")
    unused += [(f"{path}{key}", value) for key, value in rest.items() if key not in read and value not in kept]
    if results and is_blank(message.get("content")) and not rest.get("tool_calls"):
        return results
    message |= {key: value for key, value in rest.items() if key not in message}
    return [message, *results] if role == "assistant" else [*results, message]


def _is_result_blocks(content: list[Any]) -> bool:
    return any(
        isinstance(each, dict) and (each.get("type") in _RESULT_BLOCKS or find_key(each, _RESULT_BLOCKS))
        for each in content
    )


def _is_typed_output(block: Any) -> bool:
    return isinstance(block, dict) and block.get("type") in ("text", "document") and block["type"] in block


def _convert_blocks(blocks: list[Any], path: str, results: list[Any], unused: Unused) -> list[Any]:
    """Return content blocks as typed parts, and append the tool results among them to `results`."""
    parts = []
    for given in blocks:
        if not isinstance(given, dict):
            if len(blocks) > 1 and not path.endswith("parts."):  # A list of values has no obvious separator.
                raise ValueError("content of type list is not text or a list of text parts")
            parts.append({"type": "text", "text": given})
            continue
        # A block with a null key comes from a writer that fills in missing keys, at every depth.
        block = conversations.without_nulls(given) if None in given.values() else dict(given)
        kind, body = block.pop("type", None), block
        wrappers = (*_CALL_BLOCKS, *_RESULT_BLOCKS, *_MEDIA_BLOCKS, "reasoning_content")
        if key := find_key(block, wrappers if kind is None else [kind] if kind in wrappers else []):
            kind, body = snake_case(key), decode_cell(block.pop(key))
            body = dict(body) if isinstance(body, dict) else {"text": body}
        if kind in _MEDIA_BLOCKS:
            raise RowError(f"content of type {kind!r} is not text", MEDIA_ADVICE)
        if kind in _RESULT_BLOCKS:
            results.append(_tool_result(body, path, unused))
            body.clear()
        elif kind in _CALL_BLOCKS and "name" in body:
            call = {"id": _take(body, *_ID_KEYS), "name": body.pop("name")}
            arguments = _take(body, "input", "args", "arguments", "parameters")
            parts.append({"type": "tool_call", "value": call | {"arguments": arguments}})
        elif kind == "redacted_thinking":
            unused.append((f"{path}redacted_thinking", body.pop("data", None)))
        else:
            if isinstance(reasoning := _take(body, "reasoning_text"), dict):
                body |= reasoning
            elif reasoning:
                body.setdefault("text", reasoning)
            if body.get("thought") in (True, False) and body.pop("thought"):
                kind = "reasoning"
            marks = {name: body.pop(name) for name in _MASK_KEYS if name in body}
            text = _take(body, str(kind or "text"), *CONTENT_KEYS)
            parts.append({"type": "text" if kind in (None, "refusal") else kind, "value": text, **marks})
        unused += [(f"{path}{name}", value) for name, value in (*block.items(), *body.items())]
    return parts


def _tool_result(result: Any, path: str, unused: Unused) -> dict[str, Any]:
    rest = dict(result) if isinstance(result, dict) else {"content": result}
    call = rest.pop("call", None)  # Cohere repeats the call beside a list of outputs.
    name = call.get("name") if isinstance(call, dict) else rest.pop("name", None)
    content = _result_text(_take(rest, "content", "response", "output", "outputs", "text"), f"{path}content.", unused)
    message = {"role": "tool", "content": content, "name": name, "tool_call_id": _take(rest, *_ID_KEYS)}
    unused += [(f"{path}{key}", value) for key, value in rest.items()]
    return message


def _result_text(output: Any, path: str, unused: Unused) -> str:
    """Return a tool's output as text. Blocks are unwrapped, and any other list or object becomes JSON."""

    def as_json(value: Any) -> str:
        return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)

    if not isinstance(output, list):
        return "" if output is None else as_json(output)
    texts = []
    for each in output:
        block = dict(each) if isinstance(each, dict) else {}
        kind = block.pop("type", None) or (next(iter(block)) if len(block) == 1 else None)
        if kind in ("image", "video") and isinstance(block.get("source", block.get(kind)), dict):
            raise RowError(f"a tool result of type {kind!r} is not text", MEDIA_ADVICE)
        if kind not in ("text", "json", "document") or kind not in block:
            return as_json(output[0] if len(output) == 1 and isinstance(each, dict) else output)
        value = block.pop(kind)
        if kind == "document" and isinstance(value, dict) and "data" in value:
            block |= value
            value = block.pop("data")
        texts.append(as_json(value))
        unused += [(f"{path}{key}", other) for key, other in block.items()]
    return "".join(texts)


def convert_tools(value: Any) -> list[Any]:
    """Convert a cell of tool definitions to a list of functions with JSON schemas."""
    tools = []
    for tool in as_list(value):
        if not isinstance(tool, dict):
            tools.append(tool)
        elif key := find_key(tool, ("function_declarations", "tool_spec", "tools")):
            tools += convert_tools(tool[key])
        elif not find_key(tool, ("function_calling_config", "cache_point")):
            tools.append(_convert_tool(dict(tool)))
    return tools


def _convert_tool(tool: dict[str, Any]) -> dict[str, Any]:
    key = find_key(tool, ("parameters", "input_schema", "parameters_json_schema", "parameter_definitions"))
    if key is None or not isinstance(schema := decode_cell(tool[key]), dict):
        return tool
    if key == "parameters":
        return tool | {key: _with_json_types(schema)} if schema.get("type") == "OBJECT" else tool
    if snake_case(key) == "parameter_definitions":
        properties = {name: dict(each) for name, each in schema.items() if isinstance(each, dict)}
        required = [name for name, each in properties.items() if each.pop("required", False)]
        schema = _with_json_types({"type": "object", "properties": properties, "required": required})
    rest = {name: each for name, each in tool.items() if name not in (key, "type", "cache_control", "parameters")}
    return {"name": None, "description": None, "parameters": schema.get("json", schema)} | rest


def _with_json_types(schema: Any) -> Any:
    """Replace Gemini's and Cohere's type names, such as `STRING` and `str`, by those of JSON Schema."""
    if isinstance(schema, list):
        return list(map(_with_json_types, schema))
    if not isinstance(schema, dict):
        return schema
    converted = {key: each if key == "default" else _with_json_types(each) for key, each in schema.items()}
    if isinstance(name := schema.get("type"), str):
        converted["type"] = _JSON_TYPES.get(name.lower(), name)
    return converted
