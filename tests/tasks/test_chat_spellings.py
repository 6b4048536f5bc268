"""A chat gives the same tokens in every spelling and from every file format."""

import json
from itertools import pairwise
from pathlib import Path

import datasets
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.pretrained import tiny_tokenizer, write_rows
from trainingkit.core.errors import DataError
from trainingkit.data.chats import detect_format
from trainingkit.data.conversations import read_conversation
from trainingkit.data.rows import Row
from trainingkit.tasks.chat_samples import ChatEncoder
from trainingkit.tasks.sample_cache import DroppedRow

TEMPLATE = (
    "{{ tools | tojson if tools }}{% for m in messages %}<|im_start|>{{ m.role }}:"
    "{{ '(' ~ m.reasoning_content ~ ')' if m.reasoning_content }}{{ m.content }}"
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}<|im_end|>"
    "{% endfor %}{{ '<|im_start|>assistant:' if add_generation_prompt }}"
)


def say(role, content, **more) -> dict:
    """Return a chat message."""
    return {"role": role, "content": content, **more}


def sharegpt_turns(*turns) -> list[dict]:
    return [{"from": who, "value": text} for who, text in turns]


def function(name: str, parameter: str) -> dict:
    """Return the schema of a tool that takes one string parameter."""
    return {"name": name, "parameters": {"type": "object", "properties": {parameter: {"type": "string"}}}}


def tool_row(name: str, arguments: dict, answer="Three.") -> dict:
    """Return a chat in OpenAI's format in which the assistant calls one tool and then answers."""
    call = {"id": "call_1", "type": "function", "function": {"name": name, "arguments": arguments}}
    messages = [Q, say("assistant", None, tool_calls=[call]), say("tool", '{"n": 3}'), say("assistant", answer)]
    return {"messages": messages, "tools": [{"type": "function", "function": function(name, *arguments)}]}


Q, NO, YES = say("user", "Saws?"), say("assistant", "No."), say("assistant", "Yes.")
CALL = {"name": "stock", "arguments": {"item": "säw"}}
ENCODED = CALL | {"arguments": json.dumps(CALL["arguments"])}
STOCK, THREE = function("stock", "item"), say("assistant", "Three.")
ASKED = "<|im_start|>user:Saws?<|im_end|><|im_start|>assistant:"
SPELLINGS = {
    json.dumps([{"type": "function", "function": STOCK}])
    + ASKED
    + '[[stock{"item": "säw"}<|im_end|>]]<|im_start|>tool:{"n": 3}<|im_end|>'
    + "<|im_start|>assistant:[[Three.<|im_end|>]]": [
        tool_row("stock", CALL["arguments"]),
        {
            "messages": [Q, {"role": "assistant", "tool_calls": [{"function": ENCODED}]}, say("tool", {"n": 3}), THREE],
            "tools": [{"type": "function", **STOCK}],
        },
        {
            "messages": [Q, say("assistant", None, function_call=ENCODED), say("function", '{"n": 3}'), THREE],
            "functions": [STOCK],
        },
        {
            "conversations": sharegpt_turns(
                ("human", "Saws?"), ("function_call", json.dumps(CALL)), ("observation", '{"n": 3}'), ("gpt", "Three.")
            ),
            "tools": json.dumps([STOCK]),
        },
        {
            "messages": [
                Q,
                say("assistant", [{"type": "tool_call", "value": json.dumps(CALL)}]),
                say("ipython", [{"type": "text", "value": '{"n": 3}'}]),
                THREE,
            ],
            "tools": [json.dumps(STOCK)],
        },
    ],
    f"{ASKED}No.<|im_end|>{ASKED}[[Yes.<|im_end|>]]": [
        *({"messages": [Q, NO | {key: value}, Q, YES]} for key, value in (("weight", 0), ("loss_weight", 0.0))),
        *({"messages": [Q, NO | {key: False}, Q, YES | {key: True}]} for key in ("train", "training")),
        {"messages": [Q | {"masked": True}, NO | {"masked": True}, Q, YES | {"masked": False}]},
        {"prompt": json.dumps([Q, NO, Q]), "completion": json.dumps([YES])},
    ],
    f"{ASKED}[[No.<|im_end|>]]{ASKED}[[Yes.<|im_end|>]]": [
        {"instruction": "Saws?", "input": float("nan"), "output": "Yes.<|im_end|>", "history": [["Saws?", "No."]]},
        {"messages": {"role": ["user", "assistant"] * 2, "content": ["Saws?", "No.", "Saws?", "Yes."]}},
        {"messages": [Q, say("assistant", [{"type": "text", "content": "No."}]), Q, YES]},
    ],
    f"{ASKED}[[(Hm)Yes.<|im_end|>]]": [
        *({"messages": [Q, YES | {key: "Hm"}]} for key in ("reasoning_content", "thinking", "reasoning")),
        {"messages": [Q, say("assistant", "<think>\nHm\n</think>\n\nYes.")]},
        {"messages": [Q, say("assistant", [{"type": "reasoning", "value": "Hm"}, {"type": "text", "value": "Yes."}])]},
    ],
    f"{ASKED}No.[[Yes.<|im_end|>]]": [
        {"messages": [Q, say("assistant", [{"type": "text", "text": "No.", "train": False}, {"text": "Yes."}])]},
        {"messages": [Q, say("assistant", "No.Yes.", train_detail=[{"begin_offset": 0, "end_offset": 2, "train": 0}])]},
    ],
}


