"""Choose the chat template, and find out by rendering small probes what it expects and how it ends an answer."""

from __future__ import annotations

import datetime
import inspect
import json
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Any

import jinja2

from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.core.textfile import read_text
from trainingkit.data.chats import Message
from trainingkit.data.conversations import REASONING_KEYS, ROLES, Conversation, split_reasoning
from trainingkit.data.rows.row import RowError
from trainingkit.data.sources.auto import AutoData
from trainingkit.tasks.pretrained import Pretrained

Span = tuple[int, int]

CHATML = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}{{ '\\n' }}{{ message['content'] }}<|im_end|>"
    "{{ '\\n' }}{% endfor %}{{ '<|im_start|>assistant\\n' if add_generation_prompt }}"
)
FALLBACK = (
    "{% for message in messages %}{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{{ eos_token if message['role'] == 'assistant' }}{{ '\\n' }}{% endfor %}"
    "{{ 'Assistant:' if add_generation_prompt }}"
)
CONCATENATE = (
    "{% for message in messages %}{{ message['content'] }}{{ eos_token if message['role'] == 'assistant' }}{% endfor %}"
)
TEMPLATE_DATE = datetime.datetime(2025, 1, 1)
"""Some templates print today's date. A fixed one keeps the samples equal across hosts and after a resume."""
_DATE_CALL = re.compile(r"""strftime_now\(\s*(["'])(.{0,80}?)\1\s*\)""")
MAX_TEMPLATE_BYTES = 10**6
MARK = "Zq7mark"
"""Text that no template escapes or trims, by which a message is found in the rendered conversation."""
TEMPLATE_ADVICE = "name another template with data.chat_template"
_QUESTION, _ANSWER, _NEXT = (f"{MARK}{letter}" for letter in "QAN")


def install_template(model: Pretrained, settings: AutoData) -> str:
    """Set the template on the tokenizer, so that export saves the one used in training, and describe its origin."""
    tokenizer, name = model.tokenizer, settings.chat_template
    if not tokenizer.is_fast or tokenizer.eos_token is None:
        raise ModelError(
            "Training on chats requires a fast tokenizer with an end-of-sequence token.",
            field="data.tokenizer",
            found=f"{type(tokenizer).__name__} with eos_token {tokenizer.eos_token!r}",
            next_step="Set data.special_tokens.eos_token, name another tokenizer, or provide input_ids and labels.",
        )
    bos = "{{ bos_token }}" if tokenizer.bos_token_id in model.special_affixes[0] else ""
    if name is None:
        if not tokenizer.chat_template:
            tokenizer.chat_template = _processor_template(model.tokenizer_folder)
        if tokenizer.chat_template:
            return "the model's chat template"
        tokenizer.chat_template = bos + FALLBACK
        return "'User: ... Assistant: ...', because the model has no chat template; export saves it"
    source = settings.template_source()
    if source is None and name.lower() == "none":
        tokenizer.chat_template = bos + CONCATENATE
        return "none; messages are concatenated"
    if source is None:
        model.add_tokens(["<|im_start|>", "<|im_end|>"], special=True)
        tokenizer.chat_template = bos + CHATML
        return "ChatML"
    if not source.path.is_dir():
        tokenizer.chat_template = _read_template(source.path)
        return source.path.name
    other = Pretrained(source.path, source.path)
    template = other.has_tokenizer and (other.tokenizer.chat_template or _processor_template(source.path))
    if not template:
        raise template_error(f"{name[:200]} has no tokenizer with a chat template")
    tokenizer.chat_template = template
    tokens = (token for _, token in sorted(other.tokenizer.added_tokens_decoder.items()))
    model.add_tokens([token for token in tokens if token.content.strip() and token.content in str(template)])
    return f"that of {name if source.commit else source.path.name}"


