"""Run transformers' `from_pretrained` without reading the checkpoint's matrices.

transformers still renames and fuses tensors, ties weights, computes buffers and initializes new heads.

A checkpoint that bitsandbytes quantized is read as if it held ordinary weights. The model is built from the dequantized
values, so every feature and every device sees the same base. With LoRA, `models.quantization` packs the 4-bit layers
again. That loses nothing, because each block keeps its largest value, which is its scale.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

import torch
import xxhash
from torch import Tensor

from trainingkit.compat.weight_files import open_weights, tensor_names
from trainingkit.core.errors import ModelError
from trainingkit.core.hub import HubFile
from trainingkit.models.deferred import DeferredTensor, absent_files, materialize_parameter, values_of
from trainingkit.models.model_folder import (
    ADAPTER_WEIGHTS,
    MAX_HEADER_BYTES,
    bitsandbytes_format,
    check_weight_file,
    weight_files,
)
from trainingkit.models.quantization import import_bitsandbytes

_PACKED_STATE = "quant_state.bitsandbytes__"

_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "U8": torch.uint8, "I8": torch.int8}
_OTHER_DTYPES = {"F64": torch.float64, "I64": torch.int64, "I32": torch.int32, "BOOL": torch.bool}
_SAMPLE_ELEMENTS = 1024


def can_defer(folder: Path, config: Any) -> bool:
    """Return whether weights can load lazily: standard file names, no adapter, and no transformers quantizer."""
    special = (getattr(config, name, None) for name in ("quantization_config", "transformers_weights"))
    return not any(special) and not (folder / ADAPTER_WEIGHTS).exists()


def from_pretrained_deferred(
    model_class: Any, folder: Path, *, transposed: bool = False, absent: Sequence[HubFile] = (), **options: Any
) -> tuple[Any, dict[str, Any]]:
    """Return a model whose pretrained matrices are deferred, and transformers' loading report.

    Args:
        model_class: A subclass of `PreTrainedModel`.
        transposed: Whether the model's linear layers are `Conv1D`.
        absent: The weight files that have not been downloaded; see `models.partial_checkpoint`.
        options: Arguments of `from_pretrained`, including `config`.
    """
    from transformers import GenerationConfig

    tensors, on_hub = {}, {file.path: file for file in absent}
    for path in weight_files(folder):
        tensors |= _open_absent(on_hub[path]) if path in on_hub else _open_deferred(path)
    if bitsandbytes_format(folder) is not None:
        tensors = _dequantize_deferred(tensors, transposed=transposed)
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


def read_tensor_at(file: IO[bytes], offset: int, like: Tensor) -> Tensor:
    """Read a contiguous tensor with the shape and dtype of `like`, without mapping the file or holding the GIL."""
    values = torch.empty(like.shape, dtype=like.dtype, device="cpu")
    left = values.view(-1).view(torch.uint8).numpy().data
    while left:
        if not (count := os.preadv(file.fileno(), [left], offset)):
            raise OSError("the file is truncated")
        left, offset = left[count:], offset + count
    return values


def sample_digests(folder: Path) -> dict[str, str]:
    """Return a digest of the first values of each tensor, in those of the folder's weight files that can be read."""
    digests = {}
    with contextlib.suppress(OSError, ValueError, KeyError):
        for path in filter(Path.is_file, weight_files(folder)):
            with path.open("rb") as file:
                header = json.loads(file.read(min(MAX_HEADER_BYTES, int.from_bytes(file.read(8), "little"))))
                for name, entry in header.items():
                    if name != "__metadata__" and (dtype := _DTYPES.get(entry["dtype"])):
                        like = torch.empty(min(_SAMPLE_ELEMENTS, math.prod(entry["shape"])), dtype=dtype, device="meta")
                        values = read_tensor_at(file, file.tell() + entry["data_offsets"][0], like)
                        digests[name] = xxhash.xxh32_hexdigest(values.float().numpy().data)
    return digests


def _open_absent(file: HubFile) -> dict[str, Tensor]:
    """Return the tensors of a file on the Hub, all deferred. A file with an unusual header is downloaded instead."""
    length, tensors = int.from_bytes(file.read(0, 8), "little"), {}
    try:
        for name, entry in json.loads(file.read(8, length) if length <= MAX_HEADER_BYTES else b"").items():
            if name != "__metadata__":
                like = torch.empty(entry["shape"], dtype=(_DTYPES | _OTHER_DTYPES)[entry["dtype"]], device="meta")
                read = partial(_read_absent, file, 8 + length + entry["data_offsets"][0], like)
                tensors[name] = DeferredTensor(read, like, device="cpu", stored_dtype=like.dtype, files=[file])
    except ValueError, KeyError, TypeError, AttributeError:
        check_weight_file(file.download())
        return _open_deferred(file.path)
    return tensors


