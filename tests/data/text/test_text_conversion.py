"""Text is read from compressed files, tables and other encodings, and other files are refused."""

import bz2
import gzip
import json
import lzma
from compression import zstd
from pathlib import Path

import numpy as np
import pytest

from trainingkit.core.errors import DataError
from trainingkit.core.section import choose
from trainingkit.data import SOURCES, Corpus
from trainingkit.data.text import tokenizer as bpesample
from trainingkit.data.text.build import BuildOptions, build_tokens
from trainingkit.data.text.tokenizer import BpeSampler

TEXT = "Grüße aus dem Wald, sagte der Bär, und ging über die Brücke.\n" * 40
ROWS = [f"Zeile {i} über Bären" for i in range(120)]


def open_text(path: Path, **more) -> Corpus:
    return choose(SOURCES, {"kind": "text", "path": str(path), "seq_len": 8} | more, field="data").open()


def read_corpus_bytes(corpus: Corpus) -> bytes:
    sides = (corpus.train, corpus.validation)
    return b"".join(bytes(s.sample(i)["input_ids"].astype(np.uint8)) for s in sides for i in range(len(s)))


def parquet(path: Path, columns: dict) -> None:
    """Write the columns to a Parquet file, or skip the test if pyarrow is missing."""
    pyarrow = pytest.importorskip("pyarrow")
    pytest.importorskip("pyarrow.parquet").write_table(pyarrow.table(columns), path)


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.txt", lambda text: text.encode("utf-8-sig")),
        ("a.txt", lambda text: text.encode("utf-16")),
        ("a.txt", lambda text: text.encode("utf-32")),
        ("a.txt.gz", lambda text: gzip.compress(text.encode())),
        ("a.bz2", lambda text: bz2.compress(text.encode())),
        ("a.txt.xz", lambda text: lzma.compress(text.encode())),
        ("a.txt.zst", lambda text: zstd.compress(text[:9].encode()) + zstd.compress(text[9:].encode())),
        ("a.txt.gz", lambda text: gzip.compress(text.encode("utf-16"))),
    ],
)
def test_converted_text_matches_the_plain_file(tmp_path: Path, name: str, write) -> None:
    (tmp_path / name).write_bytes(write(TEXT))
    whole = read_corpus_bytes(open_text(tmp_path))
    assert TEXT.encode().startswith(whole[:2000]) and len(whole) > len(TEXT.encode()) - 16


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.jsonl", lambda p: p.write_text("\n".join(json.dumps({"id": 1, "Text": row}) for row in ROWS))),
        ("a.json", lambda p: p.write_text(json.dumps([{"label": 3, "body": row} for row in ROWS]))),
        ("a.json", lambda p: p.write_text("\n".join(json.dumps({"text": row}) for row in ROWS))),
        ("a.csv", lambda p: p.write_text("id,text\n" + "".join(f'1,"{row}"\n' for row in ROWS))),
        ("a.csv", lambda p: p.write_text("id;text;title\n" + "".join(f"1;{r};x\n" for r in ROWS), "utf-8-sig")),
        ("a.tsv.gz", lambda p: p.write_bytes(gzip.compress(("text\n" + "\n".join(ROWS)).encode()))),
        ("a.parquet", lambda p: parquet(p, {"text": ROWS, "label": range(120)})),
    ],
)
def test_tables_give_one_document_per_row(tmp_path: Path, name: str, write) -> None:
    write(tmp_path / name)
    rows = read_corpus_bytes(open_text(tmp_path, seq_len=2)).decode(errors="replace").split("\0")
    assert rows[:100] == ROWS[:100]
    made = build_tokens(str(tmp_path), tmp_path / "out", BuildOptions(train_bpe=260), lambda *_: None)
    assert made.train.documents + made.validation.documents == 120 and made.validation.documents >= 4


