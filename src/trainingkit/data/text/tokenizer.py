"""Load a tokenizer from a Hugging Face folder, or train a byte-level BPE on the corpus.

BPE: R. Sennrich, B. Haddow, A. Birch, "Neural machine translation of rare words with subword units", ACL 2016; on
bytes as in A. Radford et al., "Language models are unsupervised multitask learners", 2019.

Training keeps every distinct word in memory. Text with spaces repeats its words, but in Chinese or base64 every clause
is a new word, which costs about 90 bytes of memory per byte of text. Such text is therefore subsampled.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from trainingkit.compat.transformers import plain_tokenizer
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.files import write_atomic
from trainingkit.core.textfile import LFS_REMEDY, is_lfs_pointer_file
from trainingkit.core.word_pattern import WORD_PATTERN

SEPARATOR = "<|endoftext|>"
MIN_BPE_VOCAB = 257
VOCAB_FILE = "vocab.json"
WORDPIECE_FILE = "vocab.txt"
SENTENCEPIECE_FILE = "tokenizer.model"
KNOWN_SEPARATORS = (SEPARATOR, "</s>", "<|end_of_text|>", "<eos>", "[SEP]")
MASK = "<mask>"
"""The token that pretraining adds for a masked language model, if its tokenizer has none of `KNOWN_MASKS`."""
KNOWN_MASKS = (MASK, "[MASK]")
TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json")

MAX_SPACELESS_BYTES = 2 * 10**6
"""The maximum number of bytes without spaces that the tokenizer is trained on."""
MAX_WORD_CHARS = 32
_SPACELESS = re.compile(rf"\S{{{MAX_WORD_CHARS + 1},}}")


def load_tokenizer(path: Path) -> Any:
    """Load a `tokenizers.Tokenizer`, with truncation and padding disabled.

    Args:
        path: A folder with tokenizer.json, vocab.json and merges.txt, or BERT's vocab.txt, or one of these files.

    Raises:
        DataError: If the files are missing or are not a valid tokenizer.
    """
    folder = tokenizer_folder(path)
    try:
        is_json_file = path.is_file() and path.suffix == ".json" and path.name != VOCAB_FILE
        json_path = path if is_json_file else folder / "tokenizer.json"
        readers = {
            json_path: _load_tokenizer_json,
            folder / VOCAB_FILE: _from_vocabulary,
            folder / WORDPIECE_FILE: _from_wordpiece_vocab,
        }
        existing = next((file for file in readers if file.is_file()), json_path)
        if not existing.is_file() and (folder / SENTENCEPIECE_FILE).is_file():
            raise _sentencepiece_error(folder)
        tokenizer = readers[existing](existing)
    except DataError:
        raise
    except Exception as error:
        raise DataError(
            "The tokenizer cannot be loaded.",
            field="--tokenizer",
            found=f"{path}: {LFS_REMEDY if is_lfs_pointer_file(folder / 'tokenizer.json') else error}",
            expected="a folder with the tokenizer.json of a Hugging Face fast tokenizer, or vocab.json and merges.txt",
            next_step="Save one with AutoTokenizer.from_pretrained(...).save_pretrained(folder), or use --train-bpe.",
        ) from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def tokenizer_folder(path: Path) -> Path:
    """Return `path`, or its parent if it is a file."""
    return path.parent if path.is_file() else path


def _load_tokenizer_json(path: Path) -> Any:
    from tokenizers import Tokenizer

    return Tokenizer.from_str(path.read_text(encoding="utf-8-sig"))


def _from_wordpiece_vocab(path: Path) -> Any:
    """Load BERT's vocab.txt as WordPiece. It lowercases unless the configuration or the vocabulary is cased."""
    from tokenizers.implementations.bert_wordpiece import BertWordPieceTokenizer

    words = path.read_text(encoding="utf-8-sig").splitlines()
    is_uncased = _read_config(path.parent).get("do_lower_case")
    if not isinstance(is_uncased, bool):
        is_uncased = all(word == word.lower() for word in words if not word.startswith("["))
    vocabulary = {word: number for number, word in enumerate(words)}
    return plain_tokenizer(BertWordPieceTokenizer(vocab=vocabulary, lowercase=is_uncased))


