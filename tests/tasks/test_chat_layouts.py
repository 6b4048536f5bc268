"""Vendors' layouts, message trees and tables of messages give the tokens of the same chat in OpenAI's layout."""

import contextlib
import copy
import json
import random
from pathlib import Path

import pandas as pd
import pytest

from support.pretrained import tiny_tokenizer, write_rows
from trainingkit.core.errors import DataError
from trainingkit.data import chat_rows, message_trees
from trainingkit.data.files import find_files
from trainingkit.data.rows import Row
from trainingkit.data.text.conversion import TextOptions, convert_files
from trainingkit.tasks.chat_samples import ChatEncoder
from trainingkit.tasks.kinds.sft import ConvertingEncoder

TEMPLATE = (
    "{{ tools | tojson if tools }}{% for m in messages %}<|im_start|>{{ m.role }}:"
    "{{ '(' ~ m.reasoning_content ~ ')' if m.reasoning_content }}{{ m.content }}"
    "{% for c in m.tool_calls %}{{ c.function | tojson }}{% endfor %}<|im_end|>"
    "{% endfor %}{{ '<|im_start|>assistant:' if add_generation_prompt }}"
)


def say(role, content, key="content", **more) -> dict:
    """Return a chat message with its content under `key`."""
    return {"role": role, key: content, **more}


def schema(outer="object", inner="string") -> dict:
    """Return the JSON schema of a tool with one parameter, using the given type names."""
    return {"type": outer, "properties": {"item": {"type": inner}}, "required": ["item"]}


def typed(kind: str, **fields) -> dict:
    """Return a dict of `fields` whose "type" is `kind`."""
    return {"type": kind, **fields}


SYSTEM, ASK, THOUGHT, REPLY = "Be brief.", "Any saws?", "I will look.", "Three saws."
ARGS, RESULT, TOOL = {"item": "säw"}, {"n": 3}, {"name": "stock", "description": "Count an item."}
CALL = typed("function", id="c1", function={"name": "stock", "arguments": ARGS})
TOOLS = [typed("function", function=TOOL | {"parameters": schema()})]
OPENAI = [
    say("system", SYSTEM),
    say("user", ASK),
    say("assistant", "", reasoning_content=THOUGHT, tool_calls=[CALL]),
    say("tool", json.dumps(RESULT)),
    say("assistant", REPLY),
]
VENDORS = {
    "Gemini": {
        "systemInstruction": say("system", [{"text": SYSTEM}], "parts"),
        "contents": [
            say("user", [{"text": ASK}], "parts"),
            say(
                "model",
                [{"text": THOUGHT, "thought": True}, {"functionCall": {"name": "stock", "args": ARGS}}],
                "parts",
            ),
            {"parts": [{"functionResponse": {"name": "stock", "response": RESULT}}]},
            say("model", [{"text": REPLY, "thoughtSignature": "xYz="}], "parts"),
        ],
        "tools": [{"functionDeclarations": [TOOL | {"parameters": schema("OBJECT", "STRING")}]}],
        "toolConfig": {"functionCallingConfig": {"mode": "AUTO"}},
    },
    "Anthropic": {
        "system": [typed("text", text=SYSTEM, cache_control={"type": "ephemeral"})],
        "messages": [
            say("user", [typed("text", text=ASK)]),
            say(
                "assistant",
                [
                    typed("thinking", thinking=THOUGHT, signature="xYz="),
                    typed("tool_use", id="c1", name="stock", input=ARGS),
                ],
            ),
            say("user", [typed("tool_result", tool_use_id="c1", content=json.dumps(RESULT), is_error=False)]),
            say("assistant", [typed("text", text=REPLY)]),
        ],
        "tools": [TOOL | {"input_schema": schema()}],
    },
    "Bedrock": {
        "schemaVersion": "bedrock-conversation-2024",
        "system": [{"text": SYSTEM}],
        "messages": [
            say("user", [{"text": ASK}]),
            say(
                "assistant",
                [
                    {"reasoningContent": {"reasoningText": {"text": THOUGHT}}},
                    {"toolUse": {"toolUseId": "c1", "name": "stock", "input": ARGS}},
                ],
            ),
            say("user", [{"toolResult": {"toolUseId": "c1", "content": [{"json": RESULT}], "status": "success"}}]),
            say("assistant", [{"text": REPLY}]),
        ],
        "toolConfig": {"tools": [{"toolSpec": TOOL | {"inputSchema": {"json": schema()}}}]},
    },
    "Cohere v1": {
        "preamble": SYSTEM,
        "chat_history": [
            say("USER", ASK, "message"),
            say("CHATBOT", "", "message", tool_plan=THOUGHT, tool_calls=[{"name": "stock", "parameters": ARGS}]),
            say("TOOL", [{"call": {"name": "stock", "parameters": ARGS}, "outputs": [RESULT]}], "tool_results"),
            say("CHATBOT", REPLY, "message"),
        ],
        "tools": [TOOL | {"parameter_definitions": {"item": {"type": "str", "required": True}}}],
    },
    "Cohere v2": {
        "messages": [
            say("System", SYSTEM),
            say("User", ASK),
            say("Chatbot", [CALL], "tool_calls", tool_plan=THOUGHT),
            say("tool", [typed("document", document={"data": json.dumps(RESULT)})], tool_call_id="c1"),
            say("Chatbot", REPLY),
        ],
        "tools": TOOLS,
    },
}
PAIR = [say("user", ASK), say("assistant", REPLY)]
PAIRS = [
    {"user": ASK, "assistant": REPLY},
    {"Questions": ASK, "Answers": REPLY},
    {"Q": ASK, "A": REPLY},
    {"User Message": ASK, "Bot Response": REPLY},
    {"text_input": ASK, "output": REPLY},
    {"question": ASK, "answers": [REPLY]},
    {"prompt": ASK, "messages": PAIR},
    {"messages": PAIR[:1], "response": REPLY},
    {"conversation": [{"human": ASK, "assistant": REPLY}]},
    {"conversations": [ASK, REPLY]},
    {"dialog": [[ASK, REPLY]]},
    {"thread": [say("prompter", ASK, "text"), say("assistant", REPLY, "text")]},
    {"turns": [{"speaker": "Customer", "utterance": ASK}, {"speaker": "Agent", "utterance": REPLY}]},
]


