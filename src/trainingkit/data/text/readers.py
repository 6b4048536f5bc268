"""Open one source of a pretraining corpus: text, a token folder or token shards, whole or as a stream.

A source that is read whole is shuffled perfectly, and its size is exact. A streamed one starts at once, whatever its
size. Both depend only on the settings and the sizes of the files, so all hosts choose alike.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import zlib
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.units import format_bytes, format_count, format_plural
from trainingkit.core.urls import is_url
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import is_token_folder
from trainingkit.data.files import DataFile, total_bytes, unused_files_error
from trainingkit.data.read_files import note_read
from trainingkit.data.remote import fetch_files, files_key, list_files, listing_digest, location, with_versions
from trainingkit.data.sources.tokens import TokensData
from trainingkit.data.text import token_shards
from trainingkit.data.text.documents import Span
from trainingkit.data.text.holdout import MAX_VALIDATION_BYTES, VALIDATION_SHARE
from trainingkit.data.text.shard_cache import ShardCache
from trainingkit.data.text.shard_stream import ShardedWindows, Shards
from trainingkit.data.text.streams import ArrayStream, TokenStream, language_corpus, language_info, split_windows
from trainingkit.data.text.tables import without_excerpts
from trainingkit.data.text.text_shards import SAMPLED_SHARDS, TextFiles, TextSample, TextShards, read_sample
from trainingkit.data.text.token_cache import cached_tokens
from trainingkit.data.text.token_folder import MANIFEST_NAME, Split, read_manifest
from trainingkit.data.text.token_shards import ShardFormat, TokenRange, TokenShards
from trainingkit.data.text.tokenizer import load_tokenizer, vocabulary_size
from trainingkit.data.text.whole_text import (
    CorpusFiles,
    CorpusSettings,
    WholeText,
    find_corpus_files,
    lossy_tokens_warnings,
)

MIN_STREAMED_BYTES = 1 << 23
"""A smaller source takes no longer to read whole than its sample would."""
MAX_WHOLE_TEXT_BYTES = 1 << 30
"""More local text would take minutes to tokenize before the first step."""
BYTES_PER_TOKEN = 4
MAX_VALIDATION_TOKENS = MAX_VALIDATION_BYTES // BYTES_PER_TOKEN
CHECKED_TOKENS = 1 << 14


class CorpusReader(Protocol):
    """Reads one source."""

    def text_bytes(self) -> int:
        """Return the size of the training text, or an estimate."""
        ...

    def tokenizer_text(self) -> list[Span]:
        """Return training text from which a tokenizer can be trained."""
        ...

    def validation_text(self) -> list[Span]:
        """Return the validation split for `without_copies`, if it is text."""
        ...

    def open(
        self, tokenizer: Any, separator_id: int, seq_len: int, cache: ShardCache, excluded: Sequence[Span]
    ) -> Corpus:
        """Return the source's windows of `seq_len` tokens. The training split is `Streamed` if the source is.

        Args:
            excluded: The validation text of the other sources. A source of text does not train on copies of it.
        """
        ...


def choose_reader(settings: CorpusSettings, *, is_mixed: bool) -> CorpusReader:
    """Return the reader for the settings of one source. A remote one that is not streamed is downloaded.

    Args:
        is_mixed: Whether there are other sources, to which a setting may apply that this one cannot use.
    """
    paths = settings.paths()
    listings = [list_files(path, refuse_broken_links=not settings.skip_unusable) for path in paths]
    files = [file for listing in listings for file in listing]
    is_remote = any(map(is_url, paths))
    may_stream = settings.stream != "off" and total_bytes(files) > MIN_STREAMED_BYTES
    if is_remote and not may_stream:
        return choose_reader(settings.fetched(), is_mixed=is_mixed)
    streams = may_stream and (is_remote or settings.stream == "on")

    names = {file.name for file in listings[0]}
    is_folder = {MANIFEST_NAME, "tokenizer/tokenizer.json"} <= names if is_url(paths[0]) else is_token_folder(paths[0])
    if is_folder:
        return TokenFolder(settings, listings[0], streams=streams, is_mixed=is_mixed)
    if settings.tokenizer and token_shards.holds_shards(files):
        return StoredTokens(settings, listings, streams=streams)
    if streams or (may_stream and _starts_sooner_as_stream(files, settings)):
        return StreamedText(settings, find_corpus_files(settings, listings))
    settings = settings.fetched()  # Its validation text may be remote.
    return WholeText(settings, find_corpus_files(settings, listings))


def _starts_sooner_as_stream(files: list[DataFile], settings: CorpusSettings) -> bool:
    """Return whether local text is large, and has enough shards that a stream's start does not read it all anyway."""
    if total_bytes(files) <= MAX_WHOLE_TEXT_BYTES:
        return False
    return len(TextFiles(files, settings.text_options)) > SAMPLED_SHARDS


