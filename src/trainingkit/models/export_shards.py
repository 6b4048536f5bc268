"""Save a model's tensors under the names of its base checkpoint, with only one file's tensors in memory.

transformers renames and fuses tensors when it loads a checkpoint, and skips those that the class has no use for, such
as a vision tower or a multi-token prediction head. Its own rules are applied here to find where each tensor belongs.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from trainingkit.compat.transformers import tied_keys, unsaved_keys
from trainingkit.compat.weight_files import loaded_names, open_weights, revert_conversions, tensor_names
from trainingkit.models.deferred import DeferredTensor, values_of
from trainingkit.models.model_folder import WEIGHTS_FILE, WEIGHTS_INDEX, weight_files

SHARD_BYTES = 1_000_000_000
"""The target size of a file. A block is never split, because transformers may fuse its tensors when saving."""
_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


@dataclass(frozen=True)
class BaseTensor:
    """A tensor in a file of the base checkpoint. `dtype` is None unless it is fp32, fp16 or bf16."""

    path: Path
    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype | None

    def read(self) -> Tensor:
        """Read the values."""
        with open_weights(self.path) as file:
            return file.get_tensor(self.name)

    def deferred(self) -> Tensor:
        """Return floating-point values as a `DeferredTensor`. Other tensors are small, and are read at once."""
        if self.dtype is None:
            return self.read()
        return DeferredTensor(self.read, torch.empty(self.shape, dtype=self.dtype, device="meta"), device="cpu")


@dataclass(frozen=True)
class CheckpointLayout:
    """Maps a model's tensors to those of its base checkpoint. The defaults mean that there is no base checkpoint.

    Attributes:
        keeps_class: Whether the export is a checkpoint of the base's class. It is not if training added a head.
        sources: By the model's name, the base's tensor that was loaded into it without fusing or splitting.
        dtypes: By the model's name, the dtype that the base stores it in.
        dtype: The dtype of most of the base's weights.
        copied: The base's tensors that the model lacks and the export keeps.
        omitted: The names of those that it cannot keep.
        originals: The base tensor of each parameter, even if the class changes. Used to measure the update.
    """

    keeps_class: bool = False
    sources: dict[str, BaseTensor] = field(default_factory=dict)
    dtypes: dict[str, torch.dtype] = field(default_factory=dict)
    dtype: torch.dtype = torch.float32
    copied: tuple[BaseTensor, ...] = ()
    omitted: tuple[str, ...] = ()
    originals: dict[str, BaseTensor] = field(default_factory=dict)


def fits_one_shard(model: Any) -> bool:
    """Return whether the model's parameters, in fp32, fit in one safetensors shard."""
    return 4 * sum(parameter.numel() for parameter in model.parameters()) <= SHARD_BYTES


def match_checkpoint(model: Any, base: Path, config: dict[str, Any]) -> CheckpointLayout:
    """Match a model without adapters to the checkpoint in `base`, whose config.json is `config`.

    The model remembers the conversions that this checkpoint needs, as it does after `from_pretrained`.
    """
    state, stored = model.state_dict(keep_vars=True), _list_tensors(base)
    names = loaded_names(model, [tensor.name for tensor in stored], state)
    sources, dtypes, unused = {}, {}, {}
    for tensor in stored:
        name, is_converted = names[tensor.name]
        if name not in state and tensor.name in state:
            name = tensor.name
            is_converted = False
        if name not in state:
            unused[tensor] = name
            continue
        if not is_converted:
            sources[name] = tensor
        if tensor.dtype is not None:
            dtypes[name] = tensor.dtype

    fused = {
        name: torch.empty_like(state[name], device="meta") for name in _tensors_without_source(model, state, sources)
    }
    has_new_tensors = not revert_conversions(model, fused).keys() <= {tensor.name for tensor in stored}
    keeps_class = type(model).__name__ in (config.get("architectures") or ()) or not has_new_tensors
    can_copy = keeps_class
    if "quantization_config" in config:
        # The export is dequantized, so scales are obsolete, and a layer that is still quantized would be unreadable.
        unused = {tensor: name for tensor, name in unused.items() if not name.startswith(tuple(state))}
        can_copy = keeps_class and all(tensor.dtype for tensor in unused)
    return CheckpointLayout(
        keeps_class,
        sources if keeps_class else {},
        dtypes,
        _most_common_dtype(tensor for tensor in stored if len(tensor.shape) > 1),
        copied=tuple(unused) if can_copy else (),
        omitted=() if can_copy else tuple(tensor.name for tensor in unused),
        originals=sources,
    )