def set_template_defaults(tokenizer: Any, variables: Mapping[str, Any]) -> None:
    """Write `variables` into the template as defaults, so that the exported model is prompted as it was trained."""
    try:
        _check_variables(tokenizer, variables)
    except ValueError as error:
        raise ConfigError(
            f"A template argument cannot be used: {error}.",
            field="data.chat_template_kwargs",
            found=", ".join(variables),
            next_step="Name only variables of the template, such as enable_thinking.",
        ) from error
    literals = {name: json.dumps(value, ensure_ascii=False, default=str) for name, value in sorted(variables.items())}
    lines = "".join(f"{{% set {name} = {name} | default({value}) %}}\n" for name, value in literals.items())
    template = tokenizer.chat_template
    is_named = isinstance(template, dict)
    tokenizer.chat_template = {name: lines + each for name, each in template.items()} if is_named else lines + template


class ChatTemplate:
    """A tokenizer's chat template, with properties inferred by rendering small test conversations.

    Args:
        fixed_date: Whether the template gets `TEMPLATE_DATE` when it asks for today's date.

    Attributes:
        end_of_turn: The token at which generation stops after an answer.
        header: The text between a question and an answer that the generation prompt and the history have in common.
        preamble: The messages that the template requires before the first question.

    Raises:
        ConfigError: If the template cannot render a question and an answer.
    """

    def __init__(self, tokenizer: Any, *, fixed_date: bool = True) -> None:
        self._tokenizer, self._fixed_date = tokenizer, fixed_date
        self._sources: dict[bool, str] = {}
        added = sorted(filter(str.strip, {*tokenizer.get_added_vocab(), tokenizer.eos_token}), key=len, reverse=True)
        self._added_tokens = set(added)
        printed = {token for token in added if token in str(tokenizer.chat_template)}
        printed |= {token for token in tokenizer.special_tokens_map.values() if isinstance(token, str)}
        self._token_pattern = "|".join(re.escape(token) for token in added if token in printed)
        self._wants_parts, self.preamble = False, []
        one_turn = self._first_probe()
        two_turns = self._render_probe(_user(_QUESTION), _assistant(_ANSWER), _user(_NEXT), _assistant("A"))
        prompt = self._render_probe(_user(_QUESTION), prompt=True)
        between = (two_turns or one_turn).partition(_QUESTION)[2].partition(_ANSWER)[0]
        self.header = self.common_start(between, prompt.partition(_QUESTION)[2]) if prompt else between
        self._last_closing = one_turn.rpartition(_ANSWER)[2]
        after_answer = two_turns.partition(_ANSWER)[2]
        self._closing = after_answer.partition(_NEXT)[0] if _NEXT in two_turns else self._last_closing
        self._stop = self._find_stop(always_prompts=bool(prompt) and prompt == self._render_probe(_user(_QUESTION)))
        self.end_of_turn: str = self.pieces(self._stop)[-1]

    def render(self, chat: Conversation, messages: list[Message], *, prompt: bool = False) -> str:
        """Render `messages` with the tools and variables of `chat`. Raises ValueError if the template rejects them."""
        if self._wants_parts:
            messages = [{**each, "content": [{"type": "text", "text": each["content"]}]} for each in messages]
        try:
            return self._tokenizer.apply_chat_template(
                messages,
                tools=chat.tools,
                chat_template=self.source(chat),
                add_generation_prompt=prompt,
                tokenize=False,
                **chat.variables,
            )
        except (jinja2.TemplateError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError) as error:
            raise RowError(f"the chat template failed: {error}", f"Correct this row, or {TEMPLATE_ADVICE}.") from error

    def source(self, chat: Conversation) -> str:
        """Return the Jinja source. A tokenizer may have a separate one for chats with tools."""
        has_tools = chat.tools is not None
        if has_tools not in self._sources:
            source = self._tokenizer.get_chat_template(tools=chat.tools)
            self._sources[has_tools] = with_fixed_date(source) if self._fixed_date else source
        return self._sources[has_tools]

    def adapt(self, chat: Conversation) -> Conversation:
        """Convert a conversation to the form that this template expects. Raise ValueError for an unknown role."""
        _check_variables(self._tokenizer, chat.variables)
        messages, unanswered = [], []
        for number, original in enumerate(chat.messages, start=1):
            message = dict(original)
            role = message["role"]
            if role not in ROLES and not re.search(f"[\"']{re.escape(role)}[\"']", self.source(chat)):
                raise ValueError(
                    f"message {number} has the unknown role {role[:40]!r}; use system, user, assistant or tool"
                )
            if role == "developer" and "developer" not in self.source(chat):
                message["role"] = "system"
            if role == "assistant":
                self._adapt_answer(message)
                unanswered = self._adapt_calls(chat, message, number)
            elif role == "tool" and unanswered:
                self._link_result(message, unanswered)
            elif role == "user" and self.end_of_turn in message["content"]:
                chat.notes.append(
                    f"A prompt contains {self.end_of_turn}, so the chat template may be applied twice. For prompts "
                    "that are already formatted, set data.chat_template = 'none'."
                )
            if number == 1 and role != "assistant":
                message["content"] = message["content"].removeprefix(self._tokenizer.bos_token or "")
            messages.append(message)
        return replace(chat, messages=messages)

    def pieces(self, text: str) -> list[str]:
        """Split text into added tokens, tags such as `</think>`, and single characters."""
        return re.findall(rf"{self._token_pattern}|<[^<>\s]{{1,40}}>|.", text, re.DOTALL)

    def common_start(self, first: str, second: str) -> str:
        """Return the longest common prefix of two strings that does not end inside an added token or a tag."""
        pairs = zip(self.pieces(first), self.pieces(second[: len(first) + 100]), strict=False)
        return "".join(piece for piece, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))

    def end_last_answer(self, text: str, *, calls: bool) -> tuple[str, str]:
        """Split a rendered final answer into two parts: up to and including its stop token, and the rest."""
        if not self._last_closing.startswith(self._stop):
            return text.removesuffix(self._last_closing) + (self._call_stop if calls else self._stop), ""
        if text.endswith(self._last_closing):
            end = len(text) - len(self._last_closing) + len(self._stop)
            return text[:end], text[end:]
        answer = text.rstrip()  # Tool calls may end in a token of their own.
        closed = answer and self.pieces(answer[-100:])[-1] in self._added_tokens
        return (answer, text[len(answer) :]) if closed else (answer + self.end_of_turn, "")

    def end_earlier_answer(self, text: str) -> str:
        """Truncate `text` after the answer's stop token, dropping the start of the next message."""
        for stop in (self.end_of_turn, *(piece for piece in self.pieces(self._closing) if piece in self._added_tokens)):
            if stop in text:
                return text[: text.rindex(stop) + len(stop)]
        return text.removesuffix(self._closing) + self._stop

    def answer_start(self, text: str) -> int:
        """Return where the first answer starts in a rendered chat, or 0 if this template did not render `text`."""
        # Text that was formatted by hand, or decoded from tokens, may differ in its whitespace.
        pattern = r"\s*".join(map(re.escape, filter(str.strip, self.pieces(self.header))))
        spacing = re.escape(self.header[len(self.header.rstrip()) :])
        match = re.search(f"{pattern}(?:{spacing})?", text) if len(self.header.strip()) > 1 else None
        return match.end() if match else 0

    def end_earlier_answers(self, text: str) -> str:
        """Add any missing stop token to each answer that is followed by another question in a rendered chat."""
        opening, start = self._closing.removeprefix(self._stop), self.answer_start(text)
        if not start or opening == self._closing or not opening.strip():
            return text
        *turns, last = text[start:].split(opening)
        for index, turn in enumerate(turns):
            if not self._added_tokens.intersection(self.pieces(turn.rstrip()[-100:])[-1:]):
                turns[index] += self._stop
        return text[:start] + opening.join([*turns, last])

    @cached_property
    def end_of_call(self) -> str:
        """The token at which generation stops after a tool call."""
        text = self._render_probe(_user(_QUESTION), _tool_call_probe(self._call_style))
        return self.pieces(self.end_last_answer(text, calls=True)[0])[-1] if _ANSWER in text else self.end_of_turn

    def _find_stop(self, *, always_prompts: bool) -> str:
        """Return the text that the model must generate to end an answer, up to and including the stop token."""
        eos = self._tokenizer.eos_token
        shared = self.common_start(self._last_closing, self._closing)
        for closing in (shared, self._last_closing):
            pieces = self.pieces(closing)
            if tokens := [index for index, piece in enumerate(pieces) if piece in self._added_tokens]:
                last = pieces.index(eos) if eos in pieces else tokens[0 if always_prompts else -1]
                return "".join(pieces[: last + 1])
        # Without a closing token, as in GLM's template, the model stops at the token that opens the next message.
        text = self._last_closing.rstrip()
        opening = self._opening_token(self._closing.removeprefix(text))
        return text + (opening or eos)

    def _opening_token(self, text: str) -> str:
        """Return the added token that `text` starts with, including any leading whitespace, or "" if none."""
        token = "".join(self.pieces(text.lstrip()[:100])[:1])
        is_stop = token in self._added_tokens and token != self._tokenizer.bos_token
        return text[: text.index(token) + len(token)] if is_stop else ""

    @cached_property
    def _call_stop(self) -> str:
        """The text that ends generation after a tool call, for a template without closing tokens."""
        messages = [_user(_QUESTION), _tool_call_probe(self._call_style)]
        with_call = self._render_probe(*messages)
        with_result = self._render_probe(*messages, {"role": "tool", "content": _NEXT, "tool_call_id": _call_id(0, 0)})
        return (with_result.startswith(with_call) and self._opening_token(with_result[len(with_call) :])) or self._stop

    @cached_property
    def _call_style(self) -> str:
        """The first tool-call format that the chat template renders correctly."""
        for style in ("object", "string", "flat"):
            text = self._render_probe(_user(_QUESTION), _tool_call_probe(style))
            if _ANSWER in text and "{'key'" not in text:
                return style
        return "object"

    @cached_property
    def _limits_call_ids(self) -> bool:
        """Whether the template rejects OpenAI's long call ids, as Mistral's do."""
        calls = (_tool_call_probe(self._call_style, each) for each in (_call_id(0, 0), "call_" + "x" * 24))
        short, long = (self._render_probe(_user(_QUESTION), call) for call in calls)
        return bool(short and not long)

    @cached_property
    def _prints_reasoning(self) -> bool:
        return _NEXT in self._render_probe(_user(_QUESTION), _assistant(_ANSWER) | dict.fromkeys(REASONING_KEYS, _NEXT))

    def _adapt_answer(self, message: Message) -> None:
        for stop in (self._tokenizer.eos_token, self.end_of_turn):
            if message["content"].rstrip().endswith(stop):
                message["content"] = message["content"].rstrip().removesuffix(stop)
        thought, answer = split_reasoning(message["content"])
        is_movable = thought is not None and not message.keys() & {"untaught", "reasoning_content"}
        if is_movable and (answer or message.get("tool_calls")) and self._prints_reasoning:
            message |= {"content": answer} | ({"reasoning_content": thought} if thought else {})
        if "reasoning_content" in message:
            message |= dict.fromkeys(REASONING_KEYS, message["reasoning_content"])

    def _adapt_calls(self, chat: Conversation, message: Message, number: int) -> list[tuple[Any, Any, str]]:
        """Reformat a message's tool calls, and return (original id, new id, function name) for each call."""
        links, calls = [], []
        for index, call in enumerate(message.get("tool_calls", ())):
            needs_id = self._limits_call_ids or ("id" not in call and "tool_call_id" in self.source(chat))
            identifier = _call_id(number, index) if needs_id and len(str(call.get("id"))) != 9 else call.get("id")
            links.append((call.get("id"), identifier, call["function"]["name"]))
            calls.append(_format_call(call["function"], identifier, self._call_style))
        if calls:
            message["tool_calls"] = calls
        return links

    @staticmethod
    def _link_result(message: Message, unanswered: list[tuple[Any, Any, str]]) -> None:
        """Set a tool result's call id and name from the call that it refers to, or else the first unanswered call."""
        by_id = (link for link in unanswered if link[0] and link[0] == message.get("tool_call_id"))
        by_name = (link for link in unanswered if link[2] == message.get("name"))
        link = next(by_id, None) or next(by_name, unanswered[0])
        unanswered.remove(link)
        message.setdefault("name", link[2])
        if link[1]:
            message["tool_call_id"] = link[1]

    def _first_probe(self) -> str:
        """Render a question and an answer, with text parts or a system message if the template needs them."""
        errors = []
        for self.preamble in ([], [{"role": "system", "content": "S"}]):
            for self._wants_parts in (False, True):
                try:
                    text = self.render(Conversation([]), [*self.preamble, _user(_QUESTION), _assistant(_ANSWER)])
                except ValueError as error:
                    errors.append(str(error))
                    continue
                if _ANSWER in text:
                    return text
        raise template_error(errors[0] if errors else "it does not print the assistant's messages")

    def _render_probe(self, *messages: Message, prompt: bool = False) -> str:
        try:
            return self.render(Conversation([]), [*self.preamble, *messages], prompt=prompt)
        except ValueError:
            return ""


