"""Turn a conversation into samples whose loss covers exactly what the model must generate for each answer.

An answer's prompt is the conversation before it, rendered with the generation prompt, as at inference. Its completion
is what the template prints for it as the last message, through the stop token. An answer shares the sample of a later
one if that sample starts with its prompt and completion. Otherwise the template has rewritten the history, for example
by removing earlier reasoning, and the answer gets a sample of its own.

Each answer takes two renderings. Answers that start after `seq_len` tokens are not rendered, which bounds the cost.
"""

from __future__ import annotations

import contextlib
import json
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any

import numpy as np

from trainingkit.data.chat_rows import OPENAI_LAYOUT
from trainingkit.data.chats import Message
from trainingkit.data.contract import IGNORED
from trainingkit.data.conversations import (
    REASONING_KEYS,
    Conversation,
    is_answer,
    plain_row,
    read_conversation,
    split_reasoning,
)
from trainingkit.data.rows import Row
from trainingkit.tasks.chat_template import MARK, TEMPLATE_ADVICE, ChatTemplate, Span
from trainingkit.tasks.encoding import CHARS_PER_TOKEN, tokenize_prefixes, valid_unicode
from trainingkit.tasks.sample_cache import DroppedRow, EncodedRow

THINKING = "enable_thinking"
_ROLE_NAMES = {"system": "the system prompt", "developer": "the system prompt", "user": "a user message"}
_MAX_CACHED_SHAPES = 1024
_DISCARDS = "The chat template discards"
_REASONING = "the reasoning of an answer"


@dataclass(frozen=True)
class Answer:
    """The rendered prompt and completion of one assistant message.

    Attributes:
        trailer: What the template prints after the stop token, such as a line break.
        thinking: The value of `enable_thinking` that was chosen because the template's default does not fit.
    """

    prompt: str
    completion: str
    trailer: str = ""
    thinking: bool | None = None


@dataclass
class TextSample:
    """A sample before tokenization, with the character ranges that the loss is computed on."""

    text: str
    spans: list[Span]


