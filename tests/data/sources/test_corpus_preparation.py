"""Corpora as people store them: named splits, several sources, duplicates and scripts."""

import json
import random
from pathlib import Path

import pytest
from tokenizers import Tokenizer, processors

from trainingkit.config.recipe import load_recipe
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.sources.text import TextData
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.data.text.tokenizer import train_bpe

END = "<|endoftext|>"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def lines_of(label, count):
    return [f"Line {number} of [{label}] has some words." for number in range(count)]


def write(name, lines):
    (path := Path("corpus", name)).parent.mkdir(parents=True, exist_ok=True)
    rows = [json.dumps({"text": line}) for line in lines] if name.endswith(".jsonl") else lines
    path.write_text("".join(f"{row}\n" for row in rows), encoding="utf-8")


def prepare(path="corpus", **settings):
    """Return the lines that the training and validation tokens decode to, and the warnings."""
    source = CorpusData(path=path, seq_len=2, vocab_size=280, **settings)
    corpus = source.open()
    tokenizer = Tokenizer.from_file(str(source.tokenizer_path() / "tokenizer.json"))
    streams = [vars(split)["stream"] for split in (corpus.train, corpus.validation)]
    texts = [tokenizer.decode(each.read(0, len(each)).tolist(), skip_special_tokens=False) for each in streams]
    train, validation = (text.replace(f"\n{END}", "\n").replace(END, "\n").splitlines() for text in texts)
    return train, validation, " ".join(corpus.info.warnings)


def labels(lines):
    return {line.partition("[")[2].partition("]")[0] for line in lines}


@pytest.mark.parametrize(
    ("train", "validation", "skipped"),
    [
        ("train_books.txt train_web.txt", "valid.txt", ""),
        ("books_train.txt web_train.txt", "books_valid.txt web_dev.txt", "web_test.txt"),
        ("de/train.txt en/train.txt", "de/valid.txt en/dev.txt", "de/test.txt"),
        ("books.train web.train", "books.dev web.dev", ""),
        ("train/a.txt train/b.txt", "Validation/a.txt", "test/a.txt"),
        ("c4-train.00000-of-00002.jsonl c4-train.00001-of-00002.jsonl", "c4-validation.00000-of-00001.jsonl", ""),
        ("training_data/wikiTrain.txt training_data/news_train_v2.txt", "training_data/wikiDevSet.txt", ""),
        ("books.txt web.txt", "books_valid.txt", "test.txt"),
    ],
)
def test_files_are_grouped_by_the_splits_in_their_names(train, validation, skipped):
    for name in f"{train} {validation} {skipped}".split():
        write(name, lines_of(name, 60 if name in train.split() else 10))
    trained, held_out, warnings = prepare()
    assert (labels(trained), labels(held_out)) == (set(train.split()), set(validation.split()))
    assert skipped in warnings and bool(warnings) == bool(skipped)
    spans = TextData(path="corpus").documents()[:2]
    assert [{span.file.name for span in split} for split in spans] == [set(train.split()), set(validation.split())]


def test_token_folder_keeps_named_splits():
    for name, count in (("train_a.txt", 50), ("train_b.txt", 50), ("valid.txt", 20), ("test.txt", 30)):
        write(name, lines_of(name, count))
    manifest = build_tokens("corpus", Path("tokens"), BuildOptions(train_bpe=260), lambda *_: None)
    assert manifest.train.text_bytes == 2 * Path("corpus/train_a.txt").stat().st_size
    assert manifest.validation.text_bytes == Path("corpus/valid.txt").stat().st_size


@pytest.mark.parametrize(
    ("names", "is_reported"),
    [
        ("model.py utils.py train.py test/test_model.py", False),
        ("story.txt dev_notes.txt", True),
        ("valid.txt test.txt", True),
    ],
)
def test_names_that_may_be_no_splits_are_trained_on(names, is_reported):
    for name in names.split():
        write(name, lines_of(name, 60))
    train, _, warnings = prepare()
    assert labels(train) == set(names.split()) and ("names suggest held-out text" in warnings) == is_reported


@pytest.mark.parametrize(
    "names",
    [
        ["code.jsonl", "english.txt", "german.jsonl"],
        [f"language{number}.txt" for number in range(25)],
        [f"{folder}/{number}.txt" for folder in ("de", "en", "fr") for number in range(21)],
    ],
    ids=["few", "many", "folders"],
)
def test_every_source_is_validated_and_no_line_is_lost(names):
    written = {name: lines_of(name, 3 if "/" in name else 200) for name in names}
    for name, lines in written.items():
        write(name, lines)
    train, validation, _ = prepare()
    assert {label.partition("/")[0] for label in labels(validation)} == {name.partition("/")[0] for name in names}
    assert sorted(train + validation) == sorted(line for lines in written.values() for line in lines)
    assert 0.02 < len(validation) / len(train) < 0.1