class StreamedText:
    """Text that is tokenized shard by shard during training."""

    def __init__(self, settings: CorpusSettings, files: CorpusFiles) -> None:
        self._settings = settings
        self._warnings = files.warnings
        self._train = TextFiles(_flattened(files.train), settings.text_options)
        self._validation = TextFiles(_flattened(files.validation), settings.text_options)

    def text_bytes(self) -> int:
        """Return an estimate of the size of the text."""
        return int(self._train.sizes(self._sample.ratios).sum())

    def tokenizer_text(self) -> list[Span]:
        """Return the training text of the sampled shards."""
        return self._sample.spans("train")

    def validation_text(self) -> list[Span]:
        """Return the validation text of the sampled shards."""
        return self._sample.compared_spans()

    def open(
        self, tokenizer: Any, separator_id: int, seq_len: int, cache: ShardCache, excluded: Sequence[Span]
    ) -> Corpus:
        """Tokenize the validation text, and estimate the number of training tokens."""
        sample = self._sample
        files = [*self._train.files, *self._validation.files]
        note_read(file.path for file in files if not is_url(file.path))
        shards = TextShards(self._train, sample, tokenizer, separator_id, excluded)
        validation, held_out = cached_tokens(sample.spans("validation"), tokenizer, separator_id)
        warnings = (*self._warnings, *sample.warnings, *lossy_tokens_warnings(held_out.tokens, held_out.unknown))
        tokens = self.text_bytes() * shards.tokens_per_byte
        summary = (
            f"Corpus:     {format_bytes(total_bytes(files))} in {format_plural(len(files), 'file')}, streamed; "
            f"about {format_count(tokens)} training and {format_count(held_out.tokens)} validation tokens"
        )
        info = language_info(
            f"text in {Path(self._settings.path).name}",
            listing_digest(files, held_out.crc32, shards.tokens_per_byte),
            "not stated",
            bytes_per_token=held_out.text_bytes / held_out.tokens,
            notes=(*warnings, *without_excerpts(sample.notes)),
            warnings=warnings,
            overview=(*sample.notes, summary),
        )
        return _streamed_corpus(shards, validation, seq_len, separator_id, cache, info)

    @cached_property
    def _sample(self) -> TextSample:
        return read_sample(self._train, self._validation, self._settings.validation_share)