def usable_template(tokenizer: Any, *, fixed_date: bool = True) -> ChatTemplate | None:
    """Return the tokenizer's template, or None if it has none that renders a question and an answer."""
    try:
        return (
            ChatTemplate(tokenizer, fixed_date=fixed_date) if tokenizer.chat_template and tokenizer.eos_token else None
        )
    except ConfigError:
        return None


def with_fixed_date(template: str) -> str:
    """Replace a template's requests for today's date by `TEMPLATE_DATE`."""
    return _DATE_CALL.sub(lambda call: repr(TEMPLATE_DATE.strftime(call[2])), template)


def template_error(cause: str) -> ConfigError:
    """Build the error for a template that cannot be read or used."""
    return ConfigError(
        "The chat template cannot be used.",
        field="data.chat_template",
        found=cause,
        expected="'chatml', 'none', a Jinja file, or the folder or Hub name of a model with a chat template",
        next_step=f"Correct the template, or {TEMPLATE_ADVICE}.",
    )


def _read_template(path: Path) -> str:
    try:
        if not path.is_file():
            raise template_error(f"{str(path)[:200]} is neither a known name nor a file")
        if path.stat().st_size > MAX_TEMPLATE_BYTES:
            raise template_error(f"{str(path)[:200]} is larger than 1 MB")
        return read_text(path, field="data.chat_template").replace("\r\n", "\n")
    except (OSError, ValueError) as error:
        raise template_error(str(error)[:200]) from error


