"""Render a conversation with a chat template and locate the assistant's answers in the text.

transformers reports answer positions only for templates with a `{% generation %}` block, which most models lack. So
each conversation is rendered a second time with marker characters around the answers. If the template rewrites an
answer (tool calls, reasoning), the answer is instead taken to start where the generation prompt ends.
"""

from __future__ import annotations

import datetime
import re
from typing import Any

import jinja2

from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.core.paths import user_path
from trainingkit.data.chats import Message
from trainingkit.tasks.pretrained import Pretrained

Span = tuple[int, int]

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
TEMPLATE_BYTES = 10**6
START, END = "\ufdd0", "\ufdd1"  # Unicode reserves these noncharacters for internal use.


def install_template(model: Pretrained, setting: str | None) -> str:
    """Set the template on the tokenizer, so that export saves the one used in training, and describe its origin."""
    tokenizer = model.tokenizer
    if not tokenizer.is_fast or tokenizer.eos_token is None:
        raise ModelError(
            "Training on chats requires a fast tokenizer with an end-of-sequence token.",
            field="data.tokenizer",
            found=f"{type(tokenizer).__name__} with eos_token {tokenizer.eos_token!r}",
            next_step="Name another tokenizer, or provide rows with input_ids and labels.",
        )
    bos = "{{ bos_token }}" if tokenizer.bos_token_id in model.special_affixes[0] else ""
    if setting is None and tokenizer.chat_template:
        return "the model's chat template"
    if setting is None:
        tokenizer.chat_template = bos + FALLBACK
        return "'User: ... Assistant: ...', because the model has no chat template; export saves it"
    if setting == "none":
        tokenizer.chat_template = bos + CONCATENATE
        return "none; messages are concatenated"
    path = user_path(setting)
    try:
        if not path.is_file() or path.stat().st_size > TEMPLATE_BYTES:
            raise _template_error(f"{setting[:200]} is not a file of at most 1 MB")
        tokenizer.chat_template = path.read_text(encoding="utf-8-sig")
    except (OSError, ValueError) as error:
        raise _template_error(str(error)[:200]) from error
    return path.name


def is_answer(message: Message) -> bool:
    """Return whether the loss is computed on a message."""
    filled = message["content"].strip() or message.get("tool_calls")
    return message["role"] == "assistant" and message.get("weight") != 0 and bool(filled)


class ChatRenderer:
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
            raise _template_error(str(error)) from error
        if END not in probe:
            raise _template_error("it does not print the assistant's messages")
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
        template = _with_fixed_date(self._tokenizer.get_chat_template(tools=tools))
        try:
            return self._tokenizer.apply_chat_template(
                messages, tools=tools, tokenize=False, chat_template=template, **options
            )
        except (jinja2.TemplateError, TypeError, LookupError) as error:
            raise ValueError(f"the chat template failed: {error}") from error


def _with_fixed_date(template: str) -> str:
    return _DATE_CALL.sub(lambda call: repr(TEMPLATE_DATE.strftime(call[2])), template)


def _template_error(cause: str) -> ConfigError:
    return ConfigError(
        "The chat template cannot be used.",
        field="data.chat_template",
        found=cause,
        expected="a Jinja file in transformers' chat template format, or 'none'",
        next_step="Correct the template, or name another with data.chat_template.",
    )
