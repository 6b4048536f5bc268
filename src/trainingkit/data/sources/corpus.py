"""kind = "corpus": text or tokens for pretraining, from one or several weighted sources.

The tokenizer is trained on the text, named, or that of a token folder. Each source has a `CorpusReader`.
"""

from __future__ import annotations

import dataclasses
import functools
import os
from pathlib import Path
from typing import Any, ClassVar, Literal, Self, cast

from pydantic import Field, SerializerFunctionWrapHandler, field_validator, model_serializer, model_validator

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.units import parse_bytes
from trainingkit.data.contract import Corpus
from trainingkit.data.mixture import Mixture, Streamed
from trainingkit.data.registry import SOURCES, HubDatasetSection
from trainingkit.data.remote import listing_once
from trainingkit.data.sources.tokens import DocumentAttention, TokensData
from trainingkit.data.text.conversion import TextOptions
from trainingkit.data.text.documents import Span
from trainingkit.data.text.framing import Framing
from trainingkit.data.text.readers import CorpusReader, StoredTokens, StreamedText, TokenFolder, choose_reader
from trainingkit.data.text.shard_cache import ShardCache
from trainingkit.data.text.streams import Windows
from trainingkit.data.text.token_cache import (
    SAMPLE_BYTES_PER_ENTRY,
    sample_spans,
    stored_tokenizer,
    trained_tokenizer,
    vocabulary_digest,
)
from trainingkit.data.text.token_copies import hash_passages, without_passages
from trainingkit.data.text.tokenizer import MIN_BPE_VOCAB, find_separator, load_tokenizer, vocabulary_size
from trainingkit.data.weighted_sources import WeightedSource, mix_corpora, with_names

PER_SOURCE_SETTINGS = ("path", "extra_paths", "validation_path", "revision", "validation_revision", "subset")


