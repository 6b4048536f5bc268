"""Small corpora whose documents can be recognized in samples, and settings under which they are streamed."""

import gzip
import json
import random
import re

from tokenizers import Tokenizer

from trainingkit.data.mixture import sample_order
from trainingkit.data.text import readers, shard_stream

END = "<|endoftext|>"
SHARD_BYTES = 6000
WORDS = ["river", "stone", "bridge", "market", "lantern", "winter", "garden", "evening", "größe", "日本語"]


def use_small_shards(monkeypatch, cache):
    monkeypatch.setenv("XDG_CACHE_HOME", str(cache))
    monkeypatch.setattr(shard_stream, "SHARD_BYTES", SHARD_BYTES)
    monkeypatch.setattr(readers, "MIN_STREAMED_BYTES", 2 * SHARD_BYTES)


def documents(label, count, words=WORDS):
    """Return texts that each start with their own mark, such as `web17:`."""
    pick = random.Random(label)
    return [f"{label}{number}: " + " ".join(pick.choices(words, k=pick.randint(5, 25))) for number in range(count)]


def as_jsonl(texts, *, compress=False):
    content = "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()
    return gzip.compress(content, mtime=0) if compress else content


def tokenizer_of(settings):
    return Tokenizer.from_file(str(settings.tokenizer_path() / "tokenizer.json"))


def labeled_tokens(source, indices):
    labels = [source.sample(int(index))["labels"] for index in indices]
    return [token for each in labels for token in each[each != -100].tolist()]


def tokens_in_corpus_order(windows, indices):
    """Return the tokens of a streamed source's windows, in the order that they have in the corpus."""

    def place(index):
        return divmod(index - len(windows), len(windows.quotas))[::-1] if index >= len(windows) else (-1, index)

    return labeled_tokens(windows, sorted(map(int, indices), key=place))


def epoch_tokens(source):
    """Return the tokens that a run of one epoch reads, in the order that they have in the corpus."""
    order = sample_order(source, 0).expecting(len(source), 0)
    length = len(source) + (order.excess(3 * len(source), 1) or 0)
    indices = order.indices(0, length)
    windows = source.sources[0]
    return (
        tokens_in_corpus_order(windows, indices)
        if hasattr(windows, "quotas")
        else labeled_tokens(source, sorted(indices))
    )


def marks(tokenizer, tokens):
    return re.findall(r"\b[a-z][a-z\d]*\d:", tokenizer.decode(tokens, skip_special_tokens=False))