def _read_config(folder: Path) -> dict[str, Any]:
    path = folder / TOKENIZER_FILES[1]
    try:
        config = json.loads(path.read_text(encoding="utf-8-sig"))
    except OSError, ValueError:
        return {}
    return config if isinstance(config, dict) else {}


def _sentencepiece_error(folder: Path) -> DataError:
    load = f"AutoTokenizer.from_pretrained({str(folder)!r})"
    code = f"from transformers import AutoTokenizer; {load}.save_pretrained('tokenizer')"
    return DataError(
        "This tokenizer is a SentencePiece model, which has to be converted first.",
        field="--tokenizer",
        found=str(folder / SENTENCEPIECE_FILE),
        expected="a tokenizer.json beside it",
        next_step=f'Run: pip install sentencepiece protobuf; python -c "{code}"; then use --tokenizer tokenizer.',
    )


def _from_vocabulary(path: Path) -> Any:
    """Load GPT-2's vocab.json and merges.txt as a byte-level BPE that never splits special tokens."""
    from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

    folder = path.parent
    vocabulary = json.loads((folder / VOCAB_FILE).read_text(encoding="utf-8-sig"))
    lines = (folder / "merges.txt").read_text(encoding="utf-8-sig").splitlines()
    pairs = [tuple(line.split(" ")) for line in lines if line.strip() and not line.startswith("#version")]
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=pairs))  # pyright: ignore
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)  # pyright: ignore
    tokenizer.decoder = decoders.ByteLevel()  # pyright: ignore
    special = [name for name in vocabulary if name in KNOWN_SEPARATORS or name in _declared_eos(folder)]
    tokenizer.add_special_tokens([AddedToken(name, special=True) for name in special])
    return tokenizer


def train_bpe(texts: Iterator[str] | Iterator[list[str]], vocab_size: int) -> Any:
    """Train a byte-level BPE `tokenizers.Tokenizer`, which encodes any text losslessly.

    Args:
        texts: The training text in pieces. Only the counts of distinct words are kept in memory.
        vocab_size: At least 257, for the 256 bytes and the separator.

    Raises:
        ConfigError: If the vocabulary is too small.
    """
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers

    if vocab_size < MIN_BPE_VOCAB:
        raise ConfigError(
            "The vocabulary is too small.",
            field="--train-bpe",
            found=vocab_size,
            expected=f"at least {MIN_BPE_VOCAB}: 256 bytes and the separator",
            next_step="Try --train-bpe 8192.",
        )
    tokenizer = Tokenizer(models.BPE())
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    # GPT-2's own pattern would cut words at every combining mark.
    words = pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(WORD_PATTERN), "isolated"), to_bytes])
    tokenizer.pre_tokenizer = words  # pyright: ignore
    tokenizer.decoder = decoders.ByteLevel()  # pyright: ignore
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        special_tokens=[SEPARATOR],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer=trainer)
    return tokenizer


def without_added_mask(tokenizer: Any) -> Any:
    """Return a tokenizer from `train_bpe` as it was before pretraining an encoder added `MASK` and a template."""
    content = json.loads(tokenizer.to_str())
    content["post_processor"] = None
    content["added_tokens"] = [token for token in content["added_tokens"] if token["content"] != MASK]
    return type(tokenizer).from_str(json.dumps(content))


def find_separator(tokenizer: Any, folder: Path | None, requested: str | None) -> tuple[str, int]:
    """Return the text and id of the document separator: `requested`, else the EOS token, else a common one.

    Raises:
        ConfigError: If `requested` is not in the vocabulary, or no default separator is found.
    """
    names = [requested] if requested is not None else [*_declared_eos(folder), *KNOWN_SEPARATORS]
    for name in names:
        if (token_id := tokenizer.token_to_id(name)) is not None:
            return name, token_id
    close = nearest(requested, tokenizer.get_vocab()) if requested is not None else None
    raise ConfigError(
        "The tokenizer has no token to put between documents.",
        field="--separator",
        found=repr(requested) if requested is not None else f"none of {', '.join(names)}",
        expected="a token of the tokenizer's vocabulary",
        next_step=f"Did you mean {close!r}?" if close else "Name one with --separator.",
    )


