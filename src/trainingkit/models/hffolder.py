"""Locate a transformers model and read its configuration."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, ModelError


def model_files(path: Path, revision: str | None, files: tuple[str, ...]) -> Path:
    """Resolve `model.path` with `hub.resolve`, and report failures as ModelError like other missing models."""
    try:
        return hub.resolve(path, revision=revision, files=files, field="model.path").path
    except ConfigError as error:
        raise ModelError(
            error.problem, field=error.field, found=error.found, expected=error.expected, next_step=error.next_step
        ) from error


def model_folder(path: Path, revision: str | None = None) -> Path:
    """Return the local folder for a model folder, a file inside one, or a Hub name. Weights are not downloaded.

    Raises:
        ModelError: If the folder has no config.json, or a Hub name cannot be resolved.
    """
    folder = model_files(path, revision, hub.METADATA_FILES)
    if folder.is_file() and (folder.parent / "config.json").is_file():
        folder = folder.parent
    if (folder / "config.json").is_file():
        return folder
    is_adapter = (folder / "adapter_config.json").is_file()
    raise ModelError(
        "The model folder has no config.json." if folder.exists() else "There is no such model folder.",
        field="model.path",
        found=str(path),
        expected="a folder with the config.json of a transformers model, or a Hub name (OWNER/NAME)",
        next_step=f"This is an adapter. Pass its base model as --model, and add --set lora.adapter={path}."
        if is_adapter
        else "Check the path.",
    )


def read_config(folder: Path) -> Any:
    """Load the folder's config.json as a transformers configuration.

    Raises:
        ModelError: If transformers cannot load it.
    """
    from transformers import AutoConfig

    try:
        return AutoConfig.from_pretrained(folder, local_files_only=True)
    except (ValueError, OSError, KeyError) as error:
        raise ModelError(
            f"config.json cannot be used: {error}",
            field="model.path",
            found=str(folder),
            expected="a configuration that this version of transformers knows",
            next_step="Save the model again with transformers' save_pretrained.",
        ) from error


def bitsandbytes_format(folder: Path) -> str | None:
    """Return "nf4", "fp4" or "int8" if bitsandbytes quantized the checkpoint. This does not import transformers."""
    try:
        settings = json.loads((folder / "config.json").read_bytes())["quantization_config"]
        if settings.get("load_in_4bit"):
            return settings.get("bnb_4bit_quant_type", "fp4")
        return "int8" if settings.get("load_in_8bit") else None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):  # `read_config` reports a damaged file.
        return None


def mask_token(folder: Path, config: Any, vocab_size: int | None, *, bytes_are_tokens: bool) -> int:
    """Return the tokenizer's mask token id, or else the first id that the data does not use.

    Args:
        vocab_size: The vocabulary size of the data.
        bytes_are_tokens: Whether the data consists of raw bytes, so that the folder's tokenizer does not apply.

    Raises:
        ModelError: If no id is available.
    """
    from transformers import AutoTokenizer

    if not bytes_are_tokens:
        try:
            found = AutoTokenizer.from_pretrained(folder, local_files_only=True).mask_token_id
        except Exception:  # the tokenizer is missing, or unknown to this version of transformers
            found = None
        if found is not None and found < config.vocab_size:
            return int(found)
    if vocab_size is not None and vocab_size < config.vocab_size:
        return vocab_size
    raise ModelError(
        "Masked language modeling needs a mask token, and this model has none.",
        field="model.path",
        found=f"{folder} without a tokenizer that has a mask token; the data use all {config.vocab_size} tokens",
        expected="the model's tokenizer beside config.json, or a vocab_size above that of the data",
        next_step="Copy the tokenizer's files into the folder, or raise vocab_size in config.json.",
    )
