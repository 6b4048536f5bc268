"""The format of a token folder: numbered shards of bounded size, and a manifest.

The manifest is written last, so it marks a finished build.

    manifest.json              sizes and CRC of every file, counts, vocabulary, digest of the text
    train-00000.bin, ...       tokens, little endian, uint16 or uint32
    validation-00000.bin, ...
    tokenizer/                 the Hugging Face tokenizer that produced the tokens
"""

from __future__ import annotations

import contextlib
import os
import zlib
from pathlib import Path
from typing import IO, Literal

import numpy as np
from pydantic import Field, ValidationError

from trainingkit.core.errors import DataError
from trainingkit.core.section import Section
from trainingkit.data.files import missing_path_error

MANIFEST_NAME = "manifest.json"
DTYPES = {"uint16": "<u2", "uint32": "<u4"}
"""The shards' dtypes with their byte order."""


class FileChecksum(Section):
    """One file: its name in the folder, size and CRC-32."""

    file: str = Field(pattern=r"^(tokenizer/)?[A-Za-z0-9_][A-Za-z0-9_.-]*$")
    n_bytes: int = Field(ge=0)
    crc32: int = Field(ge=0, lt=1 << 32)


class Split(Section):
    """The counts and ordered shards of one split."""

    tokens: int = Field(ge=0)
    text_bytes: int = Field(ge=0, description="bytes of text behind the tokens")
    documents: int = Field(ge=0)
    shards: tuple[FileChecksum, ...]


class TokenManifest(Section):
    """The contents of manifest.json. It has no timestamps or absolute paths, so builds are reproducible."""

    format: Literal["trainingkit-tokens"] = "trainingkit-tokens"
    version: Literal[1] = 1
    name: str
    dtype: Literal["uint16", "uint32"]
    vocab_size: int = Field(ge=1)
    separator_id: int = Field(ge=0, description="the token after each document")
    source_sha256: str
    notes: tuple[str, ...] = ()
    tokenizer: tuple[FileChecksum, ...]
    train: Split
    validation: Split

    @property
    def numpy_dtype(self) -> str:
        """The dtype with its byte order."""
        return DTYPES[self.dtype]

    def all_files(self) -> tuple[FileChecksum, ...]:
        """Return every file of the folder except the manifest."""
        return (*self.tokenizer, *self.train.shards, *self.validation.shards)


def read_manifest(folder: Path) -> TokenManifest:
    """Read and check `folder`/manifest.json.

    Raises:
        DataError: If the folder is missing, or its manifest is invalid or absent because the build did not finish.
    """
    path = folder / MANIFEST_NAME
    if not folder.is_dir():
        raise missing_path_error(str(folder), "data.path", "a folder made by `trainingkit data build`")
    if not path.is_file():
        raise _invalid_folder_error(f"{folder} without {MANIFEST_NAME}")
    try:
        manifest = TokenManifest.model_validate_json(path.read_bytes())
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"]) or "the file"
        raise _invalid_folder_error(f"{path}: {where}: {first['msg']}") from error
    for name, split in (("train", manifest.train), ("validation", manifest.validation)):
        shard_bytes = sum(shard.n_bytes for shard in split.shards)
        if shard_bytes != split.tokens * int(manifest.numpy_dtype[-1]):
            raise _invalid_folder_error(f"{path}: {name} counts {split.tokens} tokens, its shards {shard_bytes} bytes")
    return manifest


def _invalid_folder_error(found: str) -> DataError:
    return DataError(
        "This is not a finished token folder.",
        field="data.path",
        found=found,
        expected=f"a folder with a complete {MANIFEST_NAME}, which `trainingkit data build` writes last",
        next_step="Remove the folder and build it again with `trainingkit data build`.",
    )


class ShardWriter:
    """Appends tokens to `{split}-00000.bin`, `{split}-00001.bin`, ..., and syncs each shard before starting the next.

    Args:
        folder: The output folder.
        split: "train" or "validation".
        dtype: "<u2" or "<u4".
        shard_bytes: The maximum size of a shard.
    """

    def __init__(self, folder: Path, split: str, dtype: str, shard_bytes: int) -> None:
        self._folder = folder
        self._split = split
        self._dtype = np.dtype(dtype)
        self._max_shard_tokens = max(shard_bytes // self._dtype.itemsize, 1)
        self._finished_shards: list[FileChecksum] = []
        self._handle: IO[bytes] | None = None
        self._tokens_in_shard = 0
        self._crc = 0
        self.tokens = 0

    def __enter__(self) -> ShardWriter:
        return self

    def __exit__(self, *_error: object) -> None:
        """Close a shard that a failed write left open."""
        if self._handle is not None:
            with contextlib.suppress(OSError):
                self._handle.close()

    def write(self, ids: np.ndarray) -> None:
        """Append a 1-D array of ids, which must fit the dtype."""
        assert not ids.size or (ids.min() >= 0 and ids.max() <= np.iinfo(self._dtype).max)
        while len(ids):
            part, ids = np.split(ids, [self._max_shard_tokens - self._tokens_in_shard])
            self._append_to_shard(part.astype(self._dtype).tobytes(), len(part))
            if self._tokens_in_shard == self._max_shard_tokens:
                self._finish_shard()

    def close(self) -> tuple[FileChecksum, ...]:
        """Finish the last shard, and return the size and checksum of every shard."""
        self._finish_shard()
        return tuple(self._finished_shards)

    def _shard_name(self) -> str:
        return f"{self._split}-{len(self._finished_shards):05d}.bin"

    def _append_to_shard(self, content: bytes, count: int) -> None:
        if self._handle is None:
            self._handle = open(self._folder / self._shard_name(), "wb")  # noqa: SIM115 - closed by _finish_shard
            self._crc = 0
        self._handle.write(content)
        self._crc = zlib.crc32(content, self._crc)
        self._tokens_in_shard += count
        self.tokens += count

    def _finish_shard(self) -> None:
        if self._handle is None:
            return
        self._handle.flush()
        os.fsync(self._handle.fileno())
        self._handle.close()
        self._handle = None
        n_bytes = self._tokens_in_shard * self._dtype.itemsize
        self._finished_shards.append(FileChecksum(file=self._shard_name(), n_bytes=n_bytes, crc32=self._crc))
        self._tokens_in_shard = 0
