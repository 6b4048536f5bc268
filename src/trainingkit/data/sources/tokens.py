"""kind = "tokens": a folder that `trainingkit data build` made, read through memory maps."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from trainingkit.core.errors import DataError
from trainingkit.core.files import crc32_of
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile
from trainingkit.data.read_files import note_read
from trainingkit.data.registry import SOURCES, FileSection
from trainingkit.data.text.streams import MappedFiles, language_corpus, language_info
from trainingkit.data.text.tables import without_excerpts
from trainingkit.data.text.token_folder import MANIFEST_NAME, FileChecksum, TokenManifest, read_manifest
from trainingkit.data.text.tokenizer import load_tokenizer

MAX_AUTO_CRC_BYTES = 256 * 10**6
DocumentAttention = Annotated[
    bool, Field(description="keep a decoder's attention within each document of a sample, and restart its positions")
]


@SOURCES.register("tokens")
class TokensData(FileSection):
    """Tokenized, packed text. `info.sha256` is the digest of the manifest, which holds the CRC of every file."""

    path: str = Field(min_length=1, description="a folder made by `trainingkit data build`")
    seq_len: int = Field(default=256, ge=2, description="tokens per sample")
    verify: Literal["auto", "full", "size"] = Field(
        default="auto", description="check CRCs always (full), up to 256 MB (auto) or never (size)"
    )
    document_attention: DocumentAttention = True

    def open(self) -> Corpus:
        """Check the files against the manifest and memory-map them on first use.

        Raises:
            DataError: If the folder is not a finished build, or a file is missing or damaged.
        """
        manifest, train, validation = self._read_token_folder(self.path)
        digest = hashlib.sha256((Path(self.path).expanduser() / MANIFEST_NAME).read_bytes())
        evaluated = [manifest.validation]
        if self.validation_path is not None:
            other, *parts = self._read_token_folder(self.validation_path)
            self._check_same_tokenizer(self.validation_path)
            train, validation, evaluated = train + validation, parts[0] + parts[1], [other.train, other.validation]
            digest.update(other.model_dump_json().encode())
        info = language_info(
            manifest.name,
            digest.hexdigest(),
            "not stated",
            vocab_size=manifest.vocab_size,
            bytes_per_token=sum(each.text_bytes for each in evaluated) / max(sum(each.tokens for each in evaluated), 1),
            notes=without_excerpts(manifest.notes),
            document_end_id=manifest.separator_id if self.document_attention else None,
        )
        streams = [MappedFiles(files, dtype=manifest.numpy_dtype) for files in (train, validation)]
        return language_corpus(streams[0], streams[1], self.seq_len, info)

    @property
    def tokenizer_folder(self) -> Path:
        """The folder of the tokenizer that produced the tokens."""
        return Path(self.path).expanduser() / "tokenizer"

    def _read_token_folder(self, path: str) -> tuple[TokenManifest, list[DataFile], list[DataFile]]:
        folder = Path(path).expanduser()
        manifest = read_manifest(folder)
        note_read([folder / MANIFEST_NAME, *(folder / each.file for each in manifest.all_files())])
        is_small = sum(each.n_bytes for each in manifest.all_files()) <= MAX_AUTO_CRC_BYTES
        for each in manifest.all_files():
            _check_file(folder / each.file, each, self.verify == "full" or (self.verify == "auto" and is_small))
        train, validation = (
            [DataFile(shard.file, folder / shard.file, shard.n_bytes) for shard in split.shards]
            for split in (manifest.train, manifest.validation)
        )
        return manifest, train, validation

    def _check_same_tokenizer(self, path: str) -> None:
        training_vocab = load_tokenizer(self.tokenizer_folder).get_vocab()
        if training_vocab != load_tokenizer(Path(path).expanduser() / "tokenizer").get_vocab():
            raise DataError(
                "The validation tokens were built with a different tokenizer than the training tokens.",
                field="data.validation_path",
                found=path,
                next_step=f"Rebuild them with --tokenizer {self.tokenizer_folder}.",
            )


def _check_file(path: Path, expected: FileChecksum, with_crc: bool) -> None:
    size = path.stat().st_size if path.is_file() else None
    if size is None:
        raise _damaged_error(f"{path} is missing", expected)
    if size != expected.n_bytes:
        raise _damaged_error(f"{path} has {size} bytes", expected)
    if with_crc and (crc := crc32_of(path)) != expected.crc32:
        raise _damaged_error(f"{path} has CRC-32 {crc:08x}", expected)


def _damaged_error(found: str, expected: FileChecksum) -> DataError:
    return DataError(
        "The token folder is damaged.",
        field="data.path",
        found=found,
        expected=f"{expected.n_bytes} bytes with CRC-32 {expected.crc32:08x}",
        next_step="Copy the folder again, or build it again with `trainingkit data build`.",
    )
