"""Tables are read exactly as they were written, or refused with the line and the cause."""

import csv
import gzip
import json
import random
import tracemalloc
from pathlib import Path

import pytest

from trainingkit.data.files import find_files
from trainingkit.data.rows import TableError, json_rows, read_rows
from trainingkit.data.rows import row as decoding
from trainingkit.data.text.conversion import TextOptions, convert_files

TEXTS = [f"Parcel {i} came late, but the chair is solid." for i in range(12)]
RECORDS = [{"id": f"doc_{i}", "text": text} for i, text in enumerate(TEXTS)]
CSV = "id,text\n" + "".join(f'{i},"{text}"\n' for i, text in enumerate(TEXTS))
TURNS = [{"role": "user", "content": "Say hi."}, {"role": "assistant", "content": "Hi there."}]


def jsonl(rows) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def write(path: Path, content: str | bytes) -> Path:
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def read(path: Path, column: str | None = None) -> tuple[list[str], str]:
    """Return the documents of a corpus, and its notes and warnings as one string."""
    sources, search_notes = find_files(str(path), field="INPUT")
    files, notes, warnings = convert_files(
        sources, str(path), TextOptions(column, column_field="--text-column"), field="INPUT"
    )
    notes = (*notes, *search_notes)
    return [text for file in files for text in file.path.read_bytes().decode().split("\0")], "\n".join(notes + warnings)


@pytest.mark.parametrize("name", ["a.csv", "a.tsv", "a.json", "a.jsonl"])
def test_random_rows_round_trip_at_any_block_size(tmp_path: Path, monkeypatch, name: str) -> None:
    pieces = ['"', ",", ";", "\t", "\n", "\r\n", " ", "\\", "word", "é", "😀", "\u2028", "#", "]", "}"]
    for seed in range(100):
        rng = random.Random(seed)
        monkeypatch.setattr(decoding, "BLOCK_BYTES", rng.randint(4, 90))
        monkeypatch.setattr(json_rows, "MAX_LOADED_CHARS", rng.choice([20, 10**6]))
        rows = [{"id": str(i), "text": "".join(rng.choices(pieces, k=rng.randint(0, 12)))} for i in range(8)]
        with open(tmp_path / name, "w", newline="", encoding="utf-8") as out:
            if "json" in name:
                out.write(jsonl(rows) if name == "a.jsonl" else json.dumps(rows, indent=1, ensure_ascii=False))
            else:
                writer = csv.DictWriter(out, ["id", "text"], delimiter="," if name == "a.csv" else "\t")
                writer.writeheader()
                writer.writerows(rows)
        found = list(read_rows(tmp_path / name))
        assert [row.values for row in found] == rows, seed
        assert name != "a.json" or [row.line for row in found] == list(range(1, 9))


@pytest.mark.parametrize("orient", ["columns", "index", "records", "split", "table", "values"])
def test_pandas_layouts_are_read(tmp_path: Path, orient: str) -> None:
    pytest.importorskip("pandas").DataFrame(RECORDS).to_json(tmp_path / "a.json", orient=orient)
    assert read(tmp_path)[0] == TEXTS


READABLE = {
    "array.jsonl": json.dumps(RECORDS, indent=2),
    "wrapped.json": json.dumps({"version": "one", "data": RECORDS}),
    "indented.jsonl": "\n".join(json.dumps(row, indent=2) for row in RECORDS),
    "joined.jsonl": jsonl(RECORDS[:6]).rstrip() + "\ufeff" + jsonl(RECORDS[6:]) + "\x1a",
    "nan.json": json.dumps([row | {"stars": float("nan")} for row in RECORDS]),
    "strings.json": json.dumps(TEXTS),
    "columns.json": json.dumps({"text": TEXTS, "label": [0] * 12}),
    "two-keys.jsonl": jsonl({"text" if i < 3 else "content": text} for i, text in enumerate(TEXTS)),
    "metadata.jsonl": jsonl({"ref": f"a-{i}", "source": "web", "story": text} for i, text in enumerate(TEXTS)),
    "comment.csv": "# Exported: Monday, 9:00\n" + CSV,
    "blank-line.csv": CSV.replace("\n3,", "\n   \n3,"),
    "fence.csv": f"```csv\n{CSV}```\n",
    "title.csv": "Reviews,\n,\n" + CSV,
    "title-with-comma.csv": "Reviews, all shops\n" + CSV,
    "own-names.csv": "Reviews\n\n" + CSV.replace("id,text", "number,story"),
    "two-headers.csv": "Details,,Values\n" + CSV.replace("text", "text,stars").replace('"\n', '",5\n'),
    "not-available.csv": CSV.replace("id,text\n0", "stars,story\nN/A"),
    "excel.csv": "sep=,\n" + CSV,
    "spaces.csv": CSV.replace(",text", ", text").replace(',"', ', "'),
    "one-column.csv": "\n".join(["text", *TEXTS]),
    "common-word-in-data.csv": "type,story\n" + "".join(f'text,"{text}"\n' for text in TEXTS),
    "utf16.csv.gz": gzip.compress(CSV.encode("utf-16")),
}