def save_model(model: Any, folder: Path, notify: Callable[[str], object]) -> None:
    """Save the weights and config.json like `save_pretrained`, for a model that has no base checkpoint."""
    save_weights(model, folder, CheckpointLayout(), notify)
    model.config.architectures, model.config.dtype = [type(model).__name__], model.dtype
    model.config.save_pretrained(folder)


def save_weights(
    model: Any,
    folder: Path,
    layout: CheckpointLayout,
    notify: Callable[[str], object],
    *,
    dtype: torch.dtype | None = None,
) -> None:
    """Write the model's tensors, plus those that only the base checkpoint has, which are cast to `dtype` if given."""
    state = model.state_dict(keep_vars=True)
    to_save = {*layout.sources, *_tensors_without_source(model, state, layout.sources)}
    copied = {tensor.name: tensor.deferred() for tensor in layout.copied}
    copied = {name: value.to(dtype) if dtype and value.is_floating_point() else value for name, value in copied.items()}
    # The two groups can have equal names, so a key also says whether the tensor is the model's.
    blocks: dict[object, dict[tuple[bool, str], Tensor]] = defaultdict(dict)
    for name in (name for name in state if name in to_save):
        prefix = re.match(r".*?\.\d+\.", name)
        blocks[prefix and prefix.group()][True, name] = state[name]
    shards = _group_into_shards([*blocks.values(), *({(False, name): value} for name, value in copied.items())])
    weight_map, total = {}, 0
    for number, shard in enumerate(shards, 1):
        file = WEIGHTS_FILE if len(shards) == 1 else f"model-{number:05}-of-{len(shards):05}.safetensors"
        if len(shards) > 1:
            notify(f"Writing {file}")
        sizes = _write_shard(model, shard, layout, folder / file)
        weight_map |= dict.fromkeys(sizes, file)
        total += sum(sizes.values())
    if len(shards) > 1:
        parameters = model.num_parameters() + sum(value.numel() for value in copied.values())
        index = {"metadata": {"total_parameters": parameters, "total_size": total}, "weight_map": weight_map}
        (folder / WEIGHTS_INDEX).write_text(json.dumps(index, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _write_shard(
    model: Any, shard: dict[tuple[bool, str], Tensor], layout: CheckpointLayout, path: Path
) -> dict[str, int]:
    """Write one file, and return the size in bytes of each tensor in it."""
    tensors, fused = {}, {}
    for (from_model, name), tensor in shard.items():
        values = values_of(tensor)
        if not from_model:
            tensors[name] = values
        elif name in layout.sources:
            tensors[layout.sources[name].name] = values
        else:
            fused[name] = values
    tensors |= revert_conversions(model, fused)
    del fused
    addresses = set()
    for name, values in tensors.items():
        # Some checkpoints store tied weights twice, and safetensors refuses tensors that overlap.
        repeated = values.data_ptr() in addresses
        addresses.add(values.data_ptr())
        tensors[name] = values.clone(memory_format=torch.contiguous_format) if repeated else values.contiguous()
    save_file(tensors, path, metadata={"format": "pt"})
    return {name: values.nbytes for name, values in tensors.items()}


def _list_tensors(base: Path) -> list[BaseTensor]:
    tensors = []
    for path in weight_files(base):
        with open_weights(path) as file:
            for name in tensor_names(file):
                entry = file.get_slice(name)
                tensors.append(BaseTensor(path, name, tuple(entry.get_shape()), _FLOATS.get(entry.get_dtype())))
    return tensors


def _most_common_dtype(tensors: Iterable[BaseTensor]) -> torch.dtype:
    counts: Counter[torch.dtype] = Counter()
    for tensor in tensors:
        if tensor.dtype is not None:
            counts[tensor.dtype] += math.prod(tensor.shape)
    return max(counts, key=counts.__getitem__, default=torch.float32)


def _tensors_without_source(model: Any, state: dict[str, Tensor], sources: dict[str, BaseTensor]) -> list[str]:
    """Return the tensors to save that match no single tensor of the base checkpoint, omitting tied duplicates."""
    seen = {id(state[name]) for name in sources}
    secondary = tied_keys(model)
    ignored = unsaved_keys(model)
    names = []
    for name in sorted(state, key=lambda name: name in secondary):
        if id(state[name]) not in seen and name not in ignored:
            seen.add(id(state[name]))
            names.append(name)
    return names


def _group_into_shards(blocks: list[dict[Any, Tensor]]) -> list[dict[Any, Tensor]]:
    shards: list[dict[Any, Tensor]] = []
    used = 0
    for block in blocks:
        size = sum(tensor.nbytes for tensor in block.values())
        if not shards or used + size > SHARD_BYTES:
            shards.append({})
            used = 0
        shards[-1] |= block
        used += size
    return shards
