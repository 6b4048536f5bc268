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


def epoch_tokens(source, epoch=0, seed=0):
    """Return the tokens that training reads in an epoch, with the windows in their order in the corpus."""
    return labeled_tokens(source, sorted(sample_order(source, seed).indices(epoch * len(source), len(source))))


def marks(tokenizer, tokens):
    return re.findall(r"\b[a-z][a-z\d]*\d:", tokenizer.decode(tokens, skip_special_tokens=False))
