"""Assign the files of a text corpus to splits by their names, such as `train_web.txt`, `de/valid.txt` or `books.dev`.

A split can have any number of files. A name alone proves little, since `test_utils.py` and `on_the_train.txt` are
ordinary text. Names therefore count only if the files named for training hold most of the text, or if a held-out file
has no other words in its name or accompanies a training file, as `books_valid.txt` accompanies `books.txt`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import PurePosixPath

from trainingkit.core.units import format_names
from trainingkit.data.dataset_files import without_metadata
from trainingkit.data.files import DataFile, total_bytes
from trainingkit.data.rows import is_table
from trainingkit.data.splits import TRAIN_NAMES, VALIDATION_NAMES

TRAIN, VALIDATION, TEST = "train", "validation", "test"
_SPLIT_OF_WORD = {
    **dict.fromkeys(TRAIN_NAMES, TRAIN),
    **{word: VALIDATION for words in (*VALIDATION_NAMES[:-1], ("heldout", "holdout")) for word in words},
    **dict.fromkeys(VALIDATION_NAMES[-1], TEST),
}
_TEXT_SUFFIXES = {"txt", "text", "raw", "tokens"}
_NEUTRAL_WORDS = {
    *("set", "data", "dataset", "split", "part", "shard", "of"),
    *("json", "jsonl", "ndjson", "csv", "tsv", "parquet", "arrow", "gz", "bz", "xz", "zst"),
    *_TEXT_SUFFIXES,
}


def group_by_split(
    files: Sequence[DataFile], *, infer_train: bool = True
) -> tuple[list[DataFile], list[DataFile], list[str]]:
    """Return the training files, the validation files if there are any, and warnings.

    Test files serve for validation if their folder has no validation files. Otherwise they are skipped.

    Args:
        infer_train: Hold out files even if most of the other text is not named for training.
    """
    content = without_metadata(files)
    shared = len(PurePosixPath(os.path.commonpath([PurePosixPath(file.name).parent for file in content])).parts)
    found = {file: _locate_split(file.name.split("/")[shared:]) for file in content}
    held_out = [file for file in content if found[file][0] in (VALIDATION, TEST)]
    train = [file for file in content if found[file][0] == TRAIN]
    is_dataset = 2 * total_bytes(filter(_is_data_file, content)) > total_bytes(content)
    if not held_out:
        has_tables = 2 * total_bytes(file for file in content if is_table(file.path)) > total_bytes(content)
        return content if has_tables else list(files), [], []
    if 2 * total_bytes(train) <= total_bytes(content) - total_bytes(held_out) or not train:
        if not (is_dataset and infer_train):
            return list(files), [], []
        sources = {_source_words(file.name) for file in content if found[file][0] is None}
        certain = {f for f in held_out if _source_words(f.name) in sources or any(map(_is_split, f.name.split("/")))}
        certain = certain if 2 * total_bytes(certain) <= total_bytes(content) else set()
        train, held_out = [f for f in content if f not in certain], [f for f in held_out if f in certain]

    validated = {found[file][1] for file in held_out if found[file][0] == VALIDATION}
    validation = [file for file in held_out if found[file][0] == VALIDATION or found[file][1] not in validated]
    warnings = []
    if unread := sorted(repr(file.name) for file in set(content) - {*train, *validation}):
        names = format_names(unread, 5)
        warnings.append(f"Skipped {len(unread)} file(s) outside the training and validation splits: {names}")
    doubtful = [repr(file.name) for file in train if _split_of(file.path.name) in (VALIDATION, TEST)]
    if doubtful and is_dataset and len(content) > 1:
        warnings.append(
            f"These files are trained on, although their names suggest held-out text: {format_names(doubtful, 5)}. "
            "To hold them out, move them to a subfolder named validation."
        )
    return train, validation, warnings


def is_validation_path(path: str) -> bool:
    """Return whether a file or folder is named for held-out text and nothing else, as `valid.txt` is."""
    name = PurePosixPath(path).name
    return _is_split(name) and _split_of(name) != TRAIN


def _locate_split(parts: list[str]) -> tuple[str | None, tuple[str, ...]]:
    """Return the split that the parts of a path name, and the folder that holds that split."""
    depths = [depth for depth, part in enumerate(parts) if _is_split(part)]
    depths += [depth for depth in reversed(range(len(parts))) if _split_of(parts[depth])]
    return (_split_of(parts[depths[0]]), tuple(parts[: depths[0]])) if depths else (None, ())


def _split_of(name: str) -> str | None:
    """Return the split of a name. Of several such words, a leading "train" or "valid" counts, and else the last."""
    words = _words(name)
    if words and words[0] in ("train", *VALIDATION_NAMES[0]):
        return _SPLIT_OF_WORD[words[0]]
    return next((_SPLIT_OF_WORD[word] for word in reversed(words) if word in _SPLIT_OF_WORD), None)


def _is_split(name: str) -> bool:
    """Return whether a name says nothing but its split, as `valid-00001-of-00002.jsonl` does."""
    return _split_of(name) is not None and not _source_words(name)


def _source_words(name: str) -> tuple[str, ...]:
    return tuple(word for word in _words(name) if word not in _SPLIT_OF_WORD and word not in _NEUTRAL_WORDS)


def _words(name: str) -> list[str]:
    """Split a name at case changes and at everything but letters, and shorten "devset" to "dev"."""
    words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
    stems = (re.sub(r"(sets?|data|splits?)$", "", word) for word in words)
    return [stem if stem in _SPLIT_OF_WORD else word for word, stem in zip(words, stems, strict=True)]


def _is_data_file(file: DataFile) -> bool:
    """Tell the files of a dataset from source code and documents, in which "test" and "dev" are common words."""
    suffixes = {suffix[1:].lower() for suffix in file.path.suffixes}
    return is_table(file.path) or not suffixes or not suffixes.isdisjoint({*_TEXT_SUFFIXES, *_SPLIT_OF_WORD})
