"""The registry of data sources, and the base classes of their settings.

A new kind of data is a new file in `trainingkit.data.sources`. It subclasses `DataSection`, `FileSection` if it reads
files, or `HubDatasetSection` if its `path` may also name a dataset on the Hugging Face Hub.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.registry import Registry
from trainingkit.core.section import Section
from trainingkit.core.textfile import codec_name
from trainingkit.core.url_files import check_bucket_url
from trainingkit.core.urls import as_url, is_url
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile, digest_files
from trainingkit.data.read_files import note_read
from trainingkit.data.remote import fetch_whole
from trainingkit.data.rows import is_table

PLAIN_WINDOW_LEN = 256
"""The default length of a window of running text, for every kind of data but "auto" with a tokenizer."""
Encoding = Annotated[
    str,
    AfterValidator(codec_name),
    Field(description="encoding of files without a byte-order mark, such as 'gbk'"),
]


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

    @property
    def window_len(self) -> int:
        """The length of the windows into which `open` cuts running text."""
        return getattr(self, "seq_len", None) or PLAIN_WINDOW_LEN

    def pinned(self) -> Self:
        """Return these settings with the revision of a Hub dataset resolved to a commit."""
        return self

    def fetched(self) -> Self:
        """Return these settings with each URL replaced by the path of its copy in the cache."""
        return self

    def open(self) -> Corpus:
        """Open the data without a pretrained model's preprocessing, which `trainingkit.tasks.open_corpus` adds."""
        raise NotImplementedError(type(self).__name__)


class FileSection(DataSection):
    """The settings of a source that reads files."""

    path: str
    validation_path: str | None = Field(
        default=None,
        min_length=1,
        description="validation data in the format of `path`; nothing is then held out",
    )
    skip_unusable: bool = Field(default=False, description="skip unusable data, even if it exceeds 2%")
    truncate: bool = Field(default=False, description="cut rows that are too long, also if over 2% of them are")

    @model_validator(mode="after")
    def _refuse_secrets_in_urls(self) -> Self:
        for path in (self.path, self.validation_path, *(getattr(self, "extra_paths", None) or ())):
            if path and is_url(path):
                check_bucket_url(path, field="data.path")
        return self

    def fetched(self) -> Self:
        """Return these settings with each URL replaced by the path of its copy in the cache."""
        update: dict[str, object] = {}
        if is_url(self.path):
            subset = getattr(self, "subset", None)
            update["path"] = fetch_whole(f"{as_url(self.path)}/{subset}" if subset else self.path)
            update |= {"subset": None} if subset else {}
        if self.validation_path:
            update["validation_path"] = fetch_whole(self.validation_path, field="data.validation_path")
        if extra_paths := getattr(self, "extra_paths", None):
            update["extra_paths"] = [fetch_whole(path) for path in extra_paths]
        return self.model_copy(update=update)

    def digest(self, *groups: Sequence[DataFile]) -> str:
        """Return the digest of the training files and any validation files, and note that they are read.

        A single file may have a different name on each host, so its name is excluded. Plain preprocessing includes it.
        """
        note_read(file.path for group in groups for file in group)
        unnamed = self.preprocessing != "plain"
        return digest_files(
            [replace(f, name="") if unnamed and len(group) == 1 else f for group in groups for f in group]
        )


SOURCES: Registry[type[DataSection]] = Registry("data source", "trainingkit.data.sources")


class HubDatasetSection(FileSection):
    """A local path or a Hub dataset. Its files are downloaded as they are; dataset scripts never run."""

    revision: str | None = Field(default=None, description="branch, tag or commit of a Hub dataset; a run records it")
    validation_revision: str | None = Field(default=None, description="like `revision`, for `validation_path`")
    subset: str | None = Field(default=None, description="read only this subfolder, such as one configuration")
    encoding: Encoding = "utf-8"

    def pinned(self) -> Self:
        """Return these settings with the revision of a Hub dataset resolved to a commit."""
        commits: dict[str, str | None] = {}
        if _is_on_hub(self.path, self.revision) and not hub.is_commit(self.revision):
            commits["revision"] = self._download().commit
        if not hub.is_commit(self.validation_revision) and (validation := self._download_validation()):
            commits["validation_revision"] = validation.commit
        return self.model_copy(update=commits)

    def local_validation_path(self) -> str | None:
        """Return the location of `validation_path` on this machine, downloading a Hub dataset if necessary."""
        resolved = self._download_validation()
        return str(resolved.path) if resolved else self.validation_path

    def local_path(self) -> str:
        """Return the location of the data on this machine, downloading a Hub dataset if necessary."""
        if _is_on_hub(self.path, self.revision):
            return str(self._download().path / (self.subset or ""))
        if self.revision is not None:
            raise ConfigError(
                "`data.revision` applies only to a dataset on the Hub.",
                field="data.revision",
                found=f"{self.revision!r} with the local path {self.path}",
                next_step="Remove data.revision, or set data.path to OWNER/NAME.",
            )
        return str(Path(self.path) / self.subset) if self.subset else self.path

    def _download_validation(self) -> hub.ResolvedSource | None:
        # The path may be replaced by a local one on resume, so a recorded revision does not make it a Hub name.
        name, revision = self.validation_path, self.validation_revision
        if name is None or not _is_on_hub(name, None):
            return None
        return hub.resolve(name, field="data.validation_path", revision=revision, files=["*"], repo_type="dataset")

    def _download(self) -> hub.ResolvedSource:
        files = [f"{self.subset}/*" if self.subset else "*"]
        return hub.resolve(self.path, field="data.path", revision=self.revision, files=files, repo_type="dataset")


def _is_on_hub(name: str, revision: str | None) -> bool:
    if not hub.is_hub_name(name, revision):
        return False
    # A mistyped local path such as data/chats.jsonl must be reported as missing, not looked up on the Hub.
    path = user_path(name)
    return revision is not None or not (path.parent.exists() or is_table(path) or path.suffix == ".txt")