def _read_absent(file: HubFile, offset: int, like: Tensor) -> Tensor:
    if like.dim() < 2 and like.numel():
        return torch.frombuffer(bytearray(file.read(offset, like.nbytes)), dtype=like.dtype).view(like.shape)
    status = file.download().stat()
    return _read_tensor(file.path, (status.st_size, status.st_mtime_ns), offset, like)


def _open_deferred(path: Path) -> dict[str, torch.Tensor]:
    """Return the tensors of a safetensors file, with each matrix as a lazily loaded `DeferredTensor`."""
    tensors, path = {}, path.absolute()
    with open_weights(path) as validated, path.open("rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        for name in tensor_names(validated):
            entry = header[name]
            if len(entry["shape"]) > 1 and entry["dtype"] in _DTYPES:
                like = torch.empty(entry["shape"], dtype=_DTYPES[entry["dtype"]], device="meta")
                read = partial(_read_tensor, path, _file_version(file), file.tell() + entry["data_offsets"][0], like)
                tensors[name] = DeferredTensor(read, like, device="cpu", stored_dtype=like.dtype)
            else:
                tensors[name] = validated.get_tensor(name).clone()
    return tensors


def _file_version(file: IO[bytes]) -> tuple[int, int]:
    status = os.fstat(file.fileno())
    return status.st_size, status.st_mtime_ns


def _read_tensor(path: Path, version: tuple[int, int], offset: int, like: Tensor) -> Tensor:
    """Read one tensor from a weight file. Raise ModelError if the file has changed since the model was opened."""
    try:
        with path.open("rb", buffering=0) as file:
            if _file_version(file) != version:
                raise OSError("the file has changed since the model was opened")
            return read_tensor_at(file, offset, like)
    except OSError as error:
        raise ModelError(
            f"The model's weights cannot be read: {error}",
            field="model.path",
            found=str(path),
            next_step="Restore the file and try again. Do not change it while a run or an export uses it.",
        ) from error


def _dequantize_deferred(tensors: Mapping[str, Tensor], *, transposed: bool) -> dict[str, Tensor]:
    """Replace each quantized weight and its scales with one deferred matrix.

    Args:
        transposed: Whether the model's layers are `Conv1D`, whose weights bitsandbytes stores as those of `nn.Linear`.
    """
    plain, states = dict(tensors), defaultdict[str, dict[str, Tensor]](dict)
    for key in tensors:
        layer, is_state, part = key.partition(".weight.")
        if not is_state:
            layer, _, part = key.rpartition(".")
        if is_state or part in ("SCB", "weight_format"):
            states[f"{layer}.weight"][part] = plain.pop(key)
    for name, state in states.items():
        packed = plain[name]
        if "SCB" in state:
            load, shape, stored = partial(_dequantize_8bit, packed, state["SCB"]), packed.shape, torch.bfloat16
        else:
            header = next(each for part, each in state.items() if part.startswith(_PACKED_STATE))
            shape = json.loads(bytes(header.tolist()))["shape"]
            load, stored = partial(_dequantize_4bit, packed, state), torch.uint8
        files = absent_files([packed, *state.values()])
        weight = DeferredTensor(load, torch.empty(shape, device="meta"), device="cpu", stored_dtype=stored, files=files)
        plain[name] = weight.T.contiguous() if transposed else weight
    return plain


def _dequantize_4bit(packed: Tensor, state: Mapping[str, Tensor]) -> Tensor:
    functional = import_bitsandbytes().functional
    values = {part: values_of(each) for part, each in state.items()}
    quant_state: Any = functional.QuantState.from_dict(values, torch.device("cpu"))
    quant_state.dtype = torch.float32
    return functional.dequantize_4bit(values_of(packed).view(torch.uint8).view(-1, 1), quant_state)


def _dequantize_8bit(codes: Tensor, row_maxima: Tensor) -> Tensor:
    """Dequantize int8 weights and round them to bf16, which adds less error than the quantization did."""
    return (values_of(codes).float() * (values_of(row_maxima).float()[:, None] / 127)).bfloat16()
