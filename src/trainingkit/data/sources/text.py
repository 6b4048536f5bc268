"""kind = "text": text files and tables of any size. Without a pretrained tokenizer, UTF-8 bytes are the tokens."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path

from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile, find_files, sampled_digest_notes, without_files
from trainingkit.data.registry import SOURCES, Encoding, FileSection
from trainingkit.data.splits import MIN_FILES_TO_SPLIT, split_by_name
from trainingkit.data.text.conversion import TextOptions, convert_files
from trainingkit.data.text.documents import Span, split_documents, whole_files
from trainingkit.data.text.named_splits import group_by_split
from trainingkit.data.text.streams import (
    FILE_SEPARATOR,
    MappedFiles,
    StreamSlice,
    TokenStream,
    byte_corpus_info,
    language_corpus,
)
from trainingkit.data.text.tables import without_excerpts


@SOURCES.register("text")
class TextData(FileSection):
    """Memory-mapped files, concatenated with a NUL byte after each.

    Compressed files, tables and other encodings are converted first; see `trainingkit.data.text.conversion`. With 20
    or more files, whole files are held out for validation. With fewer, the end of the text is.
    """

    path: str = Field(min_length=1, description="a file, a folder or a glob of text files")
    extra_paths: list[str] | None = Field(default=None, description="more paths, read after `path`")
    seq_len: int | None = Field(
        default=None,
        ge=2,
        description="maximum tokens per sample; default: 256 for running text, and for rows what fits the model's "
        "context and the memory",
    )
    validation_share: float = Field(default=0.05, gt=0, lt=1, description="fraction held out for validation")
    text_column: str | None = Field(default=None, description="column to read from tables; default: detected")
    encoding: Encoding = "utf-8"
    raw: bool = Field(default=False, description="use the bytes of every file as tokens, without any conversion")

    def open(self) -> Corpus:
        """Find the text files, which are memory-mapped on first use.

        Raises:
            DataError: If the files are missing or unreadable, or a split is shorter than one sample.
        """
        files, held_out, info = self._find_files()
        if held_out:
            train, validation = (MappedFiles(each, separator=FILE_SEPARATOR) for each in (files, held_out))
        else:
            train, validation = _split_into_streams(files, self.validation_share)
        return language_corpus(train, validation, self.window_len, info)

    def documents(self) -> tuple[list[Span], list[Span], DataInfo]:
        """Return the training and validation documents for a tokenizer, and their metadata."""
        files, held_out, info = self._find_files()
        if held_out:
            return whole_files(files), whole_files(held_out), info
        return *split_documents(files, self.validation_share), info

    def _find_files(self) -> tuple[list[DataFile], list[DataFile], DataInfo]:
        paths = [(self.path, "data.path"), *((path, "data.extra_paths") for path in self.extra_paths or ())]
        find = partial(find_files, refuse_broken_links=not self.skip_unusable)
        excluded: set[DataFile] = set()
        if self.validation_path is not None:
            # Compare the original files, because a file and a link to it are converted separately.
            originals = [file for path, field in paths for file in find_files(path, field=field)[0]]
            validation, _ = find_files(self.validation_path, field="data.validation_path")
            excluded = set(originals) - set(without_files(originals, validation))
        files, held_out, notes, warnings = [], [], (), ()
        for path, field in paths:
            found, file_notes = find(path, field=field)
            train, named = [file for file in found if file not in excluded], []
            if not self.raw and train:
                splits = group_by_split(train, skip_unusable=self.skip_unusable)
                train = splits.train if splits.holds_out_files else train
                named = splits.validation
                warnings += tuple(splits.warnings)
            for split, originals in ((files, train), (held_out, [] if self.validation_path else named)):
                more, more_notes, more_warnings = self._convert(originals, path, field)
                split.extend(more)
                notes, warnings = notes + more_notes, warnings + more_warnings
            notes += file_notes
        if self.validation_path is not None:
            found, file_notes = find(self.validation_path, field="data.validation_path")
            held_out, more_notes, more_warnings = self._convert(found, self.validation_path, "data.validation_path")
            notes, warnings = notes + more_notes + file_notes, warnings + more_warnings
            files = without_files(files, held_out)
        digest = self.digest(files, held_out)
        name = f"text in {Path(self.path).name or self.path}"
        info = byte_corpus_info(
            name, digest, "not stated", (*warnings, *without_excerpts(notes), *sampled_digest_notes(files + held_out))
        )
        return files, held_out, dataclasses.replace(info, warnings=tuple(dict.fromkeys(warnings)), overview=notes)

    def _convert(
        self, files: list[DataFile], path: str, field: str
    ) -> tuple[list[DataFile], tuple[str, ...], tuple[str, ...]]:
        if self.raw or not files:
            return files, (), ()
        return convert_files(files, path, TextOptions(self.text_column, self.encoding, self.skip_unusable), field=field)


def _split_into_streams(files: list[DataFile], share: float) -> tuple[TokenStream, TokenStream]:
    if len(files) >= MIN_FILES_TO_SPLIT:
        train, validation = split_by_name(files, [file.name for file in files], share)
        return MappedFiles(train, separator=FILE_SEPARATOR), MappedFiles(validation, separator=FILE_SEPARATOR)
    stream = MappedFiles(files, separator=FILE_SEPARATOR)
    border = len(stream) - round(len(stream) * share)
    return StreamSlice(stream, 0, border), StreamSlice(stream, border, len(stream))