class ChatEncoder:
    """Tokenizes chat rows in OpenAI's layout.

    Args:
        named: Whether the user named the columns.
        variables: Template arguments for all rows. A row's own take precedence.
    """

    def __init__(self, tokenizer: Any, seq_len: int, *, named: bool, variables: dict[str, Any]) -> None:
        self.template = ChatTemplate(tokenizer)
        self._tokenizer = tokenizer
        self._seq_len = seq_len
        self._named, self._variables = named, variables
        self._discarded_by_shape: dict[Any, list[str]] = {}

    def __call__(self, rows: Sequence[Row]) -> list[EncodedRow | DroppedRow]:
        """Encode a batch of rows."""
        chats = [self._read_conversation(row) for row in rows]
        rendered = [self._samples(chat) for chat in chats]
        texts = [valid_unicode(sample.text) for samples, _ in rendered for sample in samples]
        encodings = iter(tokenize_prefixes(self._tokenizer, texts, self._seq_len))
        results: list[EncodedRow | DroppedRow] = []
        for chat, (samples, skipped) in zip(chats, rendered, strict=True):
            tokenized = [(sample, next(encodings)) for sample in samples]
            labeled = [each for sample, tokens in tokenized if (each := self._label(sample, tokens))]
            truncated = skipped or any(len(tokens) > self._seq_len for _, tokens in tokenized)
            notes = tuple(dict.fromkeys(chat.notes))
            if labeled:
                first, *more = labeled
                lost_parts = tuple(note for note in notes if _reports_loss(note, chat))
                results.append(
                    EncodedRow(
                        first, truncated, more=more, notes=notes, prompting=_prompting(chat), lost_parts=lost_parts
                    )
                )
            elif truncated:
                results.append(
                    DroppedRow(f"no answer within the first {self._seq_len} tokens", "too long", notes=notes)
                )
            else:
                turns = [each for each in chat.messages if each["role"] not in ("system", "developer")]
                has_data = any(each["content"].strip() or "tool_calls" in each for each in turns)
                results.append(DroppedRow("no answer", "unusable" if has_data else "blank", notes=notes))
        return results

    def _read_conversation(self, row: Row) -> Conversation:
        row = plain_row(row)
        try:
            chat = read_conversation(row, OPENAI_LAYOUT, named=self._named)
        except RecursionError:
            raise ValueError("the row is nested too deeply") from None
        unread = [name for name in chat.variables if name not in self.template.source(chat)]
        chat.notes += [f"The chat template ignores {name[:40]!r} in chat_template_kwargs." for name in unread[:1]]
        chat.variables = self._variables | chat.variables
        return self.template.adapt(chat)

    def _samples(self, chat: Conversation) -> tuple[list[TextSample], bool]:
        """Return a conversation's samples in order, and whether any answer was skipped for exceeding `seq_len`."""
        located: list[tuple[Answer, list[Span]]] = []
        fitting_chars, truncated, overflows, last_index = CHARS_PER_TOKEN * self._seq_len, False, False, 0
        for index, message in enumerate(chat.messages):
            # Templates remove earlier reasoning after a question, so only there can a prompt become shorter.
            overflows = overflows and message["role"] != "user"
            if overflows or not is_answer(message):
                continue
            answer = locate_answer(self.template, chat, index)
            if len(answer.prompt) > fitting_chars:
                (tokens,) = tokenize_prefixes(self._tokenizer, [valid_unicode(answer.prompt)], self._seq_len)
                if len(tokens) >= self._seq_len:
                    truncated = overflows = True
                    if chat.messages[index - 1]["role"] == "user":
                        break
                    continue
                fitting_chars = 2 * len(answer.prompt)
            if spans := self._loss_spans(chat, index, answer):
                located.append((answer, spans))
                last_index = index
        if located:
            chat.notes += map(_discard_warning, self._discarded_context(chat, last_index))
            mode, *others = {answer.thinking for answer, _ in located}
            chat.variables |= {} if others or mode is None else {THINKING: mode}
        return _merge_answers(located), truncated

    def _loss_spans(self, chat: Conversation, index: int, answer: Answer) -> list[Span]:
        """Return the character ranges of an answer that count in the loss, and warn of parts the template omits."""
        message, completion = chat.messages[index], answer.completion
        content, calls = message["content"].strip(), message.get("tool_calls", ())
        inline, text = split_reasoning(content, opened=True)
        if (message.get("reasoning_content") or inline or "").strip() not in completion:
            chat.notes.append(_discard_warning(_REASONING))
        names = Counter(call.get("function", call)["name"] for call in calls)
        if any(completion.count(name) < count for name, count in names.items()):
            chat.notes.append(_discard_warning("tool calls"))
            if not content and not any(name in completion for name in names):
                return []
        if text not in completion:  # The template may only have changed it, for example its line breaks.
            messages = [*chat.messages[:index], {**message, "content": content + MARK}, *chat.messages[index + 1 :]]
            if MARK not in locate_answer(self.template, replace(chat, messages=messages), index).completion:
                chat.notes.append(_discard_warning("the text of an answer"))
        start, end = len(answer.prompt), len(answer.prompt) + len(completion)
        if "untaught" not in message:
            return [(start, end)]
        if content not in completion:
            chat.notes.append("An answer with masked parts is not taught, because the chat template changes its text.")
            return []
        first = start + completion.rindex(content)
        origin = first - message["content"].index(content)
        edges = [min(max(origin + edge, first), first + len(content)) for span in message["untaught"] for edge in span]
        edges = [start, *np.maximum.accumulate(edges).tolist(), end]
        return [span for span in zip(edges[::2], edges[1::2], strict=True) if span[0] < span[1]]

    def _discarded_context(self, chat: Conversation, index: int) -> list[str]:
        """Name the parts of a chat, such as tool results, that the template leaves out of the prompt for an answer."""
        context = chat.messages[:index]
        roles = tuple((message["role"], bool(message["content"]), "tool_calls" in message) for message in context)
        shape = roles, bool(chat.tools), json.dumps(chat.variables, default=str) if chat.variables else ""
        if shape not in self._discarded_by_shape:
            marks = {
                n: f"{MARK}{n}x" for n, each in enumerate(context) if each["role"] != "assistant" and each["content"]
            }
            messages = [{**each, "content": each["content"] + marks.get(n, "")} for n, each in enumerate(chat.messages)]
            marked = replace(chat, messages=messages, notes=[])
            prompt = locate_answer(self.template, marked, index).prompt
            missing_roles = [context[n]["role"] for n, mark in marks.items() if mark not in prompt]
            discarded = [_ROLE_NAMES.get(role, "tool results") for role in missing_roles]
            with contextlib.suppress(ValueError):
                if chat.tools and locate_answer(self.template, replace(marked, tools=None), index).prompt == prompt:
                    discarded.append("the definitions of the tools")
            if len(self._discarded_by_shape) >= _MAX_CACHED_SHAPES:
                self._discarded_by_shape.clear()
            self._discarded_by_shape[shape] = discarded
        return self._discarded_by_shape[shape]

    def _label(self, sample: TextSample, tokens: Any) -> dict[str, np.ndarray] | None:
        """Return `input_ids` and `labels` with the loss on answers only, or None if no answer token fits."""
        ids, offsets = np.array(tokens.ids[: self._seq_len], np.int32), tokens.offsets
        labels = np.full_like(ids, IGNORED)
        for start, end in sample.spans:
            first = max(1, bisect_right(offsets, start, key=itemgetter(1)))  # No position predicts the first token.
            last = bisect_left(offsets, end, key=itemgetter(0))
            labels[first:last] = ids[first:last]
        return {"input_ids": ids, "labels": labels} if (labels != IGNORED).any() else None


