"""Every chat template that TRL ships, crossed with several kinds of chat.

The oracles are transformers' own rendering and TRL's training variants, which mark the answers.
"""

import re
from itertools import groupby
from pathlib import Path

import pytest

from support.chat_templates import FOLDER, NAMES, tokenizer_for
from trainingkit.data.rows import Row
from trainingkit.tasks.chat_samples import ChatEncoder
from trainingkit.tasks.sample_cache import EncodedRow

DIFFERENCES = {
    "the generation prompt opens a reasoning block, which we close": (
        "deepseek_r1_distill|deepseekv3|olmo3_think.*|lfm2_2_5_v3"
    ),
    "the prompt for an answer without reasoning already has the empty block": "glm4_7|glm5|nemotron.*",
    "the default mode does not fit an answer with reasoning": "laguna|laguna_v[23]|qwen3_5_nothink|minicpmv4_7",
    "earlier answers get their own samples, as they are generated": "deepseekv4_1.*|gptoss|olmo3_instruct.*",
    "nothing after the stop token is taught": "phi3.*|phi4_mini.*",
    "the model must generate the header after a tool result": "diffusion_gemma",
    "the template prints only text parts, which TRL does not make": "idefics.*|smolvlm",
}
"""Why the loss differs from TRL's on some chats, and the templates concerned."""


def say(role: str, content: str, **more) -> dict:
    """Return a chat message."""
    return {"role": role, "content": content, **more}


def tool_call_and_result(item: str, **more) -> list[dict]:
    call = {"id": f"call{item}", "type": "function", "function": {"name": "stock", "arguments": {"item": item}}}
    result = say("tool", f"RESULT {item}", name="stock", tool_call_id=call["id"])
    return [say("assistant", "", tool_calls=[call], **more), result]


SCHEMA = {"type": "object", "properties": {"item": {"type": "string", "description": "Which"}}, "required": ["item"]}
TOOLS = [{"type": "function", "function": {"name": "stock", "description": "DEFINITION", "parameters": SCHEMA}}]
Q1, Q2, A1, A2 = say("user", "USER 1"), say("user", "USER 2"), say("assistant", "Ans 1"), say("assistant", "Ans 2")
R1, R2 = A1 | {"reasoning_content": "Why 1"}, A2 | {"reasoning_content": "Why 2"}
CHATS = {
    "plain": [Q1, A1],
    "multi-turn": [Q1, A1, Q2, A2],
    "system": [say("system", "SYSTEM"), Q1, A1, Q2, A2],
    "reasoning": [Q1, R1],
    "multi-turn reasoning": [Q1, R1, Q2, R2],
    "inline reasoning": [Q1, say("assistant", "<think>\nWhy 1\n</think>\n\nAns 1"), Q2, A2],
    "tools": [Q1, *tool_call_and_result("Saw01"), A1, Q2, A2],
    "tools with reasoning": [
        Q1,
        *tool_call_and_result("Saw01", reasoning_content="Why 0"),
        *tool_call_and_result("Axe02"),
        R1,
    ],
}


def decode_spans(tokenizer, ids, mask) -> list[tuple[bool, str]]:
    """Split the tokens wherever the loss mask changes, and return each span's mask value and text."""
    groups = groupby(zip(ids, mask, strict=True), lambda pair: bool(pair[1]))
    return [(taught, tokenizer.decode([id_ for id_, _ in group])) for taught, group in groups]


def encode(tokenizer, messages, tools):
    """Return the (prompt, completion) of each answer, the warnings, and the stop token."""
    encoder = ChatEncoder(tokenizer, 8192, named=False, variables={})
    (row,) = encoder([Row({"messages": messages, "tools": tools}, Path("rows.jsonl"), 1)])
    assert isinstance(row, EncodedRow) and not row.truncated
    answers = []
    for sample in (row.sequences, *row.more):
        parts = decode_spans(tokenizer, sample["input_ids"].tolist(), sample["labels"] != -100)
        answers += [("".join(text for _, text in parts[:n]), text) for n, (taught, text) in enumerate(parts) if taught]
    return answers, " ".join(row.notes), encoder.template.end_of_turn


