"""The token shards of nanoGPT, llm.c and Megatron are read in place, or refused if they would be misread."""

import struct
import textwrap
from pathlib import Path

import numpy as np
import pytest

from support.streamed_corpora import END, as_jsonl, documents, epoch_tokens, labeled_tokens, use_small_shards
from trainingkit.core.errors import DataError
from trainingkit.data.mixture import Mixture
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.text.tokenizer import load_tokenizer, save_tokenizer, train_bpe

PARAGRAPHS = Path(textwrap.__file__).read_text(encoding="utf-8").split("\n\n")


@pytest.fixture(scope="module")
def tokenizers(tmp_path_factory):
    """Return the folder of the right tokenizer, those of others, and the tokens of each document."""
    root = tmp_path_factory.mktemp("tokenizers")
    right = train_bpe(iter(PARAGRAPHS), 600)
    others = {"similar": train_bpe(iter(PARAGRAPHS[::2]), 700), "small": train_bpe(iter(PARAGRAPHS), 300)}
    for name, tokenizer in (others | {"right": right}).items():
        save_tokenizer(tokenizer, None, END, root / name)
    return root, [[*right.encode(text).ids, right.token_to_id(END)] for text in PARAGRAPHS * 2]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    use_small_shards(monkeypatch, tmp_path / "cache")
    (tmp_path / "shards").mkdir()
    return tmp_path / "shards"


def write_shard(path, layout, documents):
    kind, dtype = layout.split()
    tokens = np.concatenate(documents).astype(dtype)
    header = np.zeros(256 if kind == "llm.c" else 0, "<i4")
    if kind == "llm.c":
        header[:3] = (*{"<u2": (20240520, 1), "<u4": (20240801, 7)}[dtype], len(tokens))
    path.write_bytes(header.tobytes() + tokens.tobytes())
    if kind == "megatron":
        sizes = np.array(list(map(len, documents)), "<i4")
        offsets = (np.cumsum(sizes) - sizes).astype("<i8") * tokens.itemsize
        start = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, {"<u2": 8, "<i4": 4}[dtype], len(sizes), len(sizes) + 1)
        numbers = np.arange(len(sizes) + 1, dtype="<i8")
        path.with_suffix(".idx").write_bytes(start + sizes.tobytes() + offsets.tobytes() + numbers.tobytes())
    return tokens.tolist()


def open_shards(path, tokenizer, **settings):
    return CorpusData(path=str(path), tokenizer=str(tokenizer), seq_len=16, **settings).open()


def all_tokens(windows):
    return windows.stream.read(0, len(windows.stream)).tolist()


LAYOUTS = ["nanogpt <u2", "nanogpt <u4", "nanogpt <i8", "llm.c <u2", "llm.c <u4", "megatron <u2", "megatron <i4"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_format_gives_its_tokens_whole_and_streamed(folder, tokenizers, layout):
    root, documents = tokenizers
    train = write_shard(folder / "web_train_1.bin", layout, documents[:50])
    train += write_shard(folder / "web_train_2.bin", layout, documents[50:-9])
    validation = write_shard(folder / "web_val_0.bin", layout, documents[-9:])
    for name in ("README.md", "prepare.py", "input.txt"):
        (folder / name).write_text("This is not the data.\n" * 9000)
    corpus = open_shards(folder, root / "right")
    assert (all_tokens(corpus.train), all_tokens(corpus.validation)) == (train, validation)
    assert corpus.info.document_end_id == documents[0][-1] and not corpus.info.warnings
    assert epoch_tokens(open_shards(folder, root / "right", stream="on").train) == train


@pytest.mark.long
def test_remote_shards_are_read_in_ranges_and_their_ends_are_held_out(folder, tokenizers, bucket):
    root, documents = tokenizers
    tokens = write_shard(folder / "web_text_document.bin", "megatron <i4", documents * 4)
    corpus = open_shards(bucket.put_folder("shards", folder), root / "right")
    assert sum(request.size for request in bucket.requests) < 0.6 * 4 * len(tokens)
    with_copies = Mixture([corpus.train.sources[0].source], [1])  # These documents repeat the held-out ones.
    assert epoch_tokens(with_copies) + all_tokens(corpus.validation) == tokens


@pytest.mark.parametrize("name", ["similar", "small"])
@pytest.mark.parametrize("layout", ["nanogpt <u2", "nanogpt <u4"])
def test_another_tokenizer_is_refused(folder, tokenizers, layout, name):
    root, documents = tokenizers
    write_shard(folder / "train.bin", layout, documents)
    with pytest.raises(DataError) as error:
        open_shards(folder, root / name)
    assert error.value.field == "data.tokenizer"


@pytest.mark.parametrize("fault", ["llm.c", "megatron", "mixed", "bytes", "text beside"])
def test_shards_that_would_be_misread_are_refused(folder, tokenizers, fault):
    root, documents = tokenizers
    path = folder / "a.bin"
    write_shard(path, f"{fault if fault in ('llm.c', 'megatron') else 'nanogpt'} <u2", documents)
    if fault == "mixed":
        write_shard(folder / "b.bin", "nanogpt <u4", documents)
    elif fault == "bytes":
        path.write_bytes("".join(PARAGRAPHS).encode()[:10_000])
    elif fault == "text beside":
        (folder / "more.txt").write_text("More text.\n")
    else:
        path.write_bytes(path.read_bytes()[:-100])
    with pytest.raises(DataError):
        open_shards(folder, root / "right")


def test_shards_without_a_tokenizer_are_refused_with_the_remedy(folder, tokenizers):
    write_shard(folder / "train.bin", "nanogpt <u2", tokenizers[1])
    (folder / "README.md").write_text("These are tokens.\n" * 50)
    with pytest.raises(DataError, match="--tokenizer"):
        CorpusData(path=str(folder)).open()


@pytest.mark.long_variants
@pytest.mark.parametrize("stream", ["on", "off"])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_copies_of_the_validation_text_are_removed_from_token_shards(folder, tokenizers, stream, is_mixed):
    right = tokenizers[0] / "right"
    tokenizer = load_tokenizer(right)
    texts = documents("web", 200)
    tokens = [token for text in texts for token in (*tokenizer.encode(text).ids, tokenizer.token_to_id(END))]
    write_shard(folder / "a.bin", "nanogpt <u2", [tokens, tokens])
    (folder.parent / "a.jsonl").write_bytes(as_jsonl(texts))
    paths = [folder, folder.parent / "a.jsonl"][: 1 + is_mixed]
    sources = [{"path": str(path), "weight": 1} for path in paths]
    corpus = CorpusData(sources=sources, tokenizer=str(right), seq_len=128, stream=stream).open()

    def passages(rows):
        return {tuple(row[start : start + 32]) for row in rows for start in range(len(row) - 31)}

    held_out = passages(all_tokens(split) for split in corpus.validation.sources)
    for source in corpus.train.sources:
        rows = [labeled_tokens(source, [index]) for index in range(len(source))]
        assert passages(rows).isdisjoint(held_out) and sum(map(len, rows)) > 0.7 * 128 * len(rows)
