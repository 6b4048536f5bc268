"""Run transformers' `from_pretrained` without reading the checkpoint's matrices.

transformers still renames and fuses tensors, ties weights, computes buffers and initializes new heads.
"""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from trainingkit.core.errors import ModelError
from trainingkit.models.deferred import DeferredTensor, materialize_parameter, values_of
from trainingkit.models.hffolder import bitsandbytes_format
from trainingkit.models.prequantized import dequantize_deferred
from trainingkit.models.weights import ADAPTER, weight_files

_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "U8": torch.uint8, "I8": torch.int8}


def can_defer(folder: Path, config: Any) -> bool:
    """Return whether the weights are in the usual files, without an adapter, and need no quantizer of transformers."""
    special = (getattr(config, name, None) for name in ("quantization_config", "transformers_weights"))
    return not any(special) and not (folder / ADAPTER).exists()


def from_pretrained_deferred(
    model_class: Any, folder: Path, *, transposed: bool = False, **options: Any
) -> tuple[Any, dict[str, Any]]:
    """Return a model whose pretrained matrices are deferred, and transformers' loading report.

    Args:
        model_class: A subclass of `PreTrainedModel`.
        transposed: Whether the model's linear layers are `Conv1D`.
        options: Arguments of `from_pretrained`, including `config`.
    """
    from transformers import GenerationConfig

    tensors = {name: tensor for path in weight_files(folder) for name, tensor in _open_deferred(path).items()}
    if bitsandbytes_format(folder) is not None:
        tensors = dequantize_deferred(tensors, transposed=transposed)
    model, report = model_class.from_pretrained(None, state_dict=tensors, output_loading_info=True, **options)
    for parameter in model.parameters():
        if parameter.dim() < 2:
            materialize_parameter(parameter)
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            if isinstance(buffer, DeferredTensor):
                setattr(module, name, values_of(buffer).clone())
    model.name_or_path = model.config.name_or_path = str(folder)
    if model.can_generate():
        with contextlib.suppress(OSError):  # Without the file, the settings from config.json apply.
            model.generation_config = GenerationConfig.from_pretrained(folder, local_files_only=True)
    return model, report


def _open_deferred(path: Path) -> dict[str, torch.Tensor]:
    """Return the tensors of a file. Its matrices are deferred."""
    tensors = {}
    with safe_open(path, framework="pt", backend="pread") as file:
        for name in file.offset_keys():
            entry = file.get_slice(name)
            if len(entry.get_shape()) > 1 and entry.get_dtype() in _DTYPES:
                like = torch.empty(entry.get_shape(), dtype=_DTYPES[entry.get_dtype()], device="meta")
                tensors[name] = DeferredTensor(
                    partial(_read_tensor, path, name), like, device="cpu", stored_dtype=like.dtype
                )
            else:
                tensors[name] = file.get_tensor(name).clone()
    return tensors


def _read_tensor(path: Path, name: str) -> torch.Tensor:
    """Read one tensor. safetensors' default backend would map the whole file, which may exceed the host's memory."""
    try:
        with safe_open(path, framework="pt", backend="pread") as file:
            return file.get_tensor(name)
    except (OSError, SafetensorError) as error:
        raise ModelError(
            f"The model's weights cannot be read: {error}",
            field="model.path",
            found=str(path),
            next_step="Restore the file, and do not change it while a run starts or an export is written.",
        ) from error