def locate_answer(template: ChatTemplate, chat: Conversation, index: int) -> Answer:
    """Return the prompt and the completion of `chat.messages[index]`.

    Raises:
        ValueError: If the template rejects the whole conversation.
    """
    message, thinking = chat.messages[index], None
    try:
        prompt, completion, agrees = _continue_prompt(template, chat, index)
    except ValueError:
        return _find_in_whole(template, chat, index)
    inline, text = split_reasoning(message["content"], opened=True)
    reasoning = (message.get("reasoning_content") or inline or "").strip()
    if (not agrees or reasoning not in completion) and THINKING in template.source(chat):
        if THINKING not in chat.variables:
            # The template's default mode does not fit this answer, and the user has not chosen one.
            switched = replace(chat, variables={**chat.variables, THINKING: bool(reasoning)})
            other_prompt, other_completion, other_agrees = _continue_prompt(template, switched, index)
            if other_agrees and reasoning in other_completion:
                prompt, completion, agrees, thinking = other_prompt, other_completion, True, bool(reasoning)
                chat.notes.append(
                    f"Answers {'with' if reasoning else 'without'} reasoning are trained with {THINKING} = "
                    f"{str(bool(reasoning)).lower()}, which is not the template's default. Use that value at inference."
                )
        elif reasoning and not chat.variables[THINKING]:
            bare = {key: value for key, value in message.items() if key not in REASONING_KEYS} | {"content": text}
            return locate_answer(template, replace(chat, messages=[*chat.messages[:index], bare]), index)
    if prompt.rstrip().endswith("<think>") and (
        reasoning not in completion or not (agrees or "</think>" in completion)
    ):
        # The generation prompt opens a reasoning block, but the template does not print the rest of it.
        closing = "\n</think>\n\n" if prompt.endswith("\n") else "</think>"
        completion = reasoning + closing + split_reasoning(completion, opened=True)[1].lstrip()
    elif inline and inline not in completion and "</think>" not in prompt[-20:] + completion:
        completion = message["content"].removesuffix(text).lstrip() + completion.lstrip()
    return Answer(prompt, *template.end_last_answer(completion, calls="tool_calls" in message), thinking)


