"""The registry of data sources: a new kind of data is a new file in `trainingkit.data.sources`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

from pydantic import Field

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section
from trainingkit.data.contract import Corpus
from trainingkit.data.digest import digest_files
from trainingkit.data.files import DataFile


class DataSection(Section):
    """The settings of a recipe's [data] table. Each entry of SOURCES is a subclass."""

    preprocessing: Literal["model", "plain"] = Field(
        default="model",
        description="'model': use a pretrained model's tokenizer or image processor; 'plain': use bytes as tokens and "
        "normalize images with `mean` and `std`",
    )
    per_host: bool = Field(
        default=False, description="each host trains on its own data; by default all hosts must have the same data"
    )

    def pinned(self) -> Self:
        """Return these settings with the revision of a Hub dataset resolved to a commit."""
        return self

    def open(self) -> Corpus:
        """Open the data without a pretrained model's preprocessing, which `trainingkit.tasks.open_corpus` adds."""
        raise NotImplementedError(type(self).__name__)

    @classmethod
    def example(cls, folder: Path) -> dict[str, Any]:
        """Write a tiny dataset into `folder` and return the settings that open it.

        `tests/data/test_source_contract.py` opens it.
        """
        return {}


class FileSection(DataSection):
    """The settings of a source that reads files."""

    OLDER_DEFAULTS: ClassVar = {"preparation": 1}

    path: str
    validation_path: str | None = Field(
        default=None,
        min_length=1,
        description="validation data in the format of `path`; nothing is then held out",
    )
    preparation: int = Field(
        default=2,
        ge=1,
        le=2,
        description="version of the rules that turn chats and text rows into samples; older runs resume with 1",
    )

    def digest(self, *groups: Sequence[DataFile]) -> str:
        """Return the digest of the training files and any validation files.

        A single file may have a different name on each host, so its name is excluded. Plain preprocessing includes
        it, because snapshots of earlier releases store that digest.
        """
        unnamed = self.preprocessing != "plain"
        return digest_files(
            [replace(f, name="") if unnamed and len(group) == 1 else f for group in groups for f in group]
        )


SOURCES: Registry[type[DataSection]] = Registry("data source", "trainingkit.data.sources")
