"""Prepare an export: create its output folder, round the weights, and save LoRA adapters."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import nn

from trainingkit.core.errors import ModelError
from trainingkit.models.deferred import materialize_parameter
from trainingkit.models.lora import to_peft_model
from trainingkit.models.model_folder import read_config

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_MODEL_CONFIG = "model_config.json"
"""The model's configuration next to an adapter. If it were named config.json, transformers would expect all weights."""


def check_exportable(model: nn.Module) -> None:
    """Raise ModelError unless the model comes from transformers or peft."""
    if not hasattr(model, "save_pretrained"):
        raise ModelError(
            "Only models from transformers can be exported in its format.",
            field="model.kind",
            found=type(model).__name__,
            expected="a model of kind 'llama' or 'hf'",
            next_step="Read the tensors from the safetensors files in RUN/snapshots/step-*/.",
        )


@contextlib.contextmanager
def output_folder(folder: Path) -> Generator[Path]:
    """Create the export folder, and yield a hidden one of the same name, whose files move there on success.

    A failure thus removes the partial export, and nothing that the user has put into the folder meanwhile.

    Raises:
        ModelError: If the folder is not empty or cannot be written.
    """
    try:
        existed = folder.exists()
        if existed and not folder.is_dir():
            advice = "Choose a new or empty folder."
            raise ModelError("The output is an existing file.", field="--output", found=str(folder), next_step=advice)
        if existed and any(folder.iterdir()):
            raise ModelError(
                "The output folder is not empty.",
                field="--output",
                found=str(folder),
                expected="a new or empty folder",
                next_step="Choose another folder, or remove this one.",
            )
        folder.mkdir(parents=True, exist_ok=existed)
        try:
            with tempfile.TemporaryDirectory(dir=folder, prefix=".partial-") as hidden:
                staging = Path(hidden, folder.resolve().name)
                staging.mkdir()
                yield staging
                _use_default_permissions(staging)
                for path in list(staging.iterdir()):
                    path.rename(folder / path.name)
        except BaseException:
            if not (existed or any(folder.iterdir())):
                folder.rmdir()
            raise
    except (OSError, SafetensorError) as error:
        raise ModelError(
            f"The model cannot be written: {getattr(error, 'strerror', None) or error}.",
            field="--output",
            found=str(folder),
            expected="a writable folder with enough free space",
            next_step="Choose another folder, or free up disk space.",
        ) from error


def _use_default_permissions(folder: Path) -> None:
    """Give weight files the mode of any new file in the folder. safetensors makes them private to their owner."""
    probe = folder / ".permissions"
    probe.touch()
    for path in folder.rglob("*.safetensors"):
        with contextlib.suppress(OSError):  # Some file systems have no modes.
            shutil.copymode(probe, path)
    probe.unlink()


@contextlib.contextmanager
def patched_view(folder: Path, patches: dict[str, dict[str, Any]]) -> Generator[Path]:
    """Yield a temporary folder that links to the files in `folder`, except for the JSON files given in `patches`."""
    with tempfile.TemporaryDirectory() as scratch:
        view = Path(scratch, folder.resolve().name)
        for path in (path for path in folder.rglob("*") if path.is_file()):
            link = view / path.relative_to(folder)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(path.resolve())
        for name, values in patches.items():
            (view / name).unlink(missing_ok=True)
            (view / name).write_text(json.dumps(values, indent=2) + "\n", encoding="utf-8")
        yield view


def dtype_name(dtype: torch.dtype) -> str:
    """Return the key of `dtype` in `DTYPES`."""
    return next(name for name, known in DTYPES.items() if known == dtype)


def round_parameters(parameters: list[nn.Parameter], dtype: str) -> None:
    """Round parameters to values that `dtype` represents, without changing their own dtype.

    Each parameter gets new storage, so a caller that holds its previous `data` can restore the exact values.

    Raises:
        ModelError: If a value overflows.
    """
    for parameter in parameters:
        rounded = parameter.data.to(DTYPES[dtype])
        if rounded.isinf().any() and not parameter.isinf().any():
            raise ModelError(
                f"Some weights overflow {dtype}.",
                field="--dtype",
                found=f"a magnitude of {parameter.data.abs().max().item():g}",
                next_step="Export with --dtype bf16 or --dtype fp32.",
            )
        parameter.data = rounded.to(parameter.dtype)


def restore_inference_config(model: Any, base: Path | None) -> None:
    """Re-enable the KV cache, which training disables, unless the pretrained model in `base` had it disabled."""
    enabled = base is None or getattr(read_config(base).get_text_config(), "use_cache", True)
    for config in (model.config, model.config.get_text_config()):
        if hasattr(config, "use_cache"):
            config.use_cache = enabled


def save_adapter(model: Any, folder: Path, *, base_name: str, revision: str | None) -> None:
    """Save the LoRA adapters and the trained head in peft's format, with a reference to the base model."""
    model.name_or_path = model.config.name_or_path = base_name
    model.peft_config["default"].base_model_name_or_path = base_name
    model.peft_config["default"].revision = revision
    wrapped = to_peft_model(model)
    for name, parameter in wrapped.named_parameters():
        if ".modules_to_save." in name:
            materialize_parameter(parameter)
    # Only the trained rows of an embedding are saved. peft's default would also contact the Hub.
    wrapped.save_pretrained(str(folder), save_embedding_layers=False)
    model.config.to_json_file(folder / ADAPTER_MODEL_CONFIG)