class TokenFolder:
    """A folder from `trainingkit data build`.

    Attributes:
        section: Its settings. If it is remote, their path holds only the manifest and the tokenizer.
    """

    def __init__(self, settings: CorpusSettings, files: list[DataFile], *, streams: bool, is_mixed: bool) -> None:
        unusable = ("extra_paths",) if is_mixed else ("tokenizer", "extra_paths", "text_column", "validation_share")
        for name in unusable:
            if getattr(settings, name):
                advice = "Remove this setting, or pass the original text as --data."
                raise ConfigError(f"A token folder cannot use `data.{name}`.", field=f"data.{name}", next_step=advice)
        path = settings.local_path()
        if is_url(path):
            path = str(fetch_files([file for file in files if not token_shards.is_shard(file)]))
        validation_path = settings.local_validation_path()
        self.section = TokensData(path=path, validation_path=validation_path, seq_len=settings.seq_len).fetched()
        self.manifest = read_manifest(Path(path).expanduser())
        self._files = files
        self._streams = streams

    def text_bytes(self) -> int:
        """Return the size of the text behind the training tokens."""
        return self.manifest.train.text_bytes

    def tokenizer_text(self) -> list[Span]:
        """Return no text, because the folder has its tokenizer."""
        return []

    def validation_text(self) -> list[Span]:
        """Return no text, because the folder has only tokens."""
        return []

    def open(
        self, tokenizer: Any, separator_id: int, seq_len: int, cache: ShardCache, excluded: Sequence[Span]
    ) -> Corpus:
        """Check that the folder has this tokenizer, and open its shards."""
        own = load_tokenizer(self.section.tokenizer_folder)
        if own.get_vocab() != tokenizer.get_vocab() or self.manifest.separator_id != separator_id:
            raise DataError(
                "A token folder was built with another tokenizer or separator than the other sources have.",
                field="data.sources",
                found=location(self._files[0]).removesuffix(self._files[0].name),
                next_step="Build all token folders with the same --tokenizer.",
            )
        if self._streams:
            corpus = self._open_stream(seq_len, cache)
        else:
            corpus = self.section.model_copy(update={"seq_len": seq_len}).open()
        train = format_count(len(corpus.train) * seq_len)
        validation = format_count(len(corpus.validation) * seq_len)
        kind = "a streamed token folder" if self._streams else "a token folder"
        summary = f"Corpus:     {kind}; {train} training and {validation} validation tokens"
        return corpus.with_overview(summary)

    def _open_stream(self, seq_len: int, cache: ShardCache) -> Corpus:
        manifest = self.manifest
        section = self.section
        if section.validation_path is not None:
            advice = "Remove it to validate on the folder's own split, or set data.stream = 'off'."
            problem = "A streamed token folder cannot use `data.validation_path`."
            raise ConfigError(problem, field="data.validation_path", next_step=advice)
        note_read(file.path for file in self._files if not is_url(file.path))
        info = language_info(
            manifest.name,
            hashlib.sha256(f"streamed {manifest.model_dump_json()}".encode()).hexdigest(),
            "not stated",
            vocab_size=manifest.vocab_size,
            bytes_per_token=manifest.validation.text_bytes / max(manifest.validation.tokens, 1),
            notes=without_excerpts(manifest.notes),
        )
        validation = _read_validation(self._ranges(manifest.validation), cache)
        shards = TokenShards(self._ranges(manifest.train), check=lambda _: None)
        return _streamed_corpus(shards, validation, seq_len, manifest.separator_id, cache, info)

    def _ranges(self, split: Split) -> list[TokenRange]:
        files = {file.name: file for file in with_versions(self._files)}
        for shard in split.shards:
            if shard.file not in files or files[shard.file].n_bytes != shard.n_bytes:
                raise DataError(
                    "The token folder is damaged.",
                    field="data.path",
                    found=f"{shard.file} is missing, or does not have {shard.n_bytes} bytes",
                    next_step="Copy the folder again.",
                )
        shard_format = ShardFormat(self.manifest.numpy_dtype)
        return [TokenRange.whole(files[shard.file], shard_format, self.manifest.vocab_size) for shard in split.shards]


