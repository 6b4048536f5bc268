"""Assign the files of a text corpus to splits by their names, such as `train_web.txt`, `de/valid.txt` or `books.dev`.

A split can have any number of files. A name alone proves little, since `test_utils.py` and `on_the_train.txt` are
ordinary text. Names therefore count only if the files named for training hold most of the text, or if a held-out file
has no other words in its name or accompanies a training file, as `books_valid.txt` accompanies `books.txt`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from trainingkit.core.units import format_names
from trainingkit.data.dataset_files import without_metadata
from trainingkit.data.files import DataFile, total_bytes, unused_files_error
from trainingkit.data.rows import is_table
from trainingkit.data.splits import TEST_NAMES, TRAIN_NAMES, VALIDATION_NAMES, unused_test_notes

TRAIN, VALIDATION, TEST = "train", "validation", "test"
_SPLIT_OF_WORD = {
    **dict.fromkeys(TRAIN_NAMES, TRAIN),
    **{word: VALIDATION for words in (*VALIDATION_NAMES, ("heldout", "holdout")) for word in words},
    **dict.fromkeys(TEST_NAMES, TEST),
}
_TEXT_SUFFIXES = {"txt", "text", "raw", "tokens"}
_NEUTRAL_WORDS = {
    *("set", "data", "dataset", "split", "part", "shard", "of"),
    *("json", "jsonl", "ndjson", "csv", "tsv", "parquet", "arrow", "gz", "bz", "xz", "zst"),
    *_TEXT_SUFFIXES,
}


@dataclass(frozen=True)
class NamedSplits:
    """The files of a corpus by split, and warnings about those that are not trained on as their names suggest."""

    train: list[DataFile]
    validation: list[DataFile] = field(default_factory=list)
    test: list[DataFile] = field(default_factory=list)
    warnings: Sequence[str] = ()

    @property
    def holds_out_files(self) -> bool:
        """Whether the names define a validation or a test split."""
        return bool(self.validation or self.test)


def group_by_split(files: Sequence[DataFile], *, skip_unusable: bool, infer_train: bool = True) -> NamedSplits:
    """Assign files to splits by their names.

    Args:
        skip_unusable: Skip the files that belong to no split, although others are named for training.
        infer_train: Hold out files even if most of the other text is not named for training.

    Raises:
        DataError: If there are such files, and they may not be skipped.
    """
    content = without_metadata(files)
    shared = len(PurePosixPath(os.path.commonpath([PurePosixPath(file.name).parent for file in content])).parts)
    split_of = {file: _split_of_path(file.name.split("/")[shared:]) for file in content}
    held_out = [file for file in content if split_of[file] in (VALIDATION, TEST)]
    train = [file for file in content if split_of[file] == TRAIN]
    is_dataset = 2 * total_bytes(filter(_is_data_file, content)) > total_bytes(content)
    if not held_out:
        has_tables = 2 * total_bytes(file for file in content if is_table(file.path)) > total_bytes(content)
        return NamedSplits(content if has_tables else list(files))
    if 2 * total_bytes(train) <= total_bytes(content) - total_bytes(held_out) or not train:
        if not (is_dataset and infer_train):
            return NamedSplits(list(files))
        sources = {_source_words(file.name) for file in content if split_of[file] is None}
        certain = {f for f in held_out if _source_words(f.name) in sources or any(map(_is_split, f.name.split("/")))}
        certain = certain if 2 * total_bytes(certain) <= total_bytes(content) else set()
        train, held_out = [f for f in content if f not in certain], [f for f in held_out if f in certain]

    validation = [file for file in held_out if split_of[file] == VALIDATION]
    test = [file for file in held_out if split_of[file] == TEST]
    warnings = list(unused_test_notes(file.name for file in test))
    if unread := sorted(file.name for file in set(content) - {*train, *held_out}):
        if not skip_unusable:
            advice = "To train on them, add 'train' to their names, or give --data each file instead of the folder."
            raise unused_files_error("Some files belong to no split of the corpus.", unread, "data.path", advice)
        names = format_names(list(map(repr, unread)), 5)
        warnings.append(f"Skipped {len(unread)} file(s) outside the training and validation splits: {names}")
    doubtful = [repr(file.name) for file in train if _split_of(file.path.name) in (VALIDATION, TEST)]
    if doubtful and is_dataset and len(content) > 1:
        warnings.append(
            f"These files are trained on, although their names suggest held-out text: {format_names(doubtful, 5)}. "
            "To hold them out, move them to a subfolder named validation."
        )
    return NamedSplits(train, validation, test, warnings)


def held_out_split(path: str) -> str | None:
    """Return VALIDATION or TEST if a file or folder is named for that split and nothing else, as `valid.txt` is."""
    name = PurePosixPath(path).name
    return _split_of(name) if _is_split(name) and _split_of(name) != TRAIN else None


def _split_of_path(parts: list[str]) -> str | None:
    """Return the split that the parts of a path name."""
    depths = [depth for depth, part in enumerate(parts) if _is_split(part)]
    depths += [depth for depth in reversed(range(len(parts))) if _split_of(parts[depth])]
    return _split_of(parts[depths[0]]) if depths else None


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