@pytest.fixture
def read(prepare, tmp_path):
    """Write rows in a file format, and open all of them as the training split."""
    (tmp_path / "t.jinja").write_text(TEMPLATE)

    def open_rows(rows, kind="jsonl", **settings):
        path = tmp_path / f"rows.{kind}"
        if kind == "jsonl":
            write_rows(path, rows)
        else:
            getattr(pd.DataFrame(rows), f"to_{kind}")(path)
        return prepare(
            path, **{"chat_template": tmp_path / "t.jinja", "validation_path": path, "seq_len": 999, **settings}
        )

    return open_rows


def read_tokens(corpus, key="input_ids") -> list[list[int]]:
    return [corpus.train.sample(n)[key].tolist() for n in range(len(corpus.train))]


@pytest.mark.parametrize("vendor", VENDORS)
def test_vendor_layouts_match_openai_tokens_and_labels(vendor, read) -> None:
    expected = read([{"messages": OPENAI, "tools": TOOLS}] * 2)
    assert read_tokens(expected)[0] == expected.preprocessor.apply_chat_template(OPENAI, tools=TOOLS)["input_ids"]
    for kind in ("jsonl", "csv", "parquet")[: 2 if vendor == "Cohere v2" else 3]:  # Parquet cannot mix types.
        corpus = read([VENDORS[vendor]] * 2, kind)
        assert corpus.preprocessor.decode(read_tokens(corpus)) == expected.preprocessor.decode(read_tokens(expected)), (
            kind
        )
        assert read_tokens(corpus, "labels") == read_tokens(expected, "labels") and not corpus.info.warnings, kind


def test_question_answer_formats_give_the_same_tokens_and_text(read, tmp_path) -> None:
    corpus = read(PAIRS)
    assert read_tokens(corpus) == [corpus.preprocessor.apply_chat_template(PAIR)["input_ids"]] * len(PAIRS)
    assert not corpus.info.warnings
    path = str(tmp_path / "rows.jsonl")
    sources, _ = find_files(path, field="INPUT")
    (file,), _, _ = convert_files(sources, path, TextOptions(), field="INPUT")
    assert file.path.read_text().split("\0") == [f"user: {ASK}\nassistant: {REPLY}"] * len(PAIRS)


def random_trees(count: int) -> tuple[list[dict], list[dict], list[list[dict]]]:
    """Return trees, the same messages as shuffled rows, and the chat of each leaf."""
    draw, flat, chats = random.Random(0), [], []

    def grow_subtree(parent, path) -> dict:
        role = ("prompter", "assistant")[len(path) % 2]
        flat.append(node := say(role, f"#{len(flat)}#", "text", message_id=len(flat), parent_id=parent, lang="en"))
        path = [*path, say(role.replace("prompter", "user"), node["text"])]
        width = draw.randint(role == "prompter", 2) if len(path) < 4 else 0
        chats.extend([] if width else [path])
        node |= {"review_result": True, "emojis": {"_skip_reply": 1}}
        return node | {"replies": [grow_subtree(node["message_id"], path) for _ in range(width)]}

    return [grow_subtree(None, []) for _ in range(count)], draw.sample(flat, len(flat)), chats


@pytest.mark.parametrize("layout", ["nested", "wrapped", "flat", "flat csv"])
def test_conversation_tree_gives_one_chat_per_branch_and_labels_each_answer_once(layout, read) -> None:
    trees, flat, chats = random_trees(6)
    rows = {"nested": trees, "wrapped": [{"tree_state": "ready", "prompt": each} for each in trees]}.get(layout, flat)
    corpus = read(rows, "csv" if "csv" in layout else "jsonl")
    tokenizer = corpus.preprocessor
    assert sorted(read_tokens(corpus)) == sorted(tokenizer.apply_chat_template(chats)["input_ids"])
    taught = tokenizer.decode([id_ for labels in read_tokens(corpus, "labels") for id_ in labels if id_ >= 0])
    assert sorted(taught.split("<|im_end|>")[:-1]) == sorted(m["text"] for m in flat if m["role"] == "assistant")
    assert "6 for training" in corpus.info.overview[2] and not corpus.info.warnings


