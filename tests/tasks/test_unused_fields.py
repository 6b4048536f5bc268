"""Each field that could be content reaches a sample or is named, and format strings select fields."""

import json
import random
import re

import pandas as pd
import pytest

from support.pretrained import chat, write_rows
from trainingkit.core.errors import DataError
from trainingkit.data.fields import select

LAYOUTS = [
    ("question", "answer"),
    ("Questions", "Answers"),
    ("instruction", "input", "output"),
    ("prompt", "completion"),
    ("user", "assistant"),
    ("document", "summary"),
    ("premise", "hypothesis"),
    ("text",),
    ("Frage",),
    (),
    (),
    (),
]
NAMES = sorted({name for layout in LAYOUTS for name in layout})
NAMES += [
    "context",
    "system",
    "System_Prompt",
    "preamble",
    "response",
    "query",
    "content",
    "value",
    "reasoning",
    "thinking",
    "history",
]
NAMES += ["tools", "choices", "title", "source", "Antwort", "extra_7", "ANSWER"]
DISCARDED = {"tools": ["definitions of the tools"], "reasoning": ["the reasoning"], "thinking": ["the reasoning"]}
"""How a warning names a field that is read, but that the chat template does not print."""
READERS = {
    "decoder": {},
    "encoder": {},
    "encoder-decoder": {"seq_len": 999},
    "plain": {"preprocessing": "plain", "seq_len": 2},
}


@pytest.fixture
def read(prepare, tmp_path):
    """Open rows, and return the text of all samples and the warnings."""

    def open_rows(rows, reader="decoder", kind="jsonl", **settings) -> tuple[str, tuple[str, ...]]:
        path = write_rows(tmp_path / f"rows.{kind}", rows)
        if kind == "csv":
            pd.DataFrame(rows).to_csv(path)
        corpus = prepare(path, reader.replace("plain", "decoder"), validation_path=path, **READERS[reader] | settings)
        ids = []
        for sample in map(corpus.train.sample, range(len(corpus.train))):
            inputs, labels = sample["input_ids"].tolist(), sample["labels"].tolist()
            if corpus.info.objective == "masked_lm":
                inputs = [id_ if label < 0 else label for id_, label in zip(inputs, labels, strict=True)]
            ids += inputs + labels if reader == "encoder-decoder" else inputs
        text = bytes(ids).decode() if reader == "plain" else corpus.preprocessor.decode(ids, skip_special_tokens=True)
        return text, corpus.info.warnings

    return open_rows


def marked_row(seed: int, number: int, markers: dict[str, tuple[str, ...]]) -> dict:
    """Build a random row with a unique marker in each text, and record each marker's key path in `markers`."""
    draw = random.Random(seed)

    def text(*keys: str) -> str:
        """Return a sentence with a new marker, and record `keys` as its path."""
        markers[marker := f"<{len(markers)}>"] = keys
        return f"It is {marker} late."

    def random_fields(*keys: str, most: int = 1) -> dict:
        return {name: random_value(*keys, name) for name in draw.sample(NAMES, draw.randint(0, most))}

    def random_value(*keys: str):
        shape, name = draw.random(), draw.choice(NAMES)
        return (
            text(*keys) if shape < 0.8 else [random_value(*keys)] if shape < 0.9 else {name: random_value(*keys, name)}
        )

    def random_message(role: str, column: str, key: str) -> dict:
        built = {"role": role} | random_fields(column)
        return built | {
            key: [random_fields(column) | {"text": text(column, "text")}] if key == "parts" else text(column, key)
        }

    row = {name: text(name) for name in draw.choice(LAYOUTS)}
    if not row:
        column, key = draw.choice([("messages", "content"), ("contents", "parts"), ("prompt", "text")])
        question, answer = (random_message(role, column, key) for role in ("user", "assistant"))
        row[column] = question | {"replies": [answer]} if column == "prompt" else [question, answer]
    row = random_fields(most=3) | row | ({"label": "ab"[number % 2]} if draw.random() < 0.4 else {})
    return (random_fields() if number == 3 else {}) | row


@pytest.mark.parametrize("seeds", [range(25), pytest.param(range(25, 400), marks=pytest.mark.slow)])
@pytest.mark.parametrize("reader", READERS)
def test_every_field_reaches_a_sample_or_is_reported_as_unused(reader, seeds, read) -> None:
    accepted = 0
    for seed in seeds:
        markers: dict[str, tuple[str, ...]] = {}
        rows = [marked_row(seed, number, markers) for number in range(4)]
        try:
            text, warnings = read(rows, reader, "csv" if seed % 3 == 0 else "jsonl")
        except DataError as error:
            assert re.search(r"line \d", str(error)) or any(repr(name) in str(error) for name in rows[0]), seed
            continue
        accepted += 1
        named = {key for path in re.findall(r"'([\w.\[\]]+)'", " ".join(warnings)) for key in path.split(".")}
        for marker, keys in markers.items():
            if marker in json.dumps(rows) and marker not in text and keys[-1] not in named:
                discarded = [word for key in keys for word in DISCARDED.get(key, ())]
                assert any(word in str(warnings) for word in ("Truncated", "Dropped", *discarded)), (seed, keys)
    assert accepted > len(seeds) // 5


