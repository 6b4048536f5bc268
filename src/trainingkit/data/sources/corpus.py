"""kind = "corpus": text for pretraining, with a tokenizer that is trained on it or named."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from itertools import compress
from pathlib import Path
from typing import Self

from pydantic import Field

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.units import format_bytes, format_count, format_plural
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import is_token_folder, without_metadata
from trainingkit.data.files import DataFile, find_files, total_bytes, without_files
from trainingkit.data.registry import SOURCES, HubDatasetSection
from trainingkit.data.sources.tokens import DocumentAttention, TokensData
from trainingkit.data.splits import unused_test_notes
from trainingkit.data.text.build import tokenization_notes
from trainingkit.data.text.conversion import TextOptions, convert_files
from trainingkit.data.text.documents import BLOCK_BYTES, Span, span_bytes, split_tail, whole_files
from trainingkit.data.text.holdout import hold_out, without_copies
from trainingkit.data.text.named_splits import TEST, VALIDATION, NamedSplits, group_by_split, held_out_split
from trainingkit.data.text.streams import language_corpus, language_info
from trainingkit.data.text.tables import without_excerpts
from trainingkit.data.text.token_cache import cached_tokens, stored_tokenizer, trained_tokenizer, vocabulary_digest
from trainingkit.data.text.tokenizer import (
    MIN_BPE_VOCAB,
    find_separator,
    load_tokenizer,
    prompt_prefix,
    vocabulary_size,
)

VALIDATION_SHARE, MAX_VALIDATION_BYTES = 0.05, 20 * 10**6
NOTABLE_COPIES = 0.02
"""The fraction of the validation text above which copies that stay in the training text get a warning."""


@dataclass(frozen=True)
class CorpusText:
    """The documents of both splits, with notes on how they were read and warnings about what was skipped."""

    train: list[Span]
    validation: list[Span]
    notes: tuple[str, ...]
    warnings: tuple[str, ...]


@SOURCES.register("corpus")
class CorpusData(HubDatasetSection):
    """Text for pretraining. It is tokenized once into the cache, and documents are packed end to end."""

    path: str = Field(min_length=1, description="a file, a folder, a glob, a token folder or a Hub dataset")
    extra_paths: list[str] | None = Field(default=None, description="more local paths, read after `path`")
    seq_len: int = Field(default=256, ge=2, description="tokens per sample")
    validation_share: float | None = Field(
        default=None, gt=0, lt=1, description="fraction held out; default: 5%, up to 20 MB"
    )
    text_column: str | None = Field(default=None, description="column to read from tables; default: detected")
    tokenizer: str | None = Field(default=None, description="folder or Hub name; default: train a byte-level BPE")
    tokenizer_revision: str | None = Field(default=None, description="Hub revision of `tokenizer`; a run records it")
    vocab_size: int = Field(default=8192, ge=MIN_BPE_VOCAB, le=1 << 20, description="entries of a trained tokenizer")
    vocab_digest: str | None = Field(
        default=None, pattern="^[0-9a-f]{32}$", description="identifies the tokenizer; `pretrain` records it"
    )
    document_attention: DocumentAttention = True

    def pinned(self) -> Self:
        """Return these settings with the Hub revisions of the dataset and the tokenizer resolved to commits."""
        if self.tokenizer is None or hub.is_commit(self.tokenizer_revision):
            return super().pinned()
        return super().pinned().model_copy(update={"tokenizer_revision": self._resolve_tokenizer().commit})

    def open(self) -> Corpus:
        """Train the tokenizer and tokenize the text, unless the cache has both.

        Raises:
            DataError: If the text is unreadable or too short, or the tokenizer does not match `vocab_digest`.
        """
        if tokens := self.token_folder():
            adds_bos = bool(prompt_prefix(load_tokenizer(tokens.tokenizer_folder)))
            warning = (
                "The tokenizer starts each prompt with a BOS token, which a token folder's documents lack. To train "
                "that token, pass the original text with --tokenizer."
            )
            return tokens.open().with_warnings(*[warning] * adds_bos)
        text, path = self.read_text(), self.tokenizer_path()
        tokenizer = load_tokenizer(path)
        digest = vocabulary_digest(tokenizer)
        if self.vocab_digest not in (None, digest):
            raise DataError(
                "The tokenizer differs from the one that the run began with.",
                field="data.tokenizer" if self.tokenizer else "data.path",
                found=self.tokenizer or f"the tokenizer trained on {self.path}",
                next_step="Use the same text and tokenizer as the first host. If the hosts have different text, start "
                "the run with --tokenizer.",
            )
        _, separator_id = find_separator(tokenizer, path, None)
        train, trained = cached_tokens(text.train, tokenizer, separator_id)
        validation, held_out = cached_tokens(text.validation, tokenizer, separator_id)
        lossy = tokenization_notes(trained.tokens, trained.unknown)
        warnings = (*text.warnings, *(note.replace("or --train-bpe", "or omit --tokenizer") for note in lossy))
        files = format_plural(len({span.file.path for span in (*text.train, *text.validation)}), "file")
        overview = (
            f"Corpus:     {format_bytes(trained.text_bytes + held_out.text_bytes)} in {files}; "
            f"{format_count(trained.tokens)} training and {format_count(held_out.tokens)} validation tokens",
            f"Tokenizer:  {self.tokenizer or 'byte-level BPE, trained on the corpus'}; "
            f"{vocabulary_size(tokenizer):,} entries, {trained.text_bytes / trained.tokens:.2f} bytes per token",
        )
        info = language_info(
            f"text in {Path(self.path).name or self.path}",
            hashlib.sha256(repr([(each.tokens, each.crc32) for each in (trained, held_out)]).encode()).hexdigest(),
            "not stated",
            vocab_size=vocabulary_size(tokenizer),
            bytes_per_token=held_out.text_bytes / held_out.tokens,
            tokenizer_sha256=digest,
            notes=(*warnings, *without_excerpts(text.notes)),
            warnings=warnings,
            overview=(*text.notes, *overview),
            document_end_id=separator_id if self.document_attention else None,
        )
        return language_corpus(train, validation, self.seq_len, info)

    def token_folder(self) -> TokensData | None:
        """Return the source that reads `path` if it is a folder from `trainingkit data build`."""
        if not is_token_folder(path := self.local_path()):
            return None
        for name in ("tokenizer", "extra_paths", "text_column", "validation_share"):
            if getattr(self, name):
                advice = "Remove this setting, or pass the original text as --data."
                raise ConfigError(f"A token folder cannot use `data.{name}`.", field=f"data.{name}", next_step=advice)
        return TokensData(
            path=path,
            validation_path=self.local_validation_path(),
            seq_len=self.seq_len,
            document_attention=self.document_attention,
        )

    def tokenizer_path(self) -> Path:
        """Return the tokenizer's folder or file, after downloading or training it if necessary."""
        if tokens := self.token_folder():
            return tokens.tokenizer_folder
        if self.tokenizer is not None:
            return self._resolve_tokenizer().path
        if self.vocab_digest and os.access(stored_tokenizer(self.vocab_digest), os.R_OK):
            return stored_tokenizer(self.vocab_digest)
        return trained_tokenizer(self.read_text().train, self.vocab_size)

    def read_text(self) -> CorpusText:
        """Find the files, convert them to UTF-8 text if necessary, and split them."""
        notes: list[str] = []
        warnings: list[str] = []
        options = TextOptions(self.text_column, self.encoding, self.skip_unusable)

        def convert(files: list[DataFile], path: str, field: str) -> list[DataFile]:
            if not files:
                return []
            converted, read, skipped = convert_files(files, path, options, field=field)
            notes.extend(read)
            warnings.extend(skipped)
            return converted

        train, validation, field = [], [], "data.path"
        for number, path in enumerate((self.local_path(), *(self.extra_paths or ()))):
            splits = self._find_training_files(path, is_first=number == 0)
            warnings += splits.warnings
            train.append((path, splits.train))
            validation.append((path, splits.validation))
        if path := self.local_validation_path():
            field = "data.validation_path"
            splits = group_by_split(self._find_files(path, field), skip_unusable=True, infer_train=False)
            validation = [(path, splits.validation or splits.test or splits.train)]
        # Compare the original files, because a file and a link to it are converted separately.
        kept = set(without_files([f for _, each in train for f in each], (f for _, each in validation for f in each)))
        sources = [convert([f for f in each if f in kept], path, "data.path") for path, each in train]
        held_out = whole_files([file for path, each in validation for file in convert(each, path, field)])
        undivided = [bool(held_out)] * len(sources)
        if not self.validation_path and all(sources):
            undivided = [bool(files) for _, files in validation]  # A path without a validation split contributes too.
        if all(undivided) and self.validation_share:
            warnings.append("data.validation_share has no effect, because the data has a validation split.")
        spans = whole_files([file for files in compress(sources, undivided) for file in files])
        if divided := [files for files, is_whole in zip(sources, undivided, strict=True) if files and not is_whole]:
            trained, drawn = self._split(divided)
            spans, held_out = spans + trained, held_out + drawn
        spans = _remove_copies(spans, held_out, warnings, may_remove=bool(divided))
        return CorpusText(spans, held_out, tuple(notes), tuple(dict.fromkeys(warnings)))

    def _find_files(self, path: str, field: str) -> list[DataFile]:
        return find_files(path, field=field, refuse_broken_links=not self.skip_unusable)[0]

    def _find_training_files(self, path: str, *, is_first: bool) -> NamedSplits:
        """Return the splits of one training path. A further path may as a whole be named for held-out text."""
        files = self._find_files(path, "data.path")
        split = None if is_first or self.validation_path else held_out_split(path)
        if split == VALIDATION:
            return NamedSplits([], without_metadata(files))
        if split == TEST:
            return NamedSplits([], test=files, warnings=unused_test_notes([Path(path).name]))
        return group_by_split(files, skip_unusable=self.skip_unusable)

    def _split(self, sources: list[list[DataFile]]) -> tuple[list[Span], list[Span]]:
        files = [file for each in sources for file in each]
        total = total_bytes(files)
        share = self.validation_share or min(VALIDATION_SHARE, MAX_VALIDATION_BYTES / total)
        parts = [hold_out(each, share) for each in sources]
        train, validation = ([span for spans in split for span in spans] for split in zip(*parts, strict=True))
        if not share / 3 < span_bytes(validation) / total < 2 * share:  # A file or a line is too long.
            train, validation = split_tail(files, share, reach=min(4 + int(share * total / 2), BLOCK_BYTES))
        if not span_bytes(train) or not span_bytes(validation):
            problem = "There is too little text for a training and a validation split."
            raise DataError(problem, field="data.path", found=format_bytes(total), next_step="Add text.")
        return train, validation

    def _resolve_tokenizer(self) -> hub.ResolvedSource:
        assert self.tokenizer is not None
        return hub.resolve(self.tokenizer, field="data.tokenizer", revision=self.tokenizer_revision)


def _remove_copies(train: list[Span], validation: list[Span], warnings: list[str], *, may_remove: bool) -> list[Span]:
    """Return the training text without copies of the validation text, and add to `warnings`.

    The copies stay if the user has chosen both splits, or if they are most of the training text.
    """
    rest, fraction = without_copies(train, validation)
    removed = span_bytes(train) - span_bytes(rest)
    if removed and may_remove and removed < span_bytes(rest):
        warnings.append(f"Skipped {format_bytes(removed)} of training text that repeats validation text.")
        return rest
    if fraction > NOTABLE_COPIES:
        warnings.append(
            f"{fraction:.0%} of the validation text also occurs in the training text, so the validation loss will be "
            "too low. Remove the duplicates, or set data.validation_path to other text."
        )
    return train
