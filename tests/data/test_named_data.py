"""Training reads all the data that the user named, as it was written, or stops with the cause."""

import csv
import gzip
import io
import json
from pathlib import Path

import numpy as np
import pytest

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.section import choose
from trainingkit.data import SOURCES
from trainingkit.data.sources.auto import AutoData
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.sources.text import TextData
from trainingkit.data.text import conversion
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.data.text.documents import read_pieces
from trainingkit.data.text.readers import choose_reader

SENTENCES = {
    "cp1254": "Kargonuz yarın sabah dağıtıma çıkacak",
    "cp1252": "Die Größe der Bücher ist schön",
    "cp1257": "Siuntinys bus pristatytas rytoj į jūsų namus",
    "cp1251": "Посылка придёт завтра утром",
    "gbk": "包裹明天早上送到",
    "cp932": "荷物は明日の朝に届きます",
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write(name, lines, encoding="utf-8"):
    """Write one line or row per entry, in the format that the name stands for."""
    text = io.StringIO()
    if ".csv" in name:
        csv.writer(text).writerows([["text"], *([line] for line in lines)])
    elif ".jsonl" in name:
        text.writelines(json.dumps({"text": line}, ensure_ascii=False) + "\n" for line in lines)
    elif ".json" in name:
        json.dump([{"text": line} for line in lines], text, ensure_ascii=False)
    else:
        text.writelines(f"{line}\n" for line in lines)
    content = text.getvalue().encode(encoding)
    Path("data", name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)


def numbered(label, count=60):
    return [f"{label} {number}" for number in range(count)]


def lines_in(spans):
    return "".join(piece.text + "\n" * piece.last for piece in read_pieces(spans)).replace("\n\n", "\n").splitlines()


def read_corpus(**settings):
    text = choose_reader(CorpusData(path="data", **settings), is_mixed=False).text
    return lines_in(text.train), lines_in(text.validation)


def read_text(**settings):
    train, validation, _ = TextData(path="data", **settings).documents()
    return lines_in(train), lines_in(validation)


def read_tables(**settings):
    files = AutoData(path="data", **settings).files()
    return [[row.values["text"] for row in files.rows(split)] for split in (files.train, files.validation)]


@pytest.mark.parametrize("encoding", SENTENCES)
@pytest.mark.parametrize("name", ["a.txt", "a.txt.gz", "a.csv", "a.csv.gz", "a.jsonl", "a.json"])
def test_other_encodings_are_refused_until_they_are_named(name, encoding):
    write(name, lines := numbered(SENTENCES[encoding]), encoding)
    for read in (read_corpus, read_text, *[read_tables] * (".txt" not in name)):
        with pytest.raises(DataError) as caught:
            read()
        assert caught.value.field == "data.encoding" and f"{name}, line " in caught.value.problem
        train, validation = read(encoding=encoding)
        assert sorted(train + validation) == sorted(lines)


@pytest.mark.parametrize("name", ["a.txt", "a.csv"])
def test_caches_depend_on_the_encoding(name):
    write(name, numbered(SENTENCES["cp1254"]), "cp1254")
    assert "daðýtýma" in read_corpus(encoding="cp1252")[0][0]
    assert "dağıtıma" in read_corpus(encoding="cp1254")[0][0]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("name", ["a.txt", "a.csv.gz", "a.jsonl"])
def test_a_byte_order_mark_overrides_the_setting(name, encoding):
    write(name, lines := numbered(SENTENCES["gbk"]), encoding)
    train, validation = read_corpus(encoding="cp1252")
    assert sorted(train + validation) == sorted(lines)


@pytest.mark.parametrize("name", ["a.txt", "a.csv"])
def test_utf16_without_a_mark_must_be_named(name):
    write(name, lines := numbered("plain words"), "utf-16-le")
    with pytest.raises(DataError, match=r"data\.encoding=utf-16-le"):
        read_text()
    train, validation = read_text(encoding="utf-16-le")
    assert train + validation == lines


def test_a_late_invalid_byte_is_refused_also_after_the_file_was_valid(monkeypatch):
    monkeypatch.setattr(conversion, "MIN_RECORDED_BYTES", 0)
    write("a.txt", lines := numbered("plain words", 20_000))
    read_text()
    write("a.txt", [*lines, "Köln"], "cp1252")
    for _ in range(2):
        with pytest.raises(DataError, match=r"a\.txt, line 20001"):
            read_text()


def test_data_build_takes_an_encoding():
    write("a.txt", lines := numbered(SENTENCES["cp1251"]), "cp1251")
    with pytest.raises(DataError):
        build_tokens("data", Path("out"), BuildOptions(train_bpe=260), lambda *_: None)
    built = build_tokens("data", Path("out"), BuildOptions(train_bpe=260, encoding="windows-1251"), lambda *_: None)
    assert built.train.text_bytes + built.validation.text_bytes == sum(len(line.encode()) + 1 for line in lines)


@pytest.mark.parametrize("encoding", ["turkish", "hex", ""])
def test_an_unknown_encoding_is_refused(encoding):
    with pytest.raises(ConfigError) as caught:
        choose(SOURCES, {"kind": "auto", "path": "data", "encoding": encoding}, field="data")
    assert caught.value.field == "data.encoding"
    with pytest.raises(ConfigError):
        BuildOptions(train_bpe=260, encoding=encoding)


UNREADABLE = {
    "shard.bin": np.random.default_rng(0).zipf(1.2, 100).clip(max=50_000).astype("<u2").tobytes(),
    "book.pdf": b"%PDF-1.7 ...",
    "books.zip": b"PK\x03\x04\0\0",
    "cut.txt.gz": gzip.compress(b"text " * 9999)[:40],
    "tokens.jsonl": b'{"input_ids": [1, 2, 3]}\n' * 3,
    "cut.jsonl": b'{"text": "a sentence"}\n{"text": "a se',
    "pointer.txt": b"version https://git-lfs.github.com/spec/v1\n",
    "link.txt": None,
}


@pytest.mark.parametrize("name", UNREADABLE)
@pytest.mark.parametrize("read", [read_corpus, read_text])
def test_an_unreadable_file_beside_a_readme_stops_the_run_unless_it_may_be_skipped(read, name):
    write("README.md", lines := numbered("These shards hold tokens of the web, part"))
    if (content := UNREADABLE[name]) is None:
        Path("data", name).symlink_to("missing")
    else:
        Path("data", name).write_bytes(content)
    with pytest.raises(DataError, match=name) as caught:
        read()
    if not name.endswith(".jsonl"):  # A README beside tables only describes them, so nothing else would remain.
        assert "data.skip_unusable" in str(caught.value.next_step)
        train, validation = read(skip_unusable=True)
        assert sorted(train + validation) == sorted(lines)


@pytest.mark.parametrize("read", [read_corpus, read_text, read_tables])
def test_a_file_outside_the_splits_stops_the_run_unless_it_may_be_skipped(read):
    for name, count in (("train", 90), ("valid", 10), ("more", 10)):
        write(f"{name}.jsonl", numbered(name, count))
    with pytest.raises(DataError, match=r"more\.jsonl"):
        read()
    assert list(read(skip_unusable=True)) == [numbered("train", 90), numbered("valid", 10)]


@pytest.mark.parametrize("row", [{"story": "A late layout."}, {"text": ["A list", "of lines"]}])
def test_rows_whose_text_is_not_read_stop_the_run_unless_they_may_be_skipped(row):
    write("rows.jsonl", lines := numbered("row", 200))
    with open("data/rows.jsonl", "a") as file:
        file.write(f"{json.dumps(row)}\n" * 10 + '{"text": ""}\n' * 50)
    with pytest.raises(DataError, match="10 of 260 rows"):
        read_corpus()
    train, validation = read_corpus(skip_unusable=True)
    assert sorted(train + validation) == sorted(lines)


def test_token_shards_beside_tables_stop_the_run():
    write("rows.jsonl", numbered("row"))
    Path("data/shard.bin").write_bytes(UNREADABLE["shard.bin"])
    with pytest.raises(DataError, match=r"shard\.bin"):
        read_tables()


@pytest.mark.parametrize("name", ["train.jsonl", "rows.jsonl", "train_sft.jsonl"])
@pytest.mark.parametrize("read", [read_corpus, read_text, read_tables])
def test_a_test_split_is_used_only_if_it_is_named_for_validation(read, name):
    write(name, lines := numbered("row", 200))
    write("test.jsonl", held_out := numbered("test", 20))
    train, validation = read()
    assert sorted(train + validation) == sorted(lines)
    assert list(read(validation_path="data/test.jsonl")) == [lines, held_out]
