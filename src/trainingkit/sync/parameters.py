"""Name and classify a model's parameters: which are trained, which were used, and which are compressed.

Large matrices use the codec, and small or sensitive tensors are sent in bf16. Block scaling hurts one-dimensional scale
parameters ten to twenty times more than weights (LoongForge issue 231), and rows of embeddings and output heads receive
few gradients.
"""

from __future__ import annotations

import itertools
import operator
from collections import defaultdict
from collections.abc import Callable, Iterable

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.compat.ddp import ignored_names, list_exchanged_parameters, used_parameter_map
from trainingkit.compat.tensors import stacked_norms
from trainingkit.device import HostCopy
from trainingkit.models.parameters import EMBEDDINGS, embeddings, head, parameter_ids

MIN_COMPRESSED_ELEMENTS = 4096
SUPPORTED_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
COMPILE_PREFIX = "_orig_mod."
"""The prefix that `torch.compile` inserts into parameter names."""


def compressed_names(model: nn.Module, *, with_embeddings: bool = False) -> set[str]:
    """Return the names of the parameters that use the codec: all but small or one-dimensional ones.

    Embeddings and the output head are excluded unless `with_embeddings` is set.
    """
    exempt = set() if with_embeddings else parameter_ids([*embeddings(model), *head(model)])
    return {
        name
        for parameter, name in parameter_names(model).items()
        if parameter.dim() >= 2 and parameter.numel() >= MIN_COMPRESSED_ELEMENTS and id(parameter) not in exempt
    }


def matrix_shapes(model: nn.Module) -> dict[str, tuple[int, int]]:
    """Return, for each multidimensional parameter, the 2-D shape closest to square that it can be viewed as."""
    shapes: dict[str, tuple[int, int]] = {}
    for parameter, name in parameter_names(model).items():
        if parameter.dim() >= 2 and parameter.numel():
            outermost_first = sorted(range(parameter.dim()), key=lambda dim: -parameter.stride(dim))
            heights = itertools.accumulate((parameter.shape[dim] for dim in outermost_first), operator.mul)
            shapes[name] = min(((rows, parameter.numel() // rows) for rows in heights), key=sum)
    return shapes


def parameter_names(model: nn.Module) -> dict[nn.Parameter, str]:
    """Map each parameter to its name without the `torch.compile` prefix. A tied parameter gets its first name."""
    return {parameter: name.replace(COMPILE_PREFIX, "") for name, parameter in model.named_parameters()}


def trainable_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that currently require gradients, in the model's order."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def trainable_elements(model: nn.Module) -> int:
    """Return the number of trainable elements in a model."""
    return sum(p.numel() for p in model.parameters() if p.requires_grad)


def trainable_by_name(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the currently trainable parameters by name, except those that DDP was told to ignore."""
    ignored = ignored_parameters(model)
    names = parameter_names(model)
    return {
        name: parameter for parameter, name in names.items() if parameter.requires_grad and parameter not in ignored
    }


def ignored_parameters(model: nn.Module) -> set[nn.Parameter]:
    """Return the parameters that DDP was told to ignore. Each rank keeps its own values of them."""
    module = model.module if isinstance(model, DistributedDataParallel) else model
    names = ignored_names(module)
    return {parameter for name, parameter in module.named_parameters() if name in names} if names else set()


def read_norms(tensors: Iterable[torch.Tensor]) -> list[float]:
    """Return the fp32 norm of each tensor, grouped by device, with one wait for each device."""
    return start_reading_norms(tensors)()


@torch.no_grad()
def start_reading_norms(tensors: Iterable[torch.Tensor]) -> Callable[[], list[float]]:
    """Start `read_norms`, and return a function that finishes it. That does not block after a later wait."""
    by_device: defaultdict[torch.device, list[torch.Tensor]] = defaultdict(list)
    for tensor in tensors:
        by_device[tensor.device].append(tensor)
    copies = [HostCopy(stacked_norms(same_device, torch.float32)) for same_device in by_device.values()]
    return lambda: [norm for copy in copies for norm in copy.wait().tolist()]


def sparse_names(model: nn.Module) -> list[str]:
    """Return the names of embeddings with sparse gradients, which cannot be compressed."""
    tables = ((name, m) for name, m in model.named_modules() if isinstance(m, EMBEDDINGS))
    return [name for name, module in tables if module.sparse and module.weight.requires_grad]


def unsupported_names(model: nn.Module) -> list[str]:
    """Return the names and dtypes of trainable parameters that fp32 cannot represent, such as float64."""
    return [
        f"{name} ({str(parameter.dtype).removeprefix('torch.')})"
        for parameter, name in parameter_names(model).items()
        if parameter.requires_grad and parameter.dtype not in SUPPORTED_DTYPES
    ]


def unused_by_all_ranks(ddp: DistributedDataParallel) -> Callable[[], list[nn.Parameter]]:
    """Return a function that lists the parameters which no rank used in the backward pass that has just ended.

    The list is empty if DDP does not track them. DDP's map is on the GPU, so it is copied now and read later. Must not
    be called from a communication hook: DDP holds the reducer's lock there.
    """
    if not ddp.find_unused_parameters or ddp.static_graph:
        return list
    used_map = used_parameter_map(ddp)
    if used_map.is_cpu and bool(used_map.all()):
        return list
    used, parameters = HostCopy(used_map.clone()), list_exchanged_parameters(ddp)

    def read() -> list[nn.Parameter]:
        counts = used.wait().tolist()
        pairs = zip(parameters, counts, strict=True) if len(parameters) == len(counts) else ()
        return [parameter for parameter, count in pairs if not count]

    return read