@pytest.mark.parametrize("name", READABLE)
def test_all_file_formats_give_the_same_documents(tmp_path: Path, name: str) -> None:
    documents, said = read(write(tmp_path / name, READABLE[name]))
    assert documents == TEXTS
    assert f"12 rows read, 0 dropped. First text: {TEXTS[0]!r}" in said


REFUSED = {
    "cut.jsonl": (jsonl(RECORDS)[:-9], "line 12: the JSON is cut off"),
    "comma.jsonl": (jsonl(RECORDS)[:-1] + ",\n", "line 12: .* trailing comma"),
    "comment.jsonl": (jsonl(RECORDS) + "// end\n", "line 13: .* comments"),
    "python.jsonl": (str(RECORDS[0]), "line 1: .* double quotes"),
    "deep.json": ("[" * 10**5 + "]" * 10**5, "nested too deeply"),
    "digits.jsonl": ('{"n": ' + "9" * 5000 + "}", "too many digits"),
    "splits.json": (json.dumps({"train": RECORDS, "test": RECORDS}), "single JSON object"),
    "unquoted.csv": (CSV.replace('"', ""), "line 2: the row has 3 cells"),
    "cut.csv": (CSV[:-9], "line 13: a quote is never closed"),
    "merged.csv": ('id,text\n1,"a\n2,b\n3,5"\n', "line 2: an unclosed quote joins"),
    "no-header.csv": (CSV.partition("\n")[2], "not a header"),
    "byte.csv": ("text\nGrüße\n".encode() + b"a\xffb\n", "line 3: .* not valid UTF-8"),
    "ids.jsonl": (jsonl({"id": f"c{i}", "n": i} for i in range(3)), "only numbers and metadata"),
    "nested.jsonl": (jsonl([{"topic": "chairs", "parts": TEXTS}] * 2), "text is nested"),
    "turn.jsonl": (jsonl([{"messages": TURNS}, {"messages": [{"content": "a"}]}]), "line 2: message 1 has no role"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_malformed_table_names_the_file_and_cause(tmp_path: Path, name: str) -> None:
    content, cause = REFUSED[name]
    with pytest.raises(TableError, match=cause) as caught:
        read(write(tmp_path / name, content))
    assert name in caught.value.problem and "Name the column" not in str(caught.value)


@pytest.mark.parametrize("loaded_chars", [0, 10**6], ids=["streamed", "loaded"])
def test_json_array_truncated_at_any_position_is_refused(tmp_path: Path, monkeypatch, loaded_chars: int) -> None:
    monkeypatch.setattr(json_rows, "MAX_LOADED_CHARS", loaded_chars)
    whole = json.dumps(RECORDS[:2], indent=1)
    for length in range(1, len(whole)):
        with pytest.raises(TableError, match="cut off"):
            list(read_rows(write(tmp_path / "a.json", whole[:length])))


@pytest.mark.parametrize(
    "row",
    [
        {"id": "conv_1", "source": "web", "messages": TURNS},
        {"id": "a", "conversations": [{"from": "human", "value": "Say hi."}, {"from": "gpt", "value": "Hi there."}]},
        {"instruction": "Say hi.", "input": "", "output": "Hi there."},
        {"prompt": "Say hi.", "completion": "Hi there."},
        TURNS,
    ],
)
def test_chat_rows_are_converted_to_text_with_both_roles(tmp_path: Path, row) -> None:
    documents, said = read(write(tmp_path / "a.jsonl", jsonl([row] * 2)))
    assert documents == ["user: Say hi.\nassistant: Hi there."] * 2 and "train finetune" in said


def test_quotes_in_an_unquoted_tsv_are_text(tmp_path: Path) -> None:
    texts = ['"Late again', "fine", 'a screen of 27"']
    assert read(write(tmp_path / "a.tsv", "id\ttext\n" + "".join(f"1\t{text}\n" for text in texts)))[0] == texts


def test_late_columns_are_read_and_the_dropped_row_report_is_cached(tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", jsonl([*RECORDS * 10, {"content": "last"}, {"text": None}]))
    documents, said = read(path)
    assert documents[-1] == "last" and "122 rows read, 1 dropped" in said and "a.jsonl, line 122" in said
    assert read(path) == (documents, said)
    assert read(write(path, jsonl(RECORDS)))[0] == TEXTS


def test_dataset_descriptions_are_skipped_but_source_files_are_kept(tmp_path: Path) -> None:
    write(tmp_path / "dataset_info.json", json.dumps({"description": TEXTS[0], "tags": ["shop"]}))
    write(tmp_path / "train.jsonl", jsonl(RECORDS))
    assert read(tmp_path)[0] == TEXTS
    (tmp_path / "src").mkdir()
    sources = {"a.ts": "let a = 1;\n" * 20, "tsconfig.json": '{\n// strict\n"strict": true}'}
    for name, content in sources.items():
        write(tmp_path / "src" / name, content)
    assert read(tmp_path / "src")[0] == list(sources.values())


def test_a_large_json_array_is_streamed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(json_rows, "MAX_LOADED_CHARS", 10**5)
    path = write(tmp_path / "a.json", json.dumps([{"text": "word " * 2000}] * 1000))
    tracemalloc.start()
    try:
        assert sum(1 for _ in read_rows(path)) == 1000
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 5
    finally:
        tracemalloc.stop()
