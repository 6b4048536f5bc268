"""The settings of `[[data.sources]]`, their short form `WEIGHT:PATH`, and the corpus that their mixture gives."""

from __future__ import annotations

import glob
import hashlib
import re
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any

from pydantic import Field, SerializerFunctionWrapHandler, field_validator, model_serializer

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.section import Section
from trainingkit.core.url_files import check_bucket_url
from trainingkit.core.urls import is_url
from trainingkit.data.contract import Corpus
from trainingkit.data.mixture import Mixture, Streamed
from trainingkit.data.text.streams import language_info

_WEIGHTED_PATH = re.compile(r"(-?[0-9]*\.?[0-9]+)%?:(.+)", re.DOTALL)
_SUMMARY = "Corpus:     "


class WeightedSource(Section):
    """One table of `[[data.sources]]`. The other settings of `[data]` apply to all sources."""

    path: str = Field(min_length=1)
    weight: float = Field(gt=0, le=1e18)
    name: str | None = Field(default=None, pattern=r"^[\w.-]+$")
    validation_path: str | None = Field(default=None, min_length=1)
    text_column: str | None = None
    subset: str | None = None
    revision: str | None = None
    validation_revision: str | None = None

    @field_validator("path", "validation_path")
    @classmethod
    def _refuse_secrets_in_urls(cls, path: str | None) -> str | None:
        return check_bucket_url(path, field="data.sources") if path and is_url(path) else path

    @model_serializer(mode="wrap")
    def _omit_unset_keys(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {key: value for key, value in dump(self).items() if value is not None}  # TOML has no null.


def split_weight(path: object) -> tuple[float, str] | None:
    """Return the weight and the path of `WEIGHT:PATH`, or None if this is a plain path."""
    match = _WEIGHTED_PATH.fullmatch(path) if isinstance(path, str) else None
    if match is None or user_path(match[0]).exists():
        return None
    return float(match[1]), match[2]


def with_sources(table: dict[str, Any]) -> dict[str, Any]:
    """Return a [data] table with `sources` in place of paths in the form `WEIGHT:PATH`, if it has any.

    A corpus also reads token folders, so `kind = "tokens"` becomes "corpus" for sources, a URL or a tokenizer.
    """
    table = _with_weights_apart(table)
    needs_corpus = "sources" in table or "tokenizer" in table or is_url(str(table.get("path")))
    if table.get("kind") == "tokens" and needs_corpus:
        return {key: value for key, value in table.items() if key != "verify"} | {"kind": "corpus"}
    if "sources" in table and table.get("kind") != "corpus":
        raise ConfigError(
            "Only pretraining can weight its data.",
            field="data.sources",
            found=f"data.kind = {table.get('kind')!r}",
            next_step="Use the recipe pretrain or cluster, or data.kind = 'corpus'. Otherwise, remove the weights.",
        )
    return table


def named_paths(table: Mapping[str, Any]) -> list[str]:
    """Return all paths and URLs of training and validation data in a [data] table."""
    paths = [table.get("path"), table.get("validation_path"), *(table.get("extra_paths") or ())]
    paths += [path for source in table.get("sources") or () for path in named_paths(source)]
    return [str(path) for path in paths if path]


def _with_weights_apart(table: dict[str, Any]) -> dict[str, Any]:
    given = table.get("path")
    paths = given if isinstance(given, list) else [given]
    pairs = [pair for pair in map(split_weight, paths) if pair]
    if not pairs:
        return table
    if len(pairs) < len(paths):
        raise ConfigError(
            "Only some of the data paths have a weight.",
            field="data.path",
            next_step="Give each one a weight, as in: --data 70:web/ --data 30:code/",
        )
    others = {key: value for key, value in table.items() if key not in ("path", "extra_paths")}
    return others | {"sources": [{"path": path, "weight": weight} for weight, path in pairs]}


def with_names(sources: Sequence[WeightedSource]) -> list[WeightedSource]:
    """Name each source that has no name after its path, with a number if the name is taken."""
    taken = [source.name for source in sources if source.name]
    if len(set(taken)) < len(taken):
        raise ValueError("sources with different names")
    named = []
    for number, source in enumerate(sources, start=1):
        name = source.name
        if name is None:
            name = _name_of(source.subset or source.path)
            while name in taken:
                name += f"-{number}"
            taken.append(name)
        named.append(source.model_copy(update={"name": name}))
    return named


def _name_of(path: str) -> str:
    parts = [part for part in PurePosixPath(path).parts if not glob.has_magic(part)]
    return re.sub(r"[^\w-]+", "-", parts[-1].partition(".")[0] if parts else "").strip("-") or "data"


def mix_corpora(sources: Sequence[WeightedSource], corpora: Sequence[Corpus]) -> Corpus:
    """Return the mixture of the sources' corpora. Its validation split lists theirs one after another."""
    weights = [source.weight for source in sources]
    validation = Mixture([corpus.validation for corpus in corpora], weights)
    is_streamed = any(isinstance(corpus.train, Streamed) for corpus in corpora)
    train = Mixture([corpus.train for corpus in corpora], weights, validation if is_streamed else None)
    entries = []
    overview: list[str] = []
    notes: list[str] = []
    warnings: list[str] = []
    bytes_per_token = 0.0
    for source, corpus in zip(sources, corpora, strict=True):
        info = corpus.info
        share = source.weight / sum(weights)
        counts = {"train_samples": info.train_samples, "validation_samples": info.validation_samples}
        entries.append({"name": source.name, "share": share, **counts})
        label = f"Source:     {source.name}, {100 * share:.3g}%: "
        overview += [
            line.replace(_SUMMARY, label) if _SUMMARY in line else f"{source.name}: {line}" for line in info.overview
        ]
        notes += [f"{source.name}: {note}" for note in info.notes]
        warnings += [f"{source.name}: {warning}" for warning in info.warnings]
        bytes_per_token += share * (info.bytes_per_token or 0)
    info = language_info(
        f"a mixture of {', '.join(str(source.name) for source in sources)}",
        hashlib.sha256(repr([train.units, [corpus.info.sha256 for corpus in corpora]]).encode()).hexdigest(),
        "not stated",
        train_samples=len(train),
        validation_samples=len(validation),
        seq_len=corpora[0].info.seq_len,
        bytes_per_token=bytes_per_token,
        sources=tuple(entries),
        overview=tuple(overview),
        notes=tuple(notes),
        warnings=tuple(warnings),
    )
    return Corpus(train, validation, info)