@pytest.fixture
def shown(prepare, tmp_path):
    """Return a function that decodes a file's training samples, with [[ ]] around the tokens that have labels."""
    (tmp_path / "t.jinja").write_text(TEMPLATE)
    held = write_rows(tmp_path / "held.jsonl", [{"messages": [Q, YES]}])

    def decode(path) -> list[str]:
        corpus, texts = prepare(path, chat_template=tmp_path / "t.jinja", validation_path=held, seq_len=999), []
        assert not corpus.info.warnings
        for sample in map(corpus.train.sample, range(len(corpus.train))):
            taught = [False, *(sample["labels"] != -100), False]
            edges = [0, *(n for n in range(len(taught) - 1) if taught[n] != taught[n + 1]), len(taught)]
            parts = [corpus.preprocessor.decode(sample["input_ids"][a:b]) for a, b in pairwise(edges)]
            texts.append("".join(f"[[{part}]]" if n % 2 else part for n, part in enumerate(parts)))
        return texts

    return decode


@pytest.mark.parametrize("expected", SPELLINGS, ids=["tools", "masked", "history", "reasoning", "masked part"])
def test_equivalent_chat_formats_give_the_same_sample(expected, shown, tmp_path) -> None:
    rows = SPELLINGS[expected]
    assert shown(write_rows(tmp_path / "rows.jsonl", rows)) == [expected] * len(rows)


def test_files_written_by_pandas_and_datasets_give_the_same_samples(shown, tmp_path) -> None:
    rows = [
        tool_row("stock", {"item": 'it\'s a "saw"\n {x}'}),
        tool_row("open", {"day": "2024-05-01"}, answer="[1, 2]"),
        {"messages": [Q, NO | {"weight": 0}, Q, YES], "tools": None},
    ]
    source = write_rows(tmp_path / "source.jsonl", rows)
    frame = pd.DataFrame(rows)
    frame.to_parquet(tmp_path / "structs.parquet")
    arrays = pd.read_parquet(tmp_path / "structs.parquet")
    structs = datasets.Dataset.from_parquet(str(tmp_path / "structs.parquet"), cache_dir=str(tmp_path / "hf"))
    loaded = datasets.Dataset.from_json(str(source), cache_dir=str(tmp_path / "hf"))
    writers = {
        "structs.parquet": frame.to_parquet,
        "repr.csv": frame.to_csv,
        "json.csv": frame.map(json.dumps, na_action="ignore").to_csv,
        "arrays.csv": arrays.to_csv,
        "columns.json": frame.to_json,
        "arrays.feather": arrays.to_feather,
        "filled.jsonl": structs.to_json,
        "filled.csv": structs.to_csv,
        "loaded.parquet": loaded.to_parquet,
        "loaded.jsonl": loaded.to_json,
        "loaded.csv": loaded.to_csv,
        "saved": loaded.save_to_disk,
    }
    expected = shown(source)
    for name, write in writers.items():
        write(str(tmp_path / name))
        assert shown(tmp_path / name) == expected, name