class StoredTokens:
    """The token shards of nanoGPT, llm.c or Megatron.

    Attributes:
        holds_out: Whether the validation split is cut from the training shards.
    """

    def __init__(self, settings: CorpusSettings, listings: list[list[DataFile]], *, streams: bool) -> None:
        files = [file for listing in listings for file in listing]
        others = [file.name for file in token_shards.other_data(files)]
        if others and not settings.skip_unusable:
            advice = "Give them their own source, or move them."
            raise unused_files_error("Other files lie beside the token shards.", others, "data.path", advice)
        self._settings = settings
        self._streams = streams
        self._listed = {file.path: file for file in files}
        splits = find_corpus_files(settings, [list(filter(token_shards.is_shard, each)) for each in listings])
        self._train = _flattened(splits.train)
        self._validation = _flattened((path, filter(token_shards.is_shard, each)) for path, each in splits.validation)
        self.holds_out = not self._validation
        self._warnings = list(splits.warnings)
        if others:
            self._warnings.append(f"Skipped {format_plural(len(others), 'file')} beside the token shards.")
        if settings.validation_path and not self._validation:
            problem = "The validation data of token shards must be token shards too."
            raise DataError(problem, field="data.validation_path", next_step="Name a .bin file, or remove the setting.")

    def text_bytes(self) -> int:
        """Return an estimate of the size of the text, for ids of 16 bits."""
        return total_bytes(self._train) // 2 * BYTES_PER_TOKEN

    def tokenizer_text(self) -> list[Span]:
        """Return no text, because the tokenizer is named."""
        return []

    def validation_text(self) -> list[Span]:
        """Return no text, because the shards have only tokens."""
        return []

    def open(
        self, tokenizer: Any, separator_id: int, seq_len: int, cache: ShardCache, excluded: Sequence[Span]
    ) -> Corpus:
        """Check the shards' format and tokenizer, and split them."""
        train, head = self._ranges(self._train, tokenizer)
        total = sum(map(len, train))
        if self._validation:
            held_out = self._ranges(self._validation, tokenizer)[0]
        else:
            share = self._settings.validation_share or min(VALIDATION_SHARE, MAX_VALIDATION_TOKENS / total)
            train, held_out = token_shards.hold_out_tokens(train, round(share * total))
        files = [*self._train, *self._validation]
        indexes = [index for file in files if not is_url(file.path) and (index := self._index(file))]
        note_read(file.path for file in (*files, *indexes) if not is_url(file.path))
        validation = _read_validation(held_out, cache) if self._streams else token_shards.joined(held_out)

        warnings = list(self._warnings)
        if separator_id not in head and self._settings.document_attention:
            warnings.append(
                f"The first {len(head):,} tokens include no {tokenizer.id_to_token(separator_id)}. Attention stays "
                "within documents only where that token ends them."
            )
        streamed = ", streamed" if self._streams else ""
        summary = (
            f"Corpus:     {format_plural(len(files), 'token shard')} of {np.dtype(train[0].format.dtype).name}"
            f"{streamed}; {format_count(sum(map(len, train)))} training and "
            f"{format_count(len(validation))} validation tokens"
        )
        text = tokenizer.decode(validation.read(0, min(len(validation), CHECKED_TOKENS)).tolist())
        info = language_info(
            f"tokens in {Path(self._settings.path).name}",
            listing_digest(files, zlib.crc32(head.data), self._streams),
            "not stated",
            bytes_per_token=max(1, len(text.encode())) / max(1, min(len(validation), CHECKED_TOKENS)),
            notes=tuple(warnings),
            warnings=tuple(warnings),
            overview=(summary,),
        )
        if self._streams:
            return _streamed_corpus(TokenShards(train, self._check), validation, seq_len, separator_id, cache, info)
        return language_corpus(token_shards.joined(train), validation, seq_len, info)

    def _ranges(self, files: list[DataFile], tokenizer: Any) -> tuple[list[TokenRange], np.ndarray]:
        """Return the tokens of each file, and the first few. A stream checks its other files when it reads them."""
        shard_format = token_shards.read_format(files[0], self._index(files[0]))
        ranges = [TokenRange.whole(file, shard_format, vocabulary_size(tokenizer)) for file in files]
        is_checked_later = self._streams and files is self._train
        if not is_checked_later:
            for each in ranges[1:]:
                self._check(each)
        head = ranges[0][:CHECKED_TOKENS]
        if self._settings.check_tokenizer:
            token_shards.check_tokenizer(head, files[0], tokenizer)
        return ranges, head

    def _check(self, tokens: TokenRange) -> None:
        token_shards.require_format(tokens, self._index(tokens.file))

    def _index(self, file: DataFile) -> DataFile | None:
        """Return Megatron's index of a shard. A local one is also found if only the shard was named."""
        path = file.path.with_suffix(".idx")
        index = self._listed.get(path)
        if index is None and not is_url(path) and path.is_file():
            index = DataFile(path.name, path, path.stat().st_size)
        return index and with_versions([index])[0]


def _flattened(pairs: Iterable[tuple[str, Iterable[DataFile]]]) -> list[DataFile]:
    return with_versions([file for _, files in pairs for file in files])


def _read_validation(ranges: Sequence[TokenRange], cache: ShardCache) -> TokenStream:
    """Return up to `MAX_VALIDATION_TOKENS` from the starts of a few ranges. One rank of a host downloads them."""
    chosen = ranges[:: math.ceil(len(ranges) / token_shards.HELD_OUT_FILES) or 1]
    count = MAX_VALIDATION_TOKENS // max(1, len(chosen))
    key = files_key([each.file for each in chosen], [(each.format, each.start, each.stop) for each in chosen], count)
    with cache.open(key, lambda _: (each[:count].astype("<u4") for each in chosen)) as file:
        return ArrayStream(np.frombuffer(file.read(), "<u4"))


def _streamed_corpus(
    shards: Shards, validation: TokenStream, seq_len: int, separator_id: int, cache: ShardCache, info: DataInfo
) -> Corpus:
    # Any token can pad, except that a run of separators would make as many documents.
    train = ShardedWindows(shards, seq_len, int(separator_id == 0), cache)
    windows = split_windows(validation, "validation", seq_len)
    counts = {"train_samples": len(train), "validation_samples": len(windows)}
    return Corpus(train, windows, dataclasses.replace(info, seq_len=seq_len, **counts))