@SOURCES.register("corpus")
class CorpusData(HubDatasetSection):
    """Text or tokens for pretraining. Documents are packed end to end, and cut into windows."""

    IS_HELD_OUT: ClassVar[bool] = False

    path: str = Field(
        default="",
        description="a file, a folder, a glob, a URL or a Hub dataset, with text, a token folder or token shards",
    )
    extra_paths: list[str] | None = Field(default=None, description="more paths, read after `path`")
    sources: list[WeightedSource] | None = Field(
        default=None,
        min_length=1,
        description="instead of `path`: tables with a `path` and a `weight`, and optionally a `name`, "
        "`validation_path`, `text_column`, `subset` and `revision`",
    )
    seq_len: int = Field(default=256, ge=2, description="tokens per sample")
    validation_share: float | None = Field(
        default=None, gt=0, lt=1, description="fraction held out; default: 5%, up to 20 MB, or 4 MB of streamed text"
    )
    text_column: str | None = Field(default=None, description="column to read from tables; default: detected")
    tokenizer: str | None = Field(default=None, description="folder or Hub name; default: train a byte-level BPE")
    tokenizer_revision: str | None = Field(default=None, description="Hub revision of `tokenizer`; a run records it")
    vocab_size: int = Field(default=8192, ge=MIN_BPE_VOCAB, le=1 << 20, description="entries of a trained tokenizer")
    vocab_digest: str | None = Field(
        default=None, pattern="^[0-9a-f]{32}$", description="identifies the tokenizer; `pretrain` records it"
    )
    document_attention: DocumentAttention = True
    stream: Literal["auto", "on", "off"] = Field(
        default="auto",
        description="read a source of over 8 MiB shard by shard during training; 'auto' does so for a URL, and for "
        "local text of over 1 GiB",
    )
    cache_size: str = Field(default="20GB", description="disk space on each host for the tokens of streamed shards")
    check_tokenizer: bool = Field(
        default=True, description="refuse token shards whose text `tokenizer` would encode differently"
    )

    @field_validator("cache_size")
    @classmethod
    def _validate_cache_size(cls, size: str) -> str:
        parse_bytes(size, field="data.cache_size")
        return size

    @field_validator("sources")
    @classmethod
    def _name_sources(cls, sources: list[WeightedSource] | None) -> list[WeightedSource] | None:
        return sources and with_names(sources)

    @model_validator(mode="after")
    def _require_path_or_sources(self) -> Self:
        if not (self.path or self.sources):
            raise ConfigError("No data was given.", field="data.path", next_step="Pass --data, or set data.sources.")
        if self.sources and (name := next((name for name in PER_SOURCE_SETTINGS if getattr(self, name)), None)):
            problem = f"`data.{name}` cannot be combined with `data.sources`."
            raise ConfigError(problem, field=f"data.{name}", next_step="Set it in the table of each source instead.")
        return self

    @model_serializer(mode="wrap")
    def _omit_unused_path(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {key: value for key, value in dump(self).items() if key != "path" or value}

    @property
    def text_options(self) -> TextOptions:
        """How files are read as text."""
        return TextOptions(self.text_column, self.encoding, self.skip_unusable)

    def paths(self) -> list[str]:
        """Return the local paths or URLs of `path` and `extra_paths`, downloading a Hub dataset if necessary."""
        return [self.local_path(), *(self.extra_paths or ())]

    def parts(self) -> list[Self]:
        """Return the settings of each source by itself."""
        if not self.sources:
            return [self]
        own = (source.model_dump(exclude={"name", "weight"}, exclude_none=True) for source in self.sources)
        return [self.model_copy(update=settings | {"sources": None}) for settings in own]

    def pinned(self) -> Self:
        """Return these settings with the Hub revisions of the datasets and the tokenizer resolved to commits."""
        update: dict[str, Any] = {}
        if self.tokenizer is not None and not hub.is_commit(self.tokenizer_revision):
            update["tokenizer_revision"] = self._resolve_tokenizer().commit
        if not self.sources:
            return super().pinned().model_copy(update=update)
        parts = (HubDatasetSection.pinned(part) for part in self.parts())
        commits = (part.model_dump(include={"revision", "validation_revision"}) for part in parts)
        update["sources"] = [source.model_copy(update=each) for source, each in zip(self.sources, commits, strict=True)]
        return self.model_copy(update=update)

    def open(self) -> Corpus:
        """Return windows of the stored tokens, without special tokens around them. See `open_framed`."""
        return self.open_framed(Framing())

    @listing_once()
    def open_framed(self, framing: Framing, *, only_token_folders: bool = False) -> Corpus:
        """Train the tokenizer, and tokenize the text that is not streamed, unless the cache has both.

        Args:
            framing: The special tokens around each window, which count toward `seq_len`.
            only_token_folders: Whether the other sources stay as they are, because their documents have the prefix.

        Raises:
            DataError: If the data is unreadable or too short, or the tokenizer does not match `vocab_digest`.
        """
        readers = self._readers()
        path = self._tokenizer_path(readers)
        tokenizer = load_tokenizer(path)
        folder = _first_token_folder(readers)
        digest = vocabulary_digest(tokenizer)
        is_one_folder = folder is not None and not self.sources
        if self.vocab_digest not in (None, digest) and not is_one_folder:
            raise DataError(
                "The tokenizer differs from the one that the run began with.",
                field="data.tokenizer" if self.tokenizer else "data.path",
                found=self.tokenizer or f"the tokenizer trained on {self.path or 'the sources'}",
                next_step="Use the same text and tokenizer as the first host. If the hosts have different text, start "
                "the run with --tokenizer.",
            )
        separator_id = folder.manifest.separator_id if folder else find_separator(tokenizer, path, None)[1]
        cache = ShardCache(parse_bytes(self.cache_size, field="data.cache_size"))
        framings = [
            framing if isinstance(each, TokenFolder) or not only_token_folders else Framing() for each in readers
        ]
        corpora = []
        for reader, own in zip(readers, framings, strict=True):
            excluded = _others_validation(readers, reader)
            corpora.append(reader.open(tokenizer, separator_id, own.text_length(self.seq_len), cache, excluded))
        corpora = _without_copied_tokens(readers, corpora, separator_id)
        corpora = [own.apply(windows, separator_id) for own, windows in zip(framings, corpora, strict=True)]
        corpus = mix_corpora(self.sources, corpora) if self.sources else _with_own_order(corpora[0])
        corpus = corpus.with_info(document_end_id=separator_id if self.document_attention else None)
        if is_one_folder:  # Its digest covers its tokenizer.
            return corpus
        origin = self.tokenizer or ("that of the token folder" if folder else "byte-level BPE, trained on the corpus")
        return corpus.with_info(vocab_size=vocabulary_size(tokenizer), tokenizer_sha256=digest).with_overview(
            f"Tokenizer:  {origin}; {vocabulary_size(tokenizer):,} entries, "
            f"{corpus.info.bytes_per_token:.2f} bytes per token"
        )

    def text_bytes(self) -> int:
        """Return the size of the training text. That of a streamed source is estimated."""
        return sum(reader.text_bytes() for reader in self._readers())

    def token_folder(self) -> TokensData | None:
        """Return the first folder from `trainingkit data build`. That of a streamed source holds no shards."""
        folder = _first_token_folder(self._readers())
        return folder and folder.section

    def tokenizer_path(self) -> Path:
        """Return the tokenizer's folder or file, after downloading or training it if necessary."""
        return self._tokenizer_path(self._readers())

    def _readers(self) -> list[CorpusReader]:
        return [choose_reader(part, is_mixed=bool(self.sources)) for part in self.parts()]

    def _tokenizer_path(self, readers: list[CorpusReader]) -> Path:
        if folder := _first_token_folder(readers):
            return self._resolve_tokenizer().path if self.tokenizer else folder.section.tokenizer_folder
        if self.tokenizer is not None:
            return self._resolve_tokenizer().path
        if self.vocab_digest and os.access(stored_tokenizer(self.vocab_digest), os.R_OK):
            return stored_tokenizer(self.vocab_digest)
        if not self.sources:
            return trained_tokenizer(readers[0].tokenizer_text(), self.vocab_size)
        total = sum(source.weight for source in self.sources)
        spans = []
        for source, reader in zip(self.sources, readers, strict=True):
            n_bytes = max(1, int(self.vocab_size * SAMPLE_BYTES_PER_ENTRY * source.weight / total))
            spans += sample_spans(reader.tokenizer_text(), n_bytes)
        return trained_tokenizer(spans, self.vocab_size)

    def _resolve_tokenizer(self) -> hub.ResolvedSource:
        assert self.tokenizer is not None
        return hub.resolve(self.tokenizer, field="data.tokenizer", revision=self.tokenizer_revision)


def _first_token_folder(readers: list[CorpusReader]) -> TokenFolder | None:
    return next((reader for reader in readers if isinstance(reader, TokenFolder)), None)


def _others_validation(readers: list[CorpusReader], own: CorpusReader) -> list[Span]:
    """Return the validation text of the other sources, which may overlap this one, as a folder and its best part do."""
    return [span for reader in readers if reader is not own for span in reader.validation_text()]


def _without_copied_tokens(readers: list[CorpusReader], corpora: list[Corpus], separator_id: int) -> list[Corpus]:
    """Remove the copies of validation text that the readers cannot find, because one side is stored as tokens."""
    has_tokens = [isinstance(reader, StoredTokens | TokenFolder) for reader in readers]
    passages = functools.cache(lambda number: hash_passages(cast(Windows, corpora[number].validation)))
    filtered = []
    for own, (reader, corpus) in enumerate(zip(readers, corpora, strict=True)):
        numbers = [other for other in range(len(readers)) if other != own and (has_tokens[own] or has_tokens[other])]
        if isinstance(reader, StoredTokens) and reader.holds_out:  # Copies stay if the user has chosen both splits.
            numbers.append(own)
        may_probe = not isinstance(reader, StreamedText)
        filtered.append(without_passages(corpus, list(map(passages, numbers)), separator_id, may_probe=may_probe))
    return filtered


def _with_own_order(corpus: Corpus) -> Corpus:
    """Give a streamed source the order of a mixture of one."""
    if not isinstance(corpus.train, Streamed):
        return corpus
    return dataclasses.replace(corpus, train=Mixture([corpus.train], [1], corpus.validation))