@pytest.mark.parametrize("reader", READERS)
def test_identifiers_and_categories_get_no_warning(reader, read) -> None:
    draw = random.Random(0)

    def make_metadata(n: int) -> dict:
        ids = {"id": n, "questionId": f"q{n}", "ref": f"{draw.getrandbits(128):032x}", "created": f"2024-05-{n + 1:02}"}
        categories = {"category": draw.choice(["open qa", "travel"]), "shop": draw.choice(["north", "south east"])}
        return ids | categories | {"meta": {"tags": ["a", "b"], "quality": draw.random(), "prompt_tokens": 7}}

    bodies = [{"text": "It is late."}] * (reader != "encoder-decoder")
    bodies += [{"question": "Where?", "answer": "Here."}] * ("decoder" in reader)
    for body in bodies + [{"messages": chat(1)}] * (reader == "decoder"):
        for kind in ("jsonl", "csv"):
            assert read([body | make_metadata(n) for n in range(12)], reader, kind)[1] == ()


@pytest.mark.parametrize(
    ("reader", "row"),
    [
        ("decoder", {"Frage": "Wo ist die Kiste?", "Antwort": 404}),
        ("decoder", {"text": "A box", "summary": "404"}),
        ("decoder", {"text": "A box", "meta": {"title": "404"}}),
        ("decoder", {"instruction": "Find it.", "input": "Now.", "context": "404", "output": "Yes"}),
        ("decoder", {"question": "Which?", "choices": [{"text": "404"}, {"text": "5"}], "answer": 1}),
        ("decoder", {"question": "Where?", "response": "Here", "answer": 404}),
        ("decoder", {"question": "Where?", "reasoning": "404", "answer": "Here"}),
        ("decoder", {"messages": chat(1), "system": "Be brief.", "documents": [{"text": "404"}]}),
        ("decoder", {"messages": [{"role": "system", "content": "Hi"}, *chat(1)], "system": "404"}),
        ("decoder", {"messages": chat(1), "solution": "404"}),
        ("encoder", {"premise": "A", "hypothesis": "B", "context": "404"}),
        ("encoder-decoder", {"Questions": "Where?", "Answers": "Here", "system": "404"}),
        ("plain", {"text": "A box", "title": "404"}),
    ],
)
def test_settings_suggested_by_the_warning_include_the_unused_field(reader, row, read) -> None:
    rows = [row | {"category": name} for name in "ab"]
    text, (warning,) = read(rows, reader)
    advised = {key: json.loads(value) for key, value in re.findall(r'data\.(\w+) (?:=|to) (".*?")', warning)}
    new_text, warnings = read(rows, reader, **advised)
    assert "404" not in text and "404" in new_text
    assert len(warnings) == ("response" in row)  # The answer that was replaced is now the unused one.


def test_column_first_seen_in_a_late_row_is_reported_and_usable(read) -> None:
    rows = [{"text": "A box"}] * 250 + [{"text": "A box", "note": "404"}]
    assert read(rows)[1][0].endswith("This affects 1 row (first: rows.jsonl, line 251).")
    assert "A box 404" in read(rows, text_column="{text} {note}")[0]


def test_a_format_string_gives_the_samples_of_the_joined_columns(read) -> None:
    rows = [{"context": "A {question}", "question": "Where?", "answers": {"text": ["Here"], "answer_start": [2]}}]
    expected = read([{"prompt": "A {question}\n\nWhere?", "completion": "Here"}])
    assert read(rows, text_column="{context}\n\n{question}", target_column="answers.text.0") == expected
    assert read([rows[0] | {"answers": "Here"}], text_column=r"{context}\n\n{question}") == expected


def test_format_strings_substitute_names_and_evaluate_nothing(read) -> None:
    values = {"a b": 0, "items": ["x", "y"], "blank": None, "object": {"k": "é"}}
    assert select(values, r"{{{a b}}} {items[-1]}{blank} \\n {items} {object}") == '{0} y \\n x\ny {"k": "é"}'
    assert select(values, "Question: {blank}") is None
    for selector in ("{text.__class__}", "{text!r}", "{text:>999999999}", "{1 + 1}", "{txt}"):
        with pytest.raises(DataError, match="There is no column") as caught:
            read([{"text": "A box"}], text_column=selector)
        assert caught.value.field == "data.text_column"