def render(tokenizer, messages, tools, **options) -> str | None:
    """Apply the chat template, or return None if it rejects the chat."""
    try:
        return tokenizer.apply_chat_template(messages, tools=tools, tokenize=False, **options)
    except Exception:
        return None


def check_loss_mask(tokenizer, messages, tools) -> None:
    """Check that only answers have labels, that prompts match the template, and that dropped text is reported."""
    try:
        answers, notes, _ = encode(tokenizer, messages, tools)
    except ValueError:
        assert render(tokenizer, messages, tools) is None
        return
    loss, everything = "".join(text for _, text in answers), "".join(map("".join, answers))
    assert not re.search("USER|SYSTEM|RESULT |DEFINITION", loss)
    added = tuple(tokenizer.get_added_vocab())
    assert all(text.endswith(added) for _, text in answers)
    for index, message in enumerate(messages):
        if message["role"] != "assistant":
            word = {"system": "system prompt", "tool": "tool results", "user": "user message"}[message["role"]]
            assert (message["content"] in everything) != (word in notes)
            continue
        text = message["tool_calls"][0]["function"]["arguments"]["item"] if "tool_calls" in message else None
        text = text or message["content"][-5:]
        if text not in loss:
            assert "tool_calls" in message and "discards tool calls" in notes
            continue
        ((prompt, completion),) = [answer for answer in answers if text in answer[1]]
        for reasoning in re.findall(r"Why \d", str(message)):
            assert reasoning in completion or "discards the reasoning" in notes
        expected = render(tokenizer, messages[:index], tools, add_generation_prompt=True)
        if (
            expected
            and "USER" in expected
            and "enable_thinking" not in notes
            and "<think>" not in str(messages[:index])
        ):
            assert prompt == expected
    assert not tools or ("DEFINITION" in everything) != ("definitions of the tools" in notes)


@pytest.mark.parametrize("name", NAMES)
def test_only_answers_are_in_the_loss_and_nothing_is_lost_silently(name) -> None:
    tokenizer = tokenizer_for(name)
    for kind, messages in CHATS.items():
        try:
            check_loss_mask(tokenizer, messages, TOOLS if "tools" in kind else None)
        except AssertionError as error:
            error.add_note(f"with the {kind} chat")
            raise


def trl_answers(tokenizer, name: str, messages, tools) -> list[str] | None:
    """Return the text that TRL trains on, or None if it has no training variant that can render this chat."""
    path = FOLDER / f"{name}_training.jinja"
    if not path.exists() or render(tokenizer, messages, tools, chat_template=path.read_text(encoding="utf-8")) is None:
        return None
    encoded = tokenizer.apply_chat_template(
        messages, tools=tools, chat_template=path.read_text(encoding="utf-8"), return_assistant_tokens_mask=True
    )
    return [
        text for taught, text in decode_spans(tokenizer, encoded["input_ids"], encoded["assistant_masks"]) if taught
    ]


@pytest.mark.parametrize("name", NAMES)
def test_the_loss_matches_trl_except_for_the_known_differences(name) -> None:
    tokenizer, differing = tokenizer_for(name), []
    for kind in ("plain", "multi-turn", "system", "reasoning", "tools"):
        messages, tools = CHATS[kind], TOOLS if kind == "tools" else None
        if (expected := trl_answers(tokenizer, name, messages, tools)) is None:
            continue
        answers, notes, _ = encode(tokenizer, messages, tools)
        found = [text.strip() for _, text in answers]
        if "discards tool calls" not in notes and found != [text.strip() for text in expected]:
            differing.append((kind, found, expected))
    assert not differing or re.fullmatch("|".join(DIFFERENCES.values()), name), differing
