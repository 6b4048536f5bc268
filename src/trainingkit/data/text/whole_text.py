"""Find the splits of a text corpus, and read one that is small enough to be tokenized before training."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from pathlib import Path
from typing import Any, ClassVar, Protocol, Self

from trainingkit.core.errors import DataError
from trainingkit.core.units import format_bytes, format_count, format_plural
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import without_metadata
from trainingkit.data.files import DataFile, total_bytes, without_files
from trainingkit.data.remote import list_files
from trainingkit.data.splits import unused_test_notes
from trainingkit.data.text.build import tokenization_notes
from trainingkit.data.text.conversion import TextOptions, convert_files
from trainingkit.data.text.documents import BLOCK_BYTES, Span, span_bytes, split_tail, whole_files
from trainingkit.data.text.holdout import (
    MAX_VALIDATION_BYTES,
    VALIDATION_SHARE,
    copies_warnings,
    hold_out,
    without_copies,
)
from trainingkit.data.text.named_splits import TEST, VALIDATION, NamedSplits, group_by_split, held_out_split
from trainingkit.data.text.shard_cache import ShardCache
from trainingkit.data.text.streams import language_corpus, language_info
from trainingkit.data.text.tables import without_excerpts
from trainingkit.data.text.token_cache import cached_tokens


class CorpusSettings(Protocol):
    """The settings of one source, as `kind = "corpus"` defines them."""

    IS_HELD_OUT: ClassVar[bool]
    path: str
    validation_path: str | None
    validation_share: float | None
    seq_len: int
    tokenizer: str | None
    stream: Any
    skip_unusable: bool
    document_attention: bool
    check_tokenizer: bool

    @property
    def text_options(self) -> TextOptions:
        """How files are read as text."""
        ...

    def paths(self) -> list[str]:
        """Return the local paths or URLs of the training data."""
        ...

    def local_path(self) -> str:
        """Return the first of them."""
        ...

    def local_validation_path(self) -> str | None:
        """Return the local path or URL of the validation data."""
        ...

    def fetched(self) -> Self:
        """Return these settings with each URL replaced by the path of its copy in the cache."""
        ...


@dataclass(frozen=True)
class CorpusText:
    """The documents of both splits, with notes on how they were read and warnings about what was skipped."""

    train: list[Span]
    validation: list[Span]
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True)
class CorpusFiles:
    """The files of both splits, as pairs of a path of the recipe and its files.

    Args:
        field: The setting that gave the validation files.
    """

    train: list[tuple[str, list[DataFile]]]
    validation: list[tuple[str, list[DataFile]]]
    field: str
    warnings: list[str]


def find_corpus_files(settings: CorpusSettings, listings: list[list[DataFile]]) -> CorpusFiles:
    """Assign the files of a corpus to its splits, by their names and by `validation_path`.

    Args:
        listings: The files of each of `settings.paths()`.
    """
    train = []
    validation = []
    warnings = []
    for number, path in enumerate(settings.paths()):
        # A further path may as a whole be named for held-out text.
        split = None if number == 0 or settings.validation_path else held_out_split(path)
        if split == VALIDATION:
            splits = NamedSplits([], without_metadata(listings[number]))
        elif split == TEST:
            splits = NamedSplits([], test=listings[number], warnings=unused_test_notes([Path(path).name]))
        else:
            splits = group_by_split(listings[number], skip_unusable=settings.skip_unusable)
        warnings += splits.warnings
        train.append((path, splits.train))
        validation.append((path, splits.validation))
    field = "data.path"
    if path := settings.local_validation_path():
        field = "data.validation_path"
        files = list_files(path, field=field, refuse_broken_links=not settings.skip_unusable)
        splits = group_by_split(files, skip_unusable=True, infer_train=False)
        validation = [(path, splits.validation or splits.test or splits.train)]
    if settings.IS_HELD_OUT:
        return CorpusFiles(validation, validation, field, warnings)
    # Compare the original files, because a file and a link to it are converted separately.
    kept = set(without_files([f for _, each in train for f in each], (f for _, each in validation for f in each)))
    train = [(path, [file for file in files if file in kept]) for path, files in train]
    return CorpusFiles(train, validation, field, warnings)


def lossy_tokens_warnings(tokens: int, unknown: int) -> list[str]:
    """Describe the `unknown` tokens with their likely cause, if there are many."""
    return [note.replace("or --train-bpe", "or omit --tokenizer") for note in tokenization_notes(tokens, unknown)]


class WholeText:
    """A `CorpusReader` that tokenizes all text into the cache, so that its windows can be read in any order."""

    def __init__(self, settings: CorpusSettings, files: CorpusFiles) -> None:
        self._settings = settings
        self._files = files

    def text_bytes(self) -> int:
        """Return the size of the training text."""
        return span_bytes(self.text.train)

    def tokenizer_text(self) -> list[Span]:
        """Return the training text."""
        return self.text.train

    def validation_text(self) -> list[Span]:
        """Return the validation text."""
        return self.text.validation

    def open(
        self, tokenizer: Any, separator_id: int, seq_len: int, cache: ShardCache, excluded: Sequence[Span]
    ) -> Corpus:
        """Tokenize the text, unless the cache has its tokens."""
        text = self.text
        if excluded:
            found = list(text.warnings)
            kept = _remove_copies(text.train, list(excluded), found, may_remove=True)
            text = replace(text, train=kept, warnings=tuple(dict.fromkeys(found)))
        train, trained = cached_tokens(text.train, tokenizer, separator_id)
        validation, held_out = cached_tokens(text.validation, tokenizer, separator_id)
        warnings = (*text.warnings, *lossy_tokens_warnings(trained.tokens, trained.unknown))
        files = format_plural(len({span.file.path for span in (*text.train, *text.validation)}), "file")
        summary = (
            f"Corpus:     {format_bytes(trained.text_bytes + held_out.text_bytes)} in {files}; "
            f"{format_count(trained.tokens)} training and {format_count(held_out.tokens)} validation tokens"
        )
        info = language_info(
            f"text in {Path(self._settings.path).name or self._settings.path}",
            hashlib.sha256(repr([(each.tokens, each.crc32) for each in (trained, held_out)]).encode()).hexdigest(),
            "not stated",
            bytes_per_token=held_out.text_bytes / held_out.tokens,
            notes=(*warnings, *without_excerpts(text.notes)),
            warnings=warnings,
            overview=(*text.notes, summary),
        )
        return language_corpus(train, validation, seq_len, info)

    @cached_property
    def text(self) -> CorpusText:
        """The files, converted to UTF-8 text if necessary, and split."""
        notes: list[str] = []
        warnings = list(self._files.warnings)
        options = self._settings.text_options

        def convert(files: list[DataFile], path: str, field: str) -> list[DataFile]:
            if not files:
                return []
            converted, read, skipped = convert_files(files, path, options, field=field)
            notes.extend(read)
            warnings.extend(skipped)
            return converted

        validation = self._files.validation
        sources = [convert(each, path, "data.path") for path, each in self._files.train]
        held_out = whole_files([file for path, each in validation for file in convert(each, path, self._files.field)])
        undivided = [bool(held_out)] * len(sources)
        if not self._settings.validation_path and all(sources):
            undivided = [bool(files) for _, files in validation]  # A path without a validation split contributes too.
        if all(undivided) and self._settings.validation_share:
            warnings.append("data.validation_share has no effect, because the data has a validation split.")
        spans = whole_files([file for files in compress(sources, undivided) for file in files])
        if divided := [files for files, is_whole in zip(sources, undivided, strict=True) if files and not is_whole]:
            trained, drawn = self._split(divided)
            spans = spans + trained
            held_out = held_out + drawn
        spans = _remove_copies(spans, held_out, warnings, may_remove=bool(divided))
        return CorpusText(spans, held_out, tuple(notes), tuple(dict.fromkeys(warnings)))

    def _split(self, sources: list[list[DataFile]]) -> tuple[list[Span], list[Span]]:
        files = [file for each in sources for file in each]
        total = total_bytes(files)
        share = self._settings.validation_share or min(VALIDATION_SHARE, MAX_VALIDATION_BYTES / total)
        parts = [hold_out(each, share) for each in sources]
        train, validation = ([span for spans in split for span in spans] for split in zip(*parts, strict=True))
        if not share / 3 < span_bytes(validation) / total < 2 * share:  # A file or a line is too long.
            train, validation = split_tail(files, share, reach=min(4 + int(share * total / 2), BLOCK_BYTES))
        if not span_bytes(train) or not span_bytes(validation):
            problem = "There is too little text for a training and a validation split."
            raise DataError(problem, field="data.path", found=format_bytes(total), next_step="Add text.")
        return train, validation


def _remove_copies(train: list[Span], validation: list[Span], warnings: list[str], *, may_remove: bool) -> list[Span]:
    """Return the training text without copies of the validation text, and add to `warnings`.

    The copies stay if the user has chosen both splits, or if they are most of the training text.
    """
    rest, fraction = without_copies(train, validation)
    removed = span_bytes(train) - span_bytes(rest)
    if removed and may_remove and removed < span_bytes(rest):
        warnings.append(f"Skipped {format_bytes(removed)} of training text that repeats validation text.")
        return rest
    warnings += copies_warnings(fraction)
    return train