def _continue_prompt(template: ChatTemplate, chat: Conversation, index: int) -> tuple[str, str, bool]:
    """Return the prompt, the rendered answer, and whether the rendered chat keeps the generation prompt intact."""
    context, message = chat.messages[:index], chat.messages[index]
    prompt = template.render(chat, context, prompt=True)
    whole = template.render(chat, [*context, message])
    if whole.startswith(prompt):
        return prompt, whole[len(prompt) :], True
    # The renderings may differ anywhere, so they are compared from the end of the last message before the answer.
    marked = _with_markers(context, "", MARK)
    ending = template.render(chat, marked, prompt=True).rpartition(MARK)[2]
    whole = template.render(chat, [*marked, message]).rpartition(MARK)[2]
    shared = template.common_start(ending, whole)
    return prompt, whole[len(shared) :], shared == ending


def _find_in_whole(template: ChatTemplate, chat: Conversation, index: int) -> Answer:
    """Locate an answer by marking the messages around it, for templates that reject a truncated conversation."""
    message, later = chat.messages[index], chat.messages[index + 1 :]
    through = [*_with_markers(chat.messages[:index], "", f"{MARK}E"), message]
    try:
        text = template.render(chat, through)
    except ValueError:
        text = template.render(chat, [*through, *_with_markers(later, f"{MARK}S", "")])
    text, is_earlier, _ = text.partition(f"{MARK}S")
    before, _, region = text.rpartition(f"{MARK}E")
    content = message["content"].strip()
    limit = region.rfind(content) if content and content in region else len(region)
    starts = (region.index(each) + len(each) for each in _header_suffixes(template) if each in region[:limit])
    start = next(starts, limit if limit < len(region) else 0)
    prompt = before.replace(f"{MARK}E", "") + region[:start]
    if is_earlier:
        return Answer(prompt, template.end_earlier_answer(region[start:]))
    return Answer(prompt, *template.end_last_answer(region[start:], calls="tool_calls" in message))


def _header_suffixes(template: ChatTemplate) -> Iterator[str]:
    """Yield the suffixes of the template's assistant header, longest first."""
    pieces = template.pieces(template.header)
    return ("".join(pieces[start:]) for start in range(len(pieces)))


def _with_markers(messages: list[Message], before: str, after: str) -> list[Message]:
    """Wrap each message's text in `before` and `after`, leaving outer whitespace outside for the template to trim."""

    def mark(content: str) -> str:
        text = content.strip()
        return content.replace(text, before + text + after, 1) if text else content

    return [{**message, "content": mark(message["content"])} for message in messages]


def _prompting(chat: Conversation) -> dict[str, Any]:
    first = chat.messages[0]
    system = first["content"] if first["role"] in ("system", "developer") else None
    variables = {name: value for name, value in chat.variables.items() if isinstance(value, (str, int, float))}
    return {"system": system, "tools": chat.tools, "variables": variables}


def _merge_answers(answers: list[tuple[Answer, list[Span]]]) -> list[TextSample]:
    samples: list[TextSample] = []
    for answer, spans in reversed(answers):
        text = answer.prompt + answer.completion
        if sample := next((each for each in reversed(samples) if each.text.startswith(text)), None):
            sample.spans += spans
        else:
            samples.append(TextSample(text + answer.trailer, spans))
    return samples[::-1]


def _discard_warning(part: str) -> str:
    return f"{_DISCARDS} {part}; to train on that, {TEMPLATE_ADVICE}."


def _reports_loss(note: str, chat: Conversation) -> bool:
    """Return whether a note says that the template discards a part of the chat, without the user's request."""
    is_requested = note == _discard_warning(_REASONING) and not chat.variables.get(THINKING, True)
    return note.startswith(_DISCARDS) and not is_requested
