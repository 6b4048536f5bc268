"""kind = "auto": any supported file, folder or Hub dataset, with the task inferred from the model and the columns."""

from __future__ import annotations

from dataclasses import replace
from functools import partial, reduce
from typing import Any, Literal, Self

from pydantic import Field, field_validator

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.data.contract import Corpus
from trainingkit.data.dataset_files import DatasetFiles, find_dataset_files
from trainingkit.data.files import without_files
from trainingkit.data.images.settings import ImageSettings
from trainingkit.data.registry import SOURCES, DataSection, HubDatasetSection

TOKENIZER_SETTINGS = (
    "target_column",
    "system_column",
    "text_pair_column",
    "chat_template",
    "chat_template_kwargs",
    "tokenizer",
    "added_tokens",
    "special_tokens",
    "max_rows",
)
BUILTIN_TEMPLATES = ("chatml", "none")
SpecialToken = Literal["bos_token", "eos_token", "pad_token", "unk_token", "sep_token", "cls_token", "mask_token"]


@SOURCES.register("auto")
class AutoData(ImageSettings, HubDatasetSection):
    """Data for fine-tuning. `trainingkit.tasks` prepares it with the model's tokenizer or image processor."""

    path: str = Field(min_length=1, description="a file, a folder, a glob, or OWNER/NAME of a Hub dataset")
    extra_paths: list[str] | None = Field(default=None, description="more paths, read after `path`")
    max_rows: int | None = Field(
        default=None, ge=1, description="read only this many rows of the training tables; text only"
    )
    task: str = Field(default="auto", description="a task such as 'sft'; 'auto' infers it from the model and columns")
    seq_len: int | None = Field(
        default=None,
        ge=2,
        description="maximum tokens per sample; default: for rows, what fits the model's context and the memory; for "
        "running text, 1024, or 256 without a tokenizer",
    )
    validation_share: float = Field(default=0.05, gt=0, lt=1, description="fraction held out if there is no such split")
    text_column: str | None = Field(
        default=None,
        description="column with the text, prompt or conversation, or a format string such as '{context} {question}'",
    )
    text_pair_column: str | None = Field(default=None, description="column with the second text of a classified pair")
    target_column: str | None = Field(default=None, description="column or format string with the answer or target")
    system_column: str | None = Field(default=None, description="column or format string with a chat's system prompt")
    label_column: str | None = Field(default=None, description="column with the class")
    tokenizer: str | None = Field(default=None, description="folder or Hub name of a tokenizer; default: the model's")
    tokenizer_revision: str | None = Field(default=None, description="Hub revision of `tokenizer`; a run records it")
    chat_template: str | None = Field(
        default=None,
        description="replaces the model's template: 'chatml', a Jinja file, or another model's folder or Hub name; "
        "'none' concatenates the messages",
    )
    chat_template_revision: str | None = Field(default=None, description="Hub revision of `chat_template`")
    chat_template_kwargs: dict[str, Any] | None = Field(
        default=None, description="variables of the chat template, such as {enable_thinking = false}"
    )
    added_tokens: list[str] | None = Field(default=None, description="tokens to add; their embeddings are trained")
    special_tokens: dict[SpecialToken, str] | None = Field(
        default=None, description="special tokens to set, such as {pad_token = '<pad>'}; new ones are added"
    )
    document_attention: bool = Field(
        default=True, description="as for kind = 'tokens', if a model without a tokenizer reads a token folder"
    )

    @field_validator("added_tokens", mode="before")
    @classmethod
    def _split_comma_separated_tokens(cls, tokens: Any) -> Any:
        return [token.strip() for token in tokens.split(",")] if isinstance(tokens, str) else tokens

    @field_validator("added_tokens", "special_tokens")
    @classmethod
    def _refuse_empty_tokens(cls, tokens: Any) -> Any:
        if tokens and not all(tokens.values() if isinstance(tokens, dict) else tokens):
            raise ValueError("tokens that are not empty")
        return tokens

    @field_validator("chat_template_kwargs")
    @classmethod
    def _read_booleans(cls, variables: dict[str, Any] | None) -> dict[str, Any] | None:
        """Convert strings such as "False" to booleans, because a chat template would treat them as true."""
        return variables and {
            name: value == "True" if value in ("True", "False") else value for name, value in variables.items()
        }

    def pinned(self) -> Self:
        """Return these settings with the Hub revisions of the dataset, tokenizer and template resolved to commits."""
        commits: dict[str, str | None] = {}
        if self.tokenizer is not None and not hub.is_commit(self.tokenizer_revision):
            resolved = hub.resolve(self.tokenizer, field="data.tokenizer", revision=self.tokenizer_revision)
            commits["tokenizer_revision"] = resolved.commit
        if not hub.is_commit(self.chat_template_revision) and (template := self.template_source()):
            commits["chat_template_revision"] = template.commit
        return super().pinned().model_copy(update=commits)

    def template_source(self) -> hub.ResolvedSource | None:
        """Locate the file or model that `chat_template` names, downloading its tokenizer if it is on the Hub."""
        name = self.chat_template
        if name is None or name.lower() in BUILTIN_TEMPLATES:
            return None
        if "/" not in name or name.endswith((".jinja", ".jinja2", ".j2", ".txt", ".json")):
            return hub.ResolvedSource(user_path(name))
        return hub.resolve(name, field="data.chat_template", revision=self.chat_template_revision)

    def open(self) -> Corpus:
        """Open the data for a model without a tokenizer or image processor: as bytes, stored tokens or pixels."""
        for name in TOKENIZER_SETTINGS:
            if getattr(self, name) is not None:
                raise ConfigError(
                    f"`data.{name}` requires a transformers model with a tokenizer.",
                    field=f"data.{name}",
                    found=getattr(self, name),
                    next_step=f"Use model.kind = 'hf' with data.preprocessing = 'model', or remove data.{name}.",
                )
        return self.plain_section(self.files()).open()

    def files(self) -> DatasetFiles:
        """Find the files, downloading a Hub dataset if necessary."""
        validation = self.local_validation_path()
        paths = [self.local_path(), *(self.extra_paths or ())]
        find = partial(find_dataset_files, encoding=self.encoding, skip_unusable=self.skip_unusable)
        files = reduce(DatasetFiles.join, (find(path, validation) for path in paths))
        train = without_files(list(files.train), files.validation)  # One of the paths may be the validation file.
        return replace(files, train=train, joined=[file for file in files.joined if file in train[1:]])

    def plain_section(self, files: DatasetFiles) -> DataSection:
        """Resolve `kind = "auto"` to the settings of the data source that reads these files, such as "text"."""
        values = self.model_dump(exclude={"revision", "subset"})
        values |= {"path": files.path, "validation_path": self.local_validation_path()}
        kind = "text" if files.layout == "tables" else files.layout
        if files.image_column is not None:
            label = self.label_column or files.find_column("label", "labels", "class")
            kind, values = "hf", values | {"image_column": files.image_column, "label_column": label}
        elif kind != "images":
            self.refuse_image_settings()
        source = SOURCES.get(kind)
        return source.model_validate({key: values[key] for key in source.model_fields if values.get(key) is not None})