def _processor_template(folder: Path) -> str | None:
    """Return the template that some vision-language models keep for their processor only."""
    try:
        return json.loads((folder / "chat_template.json").read_bytes())["chat_template"]
    except OSError, ValueError, LookupError, TypeError:
        return None


def _check_variables(tokenizer: Any, variables: Mapping[str, Any]) -> None:
    """Raise ValueError if a template variable's name collides with an argument that transformers itself uses."""
    for name in variables:
        options = inspect.signature(tokenizer.apply_chat_template).parameters.keys() - {"documents"}
        if not str(name).isidentifier() or name in {*options, "self", "messages", "conversations"}:
            raise ValueError(f"{str(name)[:40]!r} is not a variable that chat_template_kwargs can set")


def _user(content: str) -> Message:
    return {"role": "user", "content": content}


def _assistant(content: str) -> Message:
    return {"role": "assistant", "content": content}


def _call_id(message_index: int, call_index: int) -> str:
    return f"c{message_index % 10**5:05}{call_index % 1000:03}"


def _tool_call_probe(style: str, identifier: str = _call_id(0, 0)) -> Message:
    function = {"name": _ANSWER, "arguments": {"key": "value"}}
    return _assistant("") | {"tool_calls": [_format_call(function, identifier, style)]}


def _format_call(function: dict[str, Any], identifier: Any, style: str) -> dict[str, Any]:
    if style == "string" and not isinstance(function["arguments"], str):
        function = {**function, "arguments": json.dumps(function["arguments"], ensure_ascii=False)}
    call = function if style == "flat" else {"type": "function", "function": function}
    return ({"id": identifier} if identifier else {}) | call