@pytest.mark.parametrize("name", ["all.jsonl", "all.txt"])
def test_one_file_that_is_sorted_by_source_is_validated_throughout(name):
    write(name, lines := [line for source in "abc" for line in lines_of(source, 1000)])
    train, validation, _ = prepare()
    assert labels(validation) == set("abc") and sorted(train + validation) == sorted(lines)


def test_each_data_path_contributes_to_validation():
    for name, count in (("a/train.txt", 200), ("a/valid.txt", 10), ("b/all.txt", 200), ("dev.txt", 10)):
        write(name, lines_of(name, count))
    assert labels(prepare("corpus/a", extra_paths=["corpus/b"])[1]) == {"a/valid.txt", "b/all.txt"}
    train, validation, _ = prepare("corpus/b", extra_paths=["corpus/dev.txt"])
    assert (labels(train), labels(validation)) == ({"b/all.txt"}, {"dev.txt"})


BOOK = lines_of("book", 600)


@pytest.mark.parametrize(
    "files",
    [
        {"book.txt": BOOK, "book (1).txt": BOOK},
        {"book.txt": BOOK, "collection.txt": BOOK + lines_of("other", 400)},
        {"table.jsonl": BOOK + random.Random(0).sample(BOOK, len(BOOK))},
        {f"{number}.txt": BOOK[number % 30 * 3 :][:3] for number in range(60)},
    ],
    ids=["copied file", "contained file", "repeated rows", "many files"],
)
def test_validation_text_is_not_trained_on(files):
    for name, lines in files.items():
        write(name, lines)
    train, validation, _ = prepare()
    assert validation and not set(train) & set(validation)
    assert {*train, *validation} == {line for lines in files.values() for line in lines}


def test_overlap_of_named_splits_is_reported_and_kept():
    write("train.txt", BOOK)
    write("valid.txt", BOOK[100:120] + lines_of("book", 620)[600:])
    train, _, warnings = prepare()
    assert train == BOOK and "50% of the validation text also occurs in the training text" in warnings


@pytest.mark.parametrize(
    ("consonants", "marks"), [("कगतदनपमरलस", "\u093e\u093f\u0941"), ("กงจดนบมรลส", "\u0e34\u0e35\u0e38")]
)
def test_a_word_with_combining_marks_becomes_one_token(consonants, marks):
    rng = random.Random(0)
    words = ["".join(rng.choice(consonants) + rng.choice(marks) for _ in range(3)) for _ in range(30)]
    write("a.txt", [" ".join(rng.choices(words, k=10)) for _ in range(200)])
    folder = CorpusData(path="corpus", vocab_size=512).tokenizer_path()
    assert len(Tokenizer.from_file(str(folder / "tokenizer.json")).encode(" " + " ".join(words))) == len(words)


def test_documents_start_as_prompts_do_and_end_with_one_separator():
    tokenizer = train_bpe(iter(BOOK), 270)
    tokenizer.add_special_tokens(["<s>"])
    start, end = tokenizer.token_to_id("<s>"), tokenizer.token_to_id(END)
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", start)])
    tokenizer.save("tokenizer.json")
    rows = lines_of("rows", 2500)
    write("train.jsonl", [f"<s>{rows[0]}", rows[1] + END, *rows[2:]])
    write("valid.txt", BOOK)
    recipe = load_recipe("pretrain", ["data.path=corpus", "data.tokenizer=./tokenizer.json"])
    stream = vars(recipe.data_section().open().train)["stream"]
    assert stream.read(0, len(stream)).tolist() == [id_ for row in rows for id_ in (*tokenizer.encode(row).ids, end)]
    assert json.loads(recipe.model["config"])["bos_token_id"] == start


def test_archives_and_misnamed_tables_get_advice():
    write("rows.txt", [json.dumps({"text": line}) for line in BOOK])
    Path("corpus/books.zip").write_bytes(b"PK\x03\x04\0\0")
    warnings = prepare(skip_unusable=True)[2]
    assert "unpack them first): books.zip" in warnings and "rename them to .jsonl: rows.txt" in warnings
