"""The pretraining corpus: lossless tokens, one tokenizer on all hosts, its splits, and resumed preparation."""

import gzip
import json
import random
import shutil
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from trainingkit.core.errors import DataError
from trainingkit.data.files import DataFile
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.text import token_cache
from trainingkit.data.text.documents import span_bytes, whole_files

END = "<|endoftext|>"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Return an empty corpus folder, and make tokenization use small chunks and an empty cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(token_cache, "CHUNK_BYTES", 500)
    monkeypatch.setattr(token_cache, "CHUNKS_PER_SAVE", 4)
    (tmp_path / "corpus").mkdir()
    return tmp_path / "corpus"


def random_text(words, seed=0):
    return " ".join(random.Random(seed).choices(["the", "größe", "日本語", "parcel", "7", "shelf.\n", "🙂"], k=words))


def decode_splits(path, **settings):
    """Tokenize a corpus, and return the decoded text of its training and validation splits."""
    source = CorpusData(path=str(path), vocab_size=280, seq_len=2, **settings)
    corpus = source.open()
    tokenizer = Tokenizer.from_file(str(source.tokenizer_path() / "tokenizer.json"))
    streams = [vars(split)["stream"] for split in (corpus.train, corpus.validation)]
    return [tokenizer.decode(each.read(0, len(each)).tolist(), skip_special_tokens=False) for each in streams]


def test_tokens_decode_to_the_documents_with_one_separator_after_each(folder, tmp_path):
    one_line, rows = random_text(900).replace("\n", ""), [random_text(1 + 7 * seed, seed) for seed in range(30)]
    (folder / "a.txt").write_bytes(one_line.encode())
    (folder / "b.txt").write_bytes(random_text(700).encode("utf-16"))
    (folder / "c.jsonl.gz").write_bytes(gzip.compress("\n".join(json.dumps({"text": row}) for row in rows).encode()))
    (tmp_path / "held.txt").write_bytes(random_text(50).encode("utf-8-sig"))
    train, validation = decode_splits(folder, validation_path=str(tmp_path / "held.txt"))
    assert train.split(END) == [one_line, random_text(700), *rows, ""]
    assert validation == random_text(50) + END


@pytest.mark.parametrize("pattern", ["{}.txt", "{}/part.txt", "wiki.{}.raw"])
def test_named_splits_are_kept_apart(folder, pattern):
    for name, words in (("train", 900), ("valid", 50), ("test", 60)):
        (path := folder / pattern.format(name)).parent.mkdir(exist_ok=True)
        path.write_bytes(random_text(words).encode())
    assert decode_splits(folder) == [random_text(900) + END, random_text(50) + END]


def test_a_linked_validation_table_is_excluded_from_training(folder, tmp_path):
    """`--share-data` gives a joining host such a link."""
    for name, words in (("a", 900), ("b", 50)):
        (folder / f"{name}.jsonl").write_text(json.dumps({"text": random_text(words)}) + "\n")
    (link := tmp_path / "b.jsonl").symlink_to(folder / "b.jsonl")
    assert decode_splits(folder, validation_path=str(link)) == [random_text(900) + END, random_text(50) + END]


def test_validation_fraction_is_respected_with_skewed_file_sizes(folder):
    for number in range(30):
        (folder / f"{number}.txt").write_bytes(random_text(1 if number else 5000).encode())
    train, validation = decode_splits(folder)
    assert 0.03 < len(validation) / len(train) < 0.08


def test_long_last_line_is_cut_for_validation(folder):
    text = random_text(3000).replace("\n", "") + "\n\n"
    (folder / "a.txt").write_bytes(text.encode())
    train, validation = decode_splits(folder)
    assert (train + validation).replace(END, "") == text and len(validation) > 0.03 * len(text)


def test_tokenizer_training_is_reproducible_across_hosts_and_mismatch_raises(folder, tmp_path):
    (folder / "a.txt").write_bytes(random_text(3000).encode())
    first = CorpusData(path=str(folder), vocab_size=280, seq_len=8).open().info
    copy = (folder / "a.txt").rename(tmp_path / "copy.txt")
    joiner = CorpusData(path=str(copy), vocab_size=280, seq_len=8, vocab_digest=first.tokenizer_sha256)
    shutil.rmtree(tmp_path / "cache")
    assert joiner.open().info.sha256 == first.sha256
    shutil.rmtree(tmp_path / "cache")
    copy.write_text("quite different words\n" * 500)
    with pytest.raises(DataError, match="tokenizer differs"):
        joiner.open()


def test_interrupted_tokenization_continues_within_a_file(folder, tmp_path, monkeypatch):
    (folder / "a.txt").write_bytes(random_text(3000).encode())
    expected, read, starts = decode_splits(folder), token_cache.read_pieces, []
    for path in tmp_path.glob("cache/trainingkit/corpora/*.bin"):
        path.unlink()

    def interrupt(spans):
        if spans[0].start > 9000:
            raise KeyboardInterrupt
        return read(spans)

    monkeypatch.setattr(token_cache, "read_pieces", interrupt)
    with pytest.raises(KeyboardInterrupt):
        decode_splits(folder)
    monkeypatch.setattr(token_cache, "read_pieces", lambda spans: starts.append(spans[0].start) or read(spans))
    assert decode_splits(folder) == expected
    assert 6000 < min(starts) < 9000


@pytest.mark.parametrize("sizes", [[10**12], [1000] * 10_000, [5, 10**9, 77]], ids=["huge", "many", "mixed"])
def test_tokenizer_sample_is_bounded_and_spread_over_the_corpus(sizes):
    files, offset = [], 0
    for size in sizes:
        files.append(DataFile(str(offset), Path(), size))
        offset += size
    sample = list(token_cache.sample_spans(whole_files(files), 10**6))
    assert span_bytes(sample) == pytest.approx(10**6, rel=0.01)
    assert {10 * (int(span.file.name) + span.start) // offset for span in sample} == set(range(10))
