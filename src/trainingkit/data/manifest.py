"""The manifest of a token folder. It is written last, so it marks a finished build.

manifest.json              sizes and CRC of every file, counts, vocabulary, digest of the text
train-00000.bin, ...       tokens, little endian, uint16 or uint32
validation-00000.bin, ...
tokenizer/                 the Hugging Face tokenizer that produced the tokens
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from pydantic import Field, ValidationError

from trainingkit.core.errors import DataError
from trainingkit.core.section import Section
from trainingkit.data.files import missing_path_error

MANIFEST_NAME = "manifest.json"
DTYPES = {"uint16": "<u2", "uint32": "<u4"}
"""The shards' dtypes with their byte order."""


class FileSum(Section):
    """One file: its name in the folder, size and CRC-32."""

    file: str = Field(pattern=r"^(tokenizer/)?[A-Za-z0-9_][A-Za-z0-9_.-]*$")
    n_bytes: int = Field(ge=0)
    crc32: int = Field(ge=0, lt=1 << 32)


class Split(Section):
    """The counts and ordered shards of one split."""

    tokens: int = Field(ge=0)
    text_bytes: int = Field(ge=0, description="bytes of text behind the tokens")
    documents: int = Field(ge=0)
    shards: tuple[FileSum, ...]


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
    tokenizer: tuple[FileSum, ...]
    train: Split
    validation: Split

    @property
    def numpy_dtype(self) -> str:
        """The dtype with its byte order."""
        return DTYPES[self.dtype]

    def all_files(self) -> tuple[FileSum, ...]:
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
        held = sum(shard.n_bytes for shard in split.shards)
        if held != split.tokens * int(manifest.numpy_dtype[-1]):
            raise _invalid_folder_error(f"{path}: {name} counts {split.tokens} tokens, its shards {held} bytes")
    return manifest


def _invalid_folder_error(found: str) -> DataError:
    return DataError(
        "This is not a finished token folder.",
        field="data.path",
        found=found,
        expected=f"a folder with a complete {MANIFEST_NAME}, which `trainingkit data build` writes last",
        next_step="Remove the folder and build it again with `trainingkit data build`.",
    )
