"""Split the text that a chat model generates into its reasoning, its answer and its tool calls.

The syntax is inferred from the chat template, by rendering test answers as training renders real ones. transformers'
`parse_response` needs a response template instead, which a custom chat template does not come with. Text that does not
fit the syntax stays in the answer, with its special tokens.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from trainingkit.data.chats import Message
from trainingkit.data.conversations import Conversation
from trainingkit.tasks.chat_samples import Answer, locate_answer
from trainingkit.tasks.chat_template import ChatTemplate

_TEXT, _THOUGHT, _FIRST, _SECOND, _KEY_1, _KEY_2 = (f"Zq7probe{letter}" for letter in "ARFGKL")
_VALUES = {str: "Zq7probeV", int: 7357}
_NAME = r"[\w.-]{1,200}"
_THINK_TAGS = ("<think>", "</think>")


@dataclass(frozen=True)
class Reply:
    """What a model generated in one turn. `str(reply)` labels the parts, unless there is only an answer.

    Attributes:
        tool_calls: The `name` and the `arguments` of each call.
    """

    content: str
    reasoning: str = ""
    tool_calls: list[dict[str, Any]] = field(default_factory=list)

    def __str__(self) -> str:
        parts = [f"[reasoning]\n{self.reasoning}"] if self.reasoning else []
        if self.content:
            parts.append(f"[answer]\n{self.content}" if parts else self.content)
        parts += [f"[tool call]\n{json.dumps(call, ensure_ascii=False)}" for call in self.tool_calls]
        return "\n".join(parts)

    def message(self) -> Message:
        """Return the assistant's message in OpenAI's layout."""
        calls = [{"type": "function", "function": call} for call in self.tool_calls]
        optional = {"reasoning_content": self.reasoning, "tool_calls": calls}
        return {"role": "assistant", "content": self.content} | {key: part for key, part in optional.items() if part}


class ReplyParser:
    """Reads the answers of a model that was trained with `template`."""

    def __init__(self, template: ChatTemplate) -> None:
        self._template = template
        opening, _, self._closing = self._probe(Reply(_TEXT)).completion.partition(_TEXT)
        thinking = self._probe(Reply(_TEXT, _THOUGHT))
        before, has_syntax, after = thinking.completion.partition(_THOUGHT)
        between = after.partition(_TEXT)[0].strip()
        if not has_syntax:  # Gemma 4 prints reasoning only before a tool call.
            thinking = self._probe(Reply("", _THOUGHT, [{"name": _FIRST, "arguments": {}}]))
            before, _, after = thinking.completion.partition(_THOUGHT)
            between = "".join(template.pieces(after.strip())[:1])
        # An answer without reasoning may start with an empty reasoning block.
        self._opening = "" if between and opening.rstrip().endswith(between) else opening
        start = before.strip() or "".join(template.pieces(thinking.prompt.rstrip())[-1:])
        end = between.removesuffix(self._opening.strip()).rstrip()
        self._has_reasoning_syntax = bool(start and end)
        self._think_start, self._think_end = (start, end) if self._has_reasoning_syntax else _THINK_TAGS
        self._calls = self._call_syntax()
        mixed = self._probe(Reply(_TEXT, "", [{"name": _FIRST, "arguments": {}}]))
        remark = self._split_calls(self._split_reasoning(mixed.prompt, mixed.completion)[1])[0]
        self._around_remark = remark.partition(_TEXT)[::2]  # Text beside a call may have a channel of its own.

    def parse(self, prompt: str, text: str, *, partial: bool = False) -> Reply:
        """Split `text`, which was generated after `prompt` and has no stop token.

        Args:
            partial: Whether more text may follow. Whatever could still turn out to be syntax is then withheld, so that
                `str(reply)` only ever grows.
        """
        reasoning, text = self._split_reasoning(prompt, text, partial=partial)
        call_starts = [self._calls.start] if self._calls else []
        if partial:
            if any(each.lstrip().startswith(text.lstrip()) for each in (self._opening, *call_starts)):
                return Reply("", reasoning)
            text = self._without_opening(text)
            text = text.partition(call_starts[0])[0] if call_starts else text
            return Reply(_strip_partial_marker(text, [self._closing, *call_starts]), reasoning)
        text, calls = self._split_calls(text)
        if calls:
            text = text.removeprefix(self._around_remark[0]).removesuffix(self._around_remark[1])
        return Reply(text.removesuffix(self._closing), reasoning, calls)

    def history_message(self, reply: Reply, text: str) -> Message:
        """Convert a reply to a chat history message that renders as in training. `text` is the unparsed reply."""
        if self._has_reasoning_syntax or not reply.reasoning or self._think_end not in text:
            return reply.message()
        rest = text.partition(self._think_end)[2].lstrip()
        return Reply(text.removesuffix(rest).lstrip() + reply.content, "", reply.tool_calls).message()

    def _split_reasoning(self, prompt: str, text: str, *, partial: bool = False) -> tuple[str, str]:
        stripped = text.lstrip()
        if partial and self._think_start.startswith(stripped):
            return "", ""
        if not stripped.startswith(self._think_start) and not prompt.rstrip().endswith(self._think_start):
            return "", text
        reasoning, closed, rest = stripped.removeprefix(self._think_start).partition(self._think_end)
        if partial and not closed:
            reasoning = _strip_partial_marker(reasoning, [self._think_end])
        return reasoning.strip(), rest.lstrip()

    def _split_calls(self, text: str) -> tuple[str, list[dict[str, Any]]]:
        text = self._without_opening(text)
        return self._calls.extract(text) if self._calls else (text, [])

    def _without_opening(self, text: str) -> str:
        return text.removeprefix(self._opening if text.startswith(self._opening) else self._opening.lstrip())

    def _probe(self, reply: Reply) -> Answer:
        """Render a reply without its stop token. The result is empty if the template rejects it."""
        template = self._template
        try:
            chat = template.adapt(Conversation([*template.preamble, {"role": "user", "content": "Q"}, reply.message()]))
            answer = locate_answer(template, chat, len(chat.messages) - 1)
        except ValueError:
            return Answer("", "")
        return Answer(answer.prompt, "".join(template.pieces(answer.completion)[:-1]))

    def _call_syntax(self) -> _CallSyntax | None:
        probes = {}
        for kind in (None, *_VALUES):
            arguments = dict.fromkeys((_KEY_1, _KEY_2), _VALUES[kind]) if kind else {}
            calls = [{"name": name, "arguments": arguments} for name in (_FIRST, _SECOND)]
            answers = (self._probe(Reply("", "", calls[:count])) for count in (1, 2))
            texts = (self._split_reasoning(each.prompt, each.completion)[1] for each in answers)
            probes[kind] = [self._without_opening(text).strip() for text in texts]
        is_readable = all(re.match(f"(?s).+{_FIRST}.+{_KEY_1}.+{_KEY_2}", probes[kind][0]) for kind in _VALUES)
        return _CallSyntax(probes) if is_readable else None


class _CallSyntax:
    """The text that a template prints between the names, keys and values of tool calls.

    Args:
        probes: One rendered call and two rendered calls, by the type of their arguments; None for no arguments.
    """

    def __init__(self, probes: dict[Any, list[str]]) -> None:
        single = probes[str][0]
        self.start = single.partition(_FIRST)[0]
        self._is_json = f'"{_KEY_1}":' in single
        self._assignments = {kind: _between(probes[kind][0], _KEY_1, str(value)) for kind, value in _VALUES.items()}
        assignment = "|".join(map(re.escape, self._assignments.values()))
        # What follows a function's name (None) or a value: the next key, the next call, or the end of the calls.
        self._followers = {}
        for kind, (one, two) in probes.items():
            value = str(_VALUES.get(kind, ""))
            last = _KEY_2 + self._assignments[kind] + value if kind else _FIRST
            to_key = _between(one, value, _KEY_2) if kind else _between(single, _FIRST, _KEY_1)
            to_call = _pattern(_between(two, last, _SECOND)) if _SECOND in two else "(?!)"
            ending = _pattern(one.partition(last)[2]) or "$"
            self._followers[kind] = re.compile(
                f"{_pattern(to_key)}(?P<key>{_NAME})(?={assignment})|{to_call}(?P<name>{_NAME})|{ending}"
            )

    def extract(self, text: str) -> tuple[str, list[dict[str, Any]]]:
        """Split `text` into plain text and parsed tool calls. If a call is malformed, return `text` and no calls."""
        names = re.finditer(f"{re.escape(self.start)}(?P<name>{_NAME})", text)
        first = match = next((each for each in names if self._followers[None].match(text, each.end())), None)
        calls: list[dict[str, Any]] = []
        while match and match.lastgroup:
            if match.lastgroup == "name":
                calls.append({"name": match["name"], "arguments": {}})
                match = self._followers[None].match(text, match.end())
            else:
                key = match["key"]
                calls[-1]["arguments"][key], match = self._read_value(text, match.end())
        return ((text[: first.start()] + text[match.end() :]).rstrip(), calls) if first and match else (text, [])

    def _read_value(self, text: str, position: int) -> tuple[Any, re.Match[str] | None]:
        """Parse the tool-call argument at `position`. Return its value, and the match of the delimiter after it."""
        if text.startswith(self._assignments[int], position):
            with contextlib.suppress(ValueError, RecursionError):
                value, end = json.JSONDecoder().raw_decode(text, position + len(self._assignments[int]))
                if match := self._followers[int].match(text, end):
                    return value, match
        kind = str if text.startswith(self._assignments[str], position) else int
        position += len(self._assignments[kind])
        match = None if self._is_json else self._followers[kind].search(text, position)
        return text[position : match.start()] if match else None, match


def _between(text: str, left: str, right: str) -> str:
    return text.partition(left)[2].partition(right)[0]


def _pattern(text: str) -> str:
    """Return a regular expression that matches `text` with any function names, call ids and numbers."""
    return _NAME.join(map(re.escape, re.split(rf"{_FIRST}|\bc?\d+\b", text)))


def _strip_partial_marker(text: str, markers: Iterable[str]) -> str:
    """Strip a complete or partial marker from the end of `text`, along with the whitespace before it."""
    sizes = (size for marker in markers for size in range(len(marker) + 1) if text.endswith(marker[:size]))
    return text[: len(text) - max(sizes, default=0)].rstrip()