def test_content_of_mixed_types_is_decoded_from_parquet(shown, tmp_path) -> None:
    rows = [{"messages": [Q, say("assistant", [{"type": "text", "text": "Yes."}])]}]
    datasets.Dataset.from_list(rows, on_mixed_types="use_json").to_parquet(tmp_path / "rows.parquet")
    assert shown(tmp_path / "rows.parquet") == [f"{ASKED}[[Yes.<|im_end|>]]"]


def test_explicit_null_tool_argument_is_preserved(shown, tmp_path) -> None:
    assert '[[stock{"item": null}' in shown(write_rows(tmp_path / "rows.jsonl", [tool_row("stock", {"item": None})]))[0]


def test_a_binary_image_column_is_refused(shown, tmp_path) -> None:
    table = datasets.Dataset.from_list([{"messages": [Q, YES], "pictures": [{"bytes": b"x", "path": None}]}])
    table.cast_column("pictures", datasets.List(datasets.Image())).to_parquet(tmp_path / "rows.parquet")
    with pytest.raises(DataError, match="'pictures' holds images"):
        shown(tmp_path / "rows.parquet")


KEYS = ["role", "from", "content", "value", "text", "type", "weight", "train_detail"]
KEYS += ["tool_calls", "function", "name", "arguments", "id", "tool_responses"]
LEAVES = st.sampled_from([None, True, 0, 1.5, "", "x", "user", "assistant", "tool", "function_call", "text", "[", "{}"])
VALUES = st.recursive(
    LEAVES, lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(KEYS), inner, max_size=3)
)
FIELDS = st.dictionaries(st.sampled_from([*KEYS, "thinking", "untaught", "tool_call_id"]), VALUES, max_size=2)
COLUMNS = st.sampled_from(["tools", "history", "system", "chat_template_kwargs", "prompt", "completion", "messages"])


def test_a_malformed_row_never_crashes_the_encoder() -> None:
    tokenizer = tiny_tokenizer(["<|im_start|>", "<|im_end|>"], eos_token="<|im_end|>", chat_template=TEMPLATE)
    encode = ChatEncoder(tokenizer, 64, named=False, variables={})

    @settings(max_examples=150)
    @given(st.lists(FIELDS, min_size=4, max_size=4), st.dictionaries(COLUMNS, VALUES, max_size=3))
    def check_mutated_row(changes, columns) -> None:
        messages = [each | change for each, change in zip(tool_row("f", {"a": 1})["messages"], changes, strict=True)]
        try:
            (result,) = encode([Row({"messages": messages} | columns, Path("rows.jsonl"), 1)])
        except ValueError:
            return
        assert isinstance(result, DroppedRow) or (result.sequences["labels"] != -100).any()

    check_mutated_row()


@pytest.mark.parametrize(
    "text",
    [
        '{"name": "Bob", "role": "user"}',
        '{"from": "system", "text": "disk full"}',
        '{"role": "assistant", "content": "hi"}',
        json.dumps([Q, YES]),
    ],
)
def test_prompt_text_resembling_a_message_list_is_not_parsed(text):
    for prompt, answer in ((text, "Done."), ("Write it as JSON.", text)):
        row = Row({"prompt": prompt, "completion": answer}, Path("chats.jsonl"), 1)
        messages = read_conversation(row, detect_format(row.values)).messages
        assert messages == [say("user", prompt), say("assistant", answer)]


@pytest.mark.parametrize("column", [{"history": "asthma since 2010"}, {"tools": "hammer, saw"}, {"video": "Lecture 3"}])
def test_free_text_in_a_reserved_chat_column_is_reported(column):
    row = Row({"prompt": "Saws?", "completion": "Yes.", **column}, Path("chats.jsonl"), 1)
    conversation = read_conversation(row, detect_format(row.values))
    assert conversation.messages == [Q, YES] and "plain text" in conversation.notes[0]