def test_non_text_files_are_skipped_on_request_and_named(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(TEXT)
    plain = open_text(tmp_path).info
    for name, data in (
        ("Thumbs.db", b"x"),
        ("b.jpg", b"\xff\xd8\xff\xe0"),
        ("c.zip", b"PK\x03\x04\0"),
        ("d", bytes(range(256))),
    ):
        (tmp_path / name).write_bytes(data)
    info = open_text(tmp_path, skip_unusable=True).info
    assert info.sha256 == plain.sha256 and info.train_samples == plain.train_samples and not plain.warnings
    assert all(name in " ".join(info.warnings) for name in ("Thumbs.db", "b.jpg", "c.zip"))
    assert open_text(tmp_path, raw=True).info.sha256 != plain.sha256


@pytest.mark.parametrize(
    ("name", "data", "said"),
    [
        ("a.csv", "title,review\n" + "one,this is fine\n" * 50, "data.text_column"),
        ("a.txt", ("Привет, медведь. " * 50).encode("cp1251"), "data.encoding"),
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\noid sha256:1\nsize 1\n", "git lfs pull"),
        ("a.png", b"\x89PNG\r\n\x1a\n\0\0", "no text"),
        ("a.txt.gz", gzip.compress(b"text " * 9999, mtime=0)[:40], "damaged"),
        pytest.param("a.txt.zst", zstd.compress(b"text " * 9999)[:-4], "damaged", id="cut-zstd"),
        pytest.param("a.txt.zst", zstd.compress(b"text")[:4] + b"\xff" * 40, "damaged", id="invalid-zstd"),
        pytest.param("a.jsonl", b"[" * 10**5, "nested too deeply", id="nested"),
    ],
)
def test_unreadable_input_is_explained(tmp_path: Path, name: str, data: bytes | str, said: str) -> None:
    (tmp_path / name).write_bytes(data if isinstance(data, bytes) else data.encode())
    with pytest.raises(DataError) as caught:
        open_text(tmp_path)
    assert said in str(caught.value) and caught.value.next_step
    if name == "a.csv":
        assert b"this is fine\0" in read_corpus_bytes(open_text(tmp_path, text_column="review"))


def test_high_unknown_token_rate_is_reported(tmp_path: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({"[UNK]": 0, "[SEP]": 1, "der": 2}, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "a.txt").write_text(TEXT)
    options = BuildOptions(tokenizer=tmp_path / "tokenizer.json")
    made = build_tokens(str(tmp_path / "a.txt"), tmp_path / "out", options, lambda *_: None)
    assert any("of the tokens are unknown" in note for note in made.notes)


def test_vocab_and_merges_files_match_tokenizer_json(tmp_path: Path) -> None:
    from tokenizers import ByteLevelBPETokenizer

    from trainingkit.data.text.tokenizer import load_tokenizer

    whole = ByteLevelBPETokenizer()
    whole.train_from_iterator([TEXT], vocab_size=300, show_progress=False)
    whole.save_model(str(tmp_path))
    assert load_tokenizer(tmp_path).encode(TEXT).ids == whole.encode(TEXT).ids
    (tmp_path / "tokenizer.json").write_text(whole.to_str(), encoding="utf-8-sig")
    assert load_tokenizer(tmp_path / "tokenizer.json").encode(TEXT).ids == whole.encode(TEXT).ids


def test_wordpiece_vocabulary_matches_tokenizer_json(tmp_path: Path) -> None:
    from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer

    from trainingkit.data.text.tokenizer import load_tokenizer

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "grusse", "aus", "dem", "wald", ",", "##er", "b"]
    (tmp_path / "vocab.txt").write_text("\n".join(words) + "\n")
    whole = BertWordPieceTokenizer(vocab={word: i for i, word in enumerate(words)}, lowercase=True)
    wanted = whole.encode(TEXT, add_special_tokens=False).ids
    for path in (tmp_path, tmp_path / "vocab.txt"):
        assert load_tokenizer(path).encode(TEXT, add_special_tokens=False).ids == wanted
    (tmp_path / "vocab.txt").rename(tmp_path / "tokenizer.model")
    with pytest.raises(DataError, match="has to be converted first"):
        load_tokenizer(tmp_path)


def test_text_without_spaces_is_sampled_within_the_budget() -> None:
    sampler = BpeSampler(budget=1000)
    assert sampler("plain words pass as they are", 0.1) == ["plain words pass as they are"]
    parts = [sampler("熊" * 200 + " end", step / 10) for step in range(1, 11)]
    words = [word for part in parts for word in part[1:]]
    assert sum(len(word.encode()) for word in words) <= 1000 and max(map(len, words)) <= bpesample.MAX_WORD_CHARS
    assert parts[-1][1:] and sampler.skipped_bytes >= 5000