def prompt_prefix(tokenizer: Any) -> list[int]:
    """Return the ids that the tokenizer puts before every text, such as Llama's BOS token."""
    encoding = tokenizer.encode("a")
    return encoding.ids[: next((i for i, text in enumerate(encoding.sequence_ids) if text is not None), 0)]


def unknown_token_id(tokenizer: Any) -> int | None:
    """Return the id of the unknown token, or None if the tokenizer has none."""
    model = json.loads(tokenizer.to_str())["model"]
    name = model.get("unk_token")
    return tokenizer.token_to_id(name) if isinstance(name, str) else model.get("unk_id")


def vocabulary_size(tokenizer: Any) -> int:
    """Return the highest token id plus one."""
    return max(tokenizer.get_vocab(with_added_tokens=True).values()) + 1


def save_tokenizer(tokenizer: Any, origin: Path | None, separator: str, folder: Path) -> list[Path]:
    """Write the tokenizer to a new `folder` that AutoTokenizer can load, and return the sorted file paths.

    Args:
        origin: The folder that it was loaded from, whose files are copied unchanged. None for a newly trained one.
    """
    folder.mkdir()
    if origin is None:
        config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": separator, "bos_token": separator}
        write_atomic(folder / "tokenizer.json", tokenizer.to_str(pretty=True))
        write_atomic(folder / "tokenizer_config.json", json.dumps(config, indent=1))
    else:
        write_atomic(folder / "tokenizer.json", _tokenizer_json(tokenizer, origin))
        for name in TOKENIZER_FILES[1:]:
            if (tokenizer_folder(origin) / name).is_file():
                write_atomic(folder / name, (tokenizer_folder(origin) / name).read_bytes())
    return sorted(folder.iterdir())


def _tokenizer_json(tokenizer: Any, origin: Path) -> bytes:
    """Return the original tokenizer.json without a BOM, or serialize the tokenizer if there is no such file."""
    json_path = origin if origin.is_file() else origin / "tokenizer.json"
    if json_path.is_file() and json_path.suffix == ".json" and json_path.name != VOCAB_FILE:
        return json_path.read_bytes().removeprefix(codecs.BOM_UTF8)
    return tokenizer.to_str(pretty=True).encode()


def _declared_eos(folder: Path | None) -> list[str]:
    """Return a list with the EOS token that a tokenizer folder declares, or an empty list."""
    paths = [tokenizer_folder(folder) / name for name in TOKENIZER_FILES[1:]] if folder else []
    for path in filter(Path.is_file, paths):
        try:
            token = json.loads(path.read_text(encoding="utf-8-sig")).get("eos_token")
        except ValueError, AttributeError:
            continue
        text = token.get("content") if isinstance(token, dict) else token
        if isinstance(text, str):
            return [text]
    return []


class BpeSampler:
    """Selects the text for BPE training: all ordinary words, and a subsample of long strings without spaces.

    Attributes:
        skipped_bytes: The number of bytes skipped so far.
    """

    def __init__(self, budget: int = MAX_SPACELESS_BYTES) -> None:
        self._budget = budget
        self._used = 0
        self.skipped_bytes = 0

    def __call__(self, text: str, share_done: float) -> list[str]:
        """Return the parts of `text` to train on. `share_done` is the fraction of the corpus read so far."""
        runs = _SPACELESS.findall(text)
        if not runs:
            return [text]
        return [_SPACELESS.sub(" ", text), *self._sample_long_runs(runs, max(0.25, share_done))]

    def _sample_long_runs(self, runs: list[str], share: float) -> Iterator[str]:
        for run in runs:
            available = round(self._budget * share) - self._used
            size = len(run.encode("utf-8", "replace"))
            sampled = run if size <= available else run[: max(available, 0) * len(run) // size]
            used = len(sampled.encode("utf-8", "replace"))
            self._used += used
            self.skipped_bytes += size - used
            yield from (sampled[i : i + MAX_WORD_CHARS] for i in range(0, len(sampled), MAX_WORD_CHARS))