def test_deleted_and_orphaned_messages_are_skipped_with_a_warning(read) -> None:
    answers = [{"parent_id": 1}, {"parent_id": 1, "deleted": True}, {"parent_id": 99}]
    corpus = read([PAIR[0] | {"id": 1}, *(PAIR[1] | each | {"id": n} for n, each in enumerate(answers, 2))])
    warnings = " ".join(corpus.info.warnings)
    assert len(corpus.train) == 1 and "`deleted`" in warnings and "not in the file" in warnings


def test_cycles_and_oversized_trees_are_refused(read, monkeypatch) -> None:
    with pytest.raises(DataError, match="cycle"):
        read([PAIR[0] | {"id": 1, "parent_id": 2}, PAIR[1] | {"id": 2, "parent_id": 1}])
    monkeypatch.setattr(message_trees, "MAX_BRANCH_CHARS", 1000)
    with pytest.raises(DataError, match="more than 1,000 characters"):
        read([say("user", "x" * 400, replies=PAIR[1:] * 3)])


def test_message_rows_are_grouped_by_their_id_or_with_a_warning(read) -> None:
    rows = [PAIR[turn % 2] | {"conversation_id": chat, "turn": turn} for turn in (3, 0, 1, 2) for chat in "ab"]
    corpus = read(rows, "csv")
    render = corpus.preprocessor.apply_chat_template
    assert read_tokens(corpus) == [render(PAIR * 2)["input_ids"]] * 2 and not corpus.info.warnings
    corpus = read([OPENAI[0], *PAIR, say("", ""), *PAIR * 2])
    assert read_tokens(corpus) == [render([OPENAI[0], *PAIR])["input_ids"]] * 3
    assert "'conversation_id'" in corpus.info.warnings[0]
    assert read([{"text": REPLY, "author": who} for who in ("human", "ai")]).info.objective == "causal_lm"


@pytest.mark.parametrize(
    ("row", "advice"),
    [
        ({"messages": [say("narrator", ASK), PAIR[1]]}, "Convert the file"),
        ({"contents": [say("user", [{"fileData": {"fileUri": "a.png"}}], "parts")]}, "Only text"),
        ({"question": ASK, "answers": {"text": [REPLY], "answer_start": [4]}}, "'answers.text.0'"),
    ],
)
def test_error_names_the_file_if_all_rows_fail_for_one_reason(row, advice, read) -> None:
    with pytest.raises(DataError, match=r"rows\.jsonl cannot be used, because all 5 rows") as caught:
        read([row] * 5)
    assert advice in caught.value.next_step
    with pytest.raises(DataError, match="A row cannot be used"):
        read([row, row, {"messages": PAIR}])


def test_blank_questions_are_dropped_or_reported(read) -> None:
    rows = [{"question": each, "answer": 404} for each in (None, ASK, "", " ", float("nan"))] + [{"answer": 404}]
    for kind in ("jsonl", "csv"):
        corpus = read(rows, kind)
        assert len(corpus.train) == 1 and "Dropped 5 rows with a blank question" in corpus.info.warnings[0]
    assert "question is blank" in read([{"messages": [*PAIR, say("user", ""), PAIR[1]]}]).info.warnings[0]
    assert "'question' is blank" in read([rows[2] | {"context": "A shop."}]).info.warnings[0]
    with pytest.raises(DataError, match=r"data\.chat_template = 'none'"):
        read(rows[:1] * 3)
    assert len(read(rows[:1] * 3, chat_template="none").train) == 3


def test_damaged_rows_raise_only_value_errors() -> None:
    tokenizer = tiny_tokenizer(["<|im_start|>", "<|im_end|>"], eos_token="<|im_end|>", chat_template=TEMPLATE)
    encoder = ChatEncoder(tokenizer, 999, named=False, variables={})
    draw, originals = random.Random(0), [*VENDORS.values(), *VENDORS.values(), *PAIRS, *random_trees(3)[0]]

    def places(value):
        """Yield the (container, key) of every value in nested dicts and lists."""
        for key in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
            yield value, key
            yield from places(value[key])

    for _ in range(400):
        values = json.loads(json.dumps(draw.choice(originals)))
        for parent, key in draw.choices(list(places(values)), k=2):
            other, name = draw.choice(list(places(draw.choice(originals))))
            parent[key] = copy.deepcopy(draw.choice([None, 1, "", "x", [], {}, [None], [[]], *[other[name]] * 5]))
        rows = [Row(values, Path("rows.jsonl"), 1)]
        convert = chat_rows.ChatRowConverter(chat_rows.detect_layouts(rows) or [chat_rows.OPENAI_LAYOUT])
        with contextlib.suppress(ValueError):
            assert len(ConvertingEncoder(convert, encoder, needs_questions=True)(rows)) == 1
