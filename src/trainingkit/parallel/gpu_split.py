"""Split a frozen base over several GPUs of one worker (docs/design/trainer.md).

The frozen weights of the later blocks lie on other GPUs. The embedding, the head and all trainable parameters stay on
the worker's own GPU, so the optimizer, the synchronizer and snapshots see a whole replica on one device. Each pass
copies the adapters to their blocks, and autograd returns their gradients.

A micro-batch passes through the blocks in parts, as in GPipe (Huang et al., 2019). Kernels are asynchronous, so one GPU
computes a part while the next computes the previous one. With p GPUs and m parts, a pass takes (m + p - 1) / (m p) of
its time on one GPU. A copy between two GPUs waits for both, so copies happen only where a part changes its GPU.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.compat.modules import buffer_table, parameter_table
from trainingkit.compat.tensors import tree_flatten, tree_unflatten, version
from trainingkit.device.gpus import seed_from_current_gpu
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.models.packing import padding_remover
from trainingkit.models.packing.attention import PackedMask
from trainingkit.models.packing.stack import find_stacks
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.micro_batches import PASS_COST

_ATTRIBUTE = "_trainingkit_gpu_split"


def gpu_split(model: nn.Module) -> GpuSplit | None:
    """Return how a model is split over its worker's GPUs, or None if it is on one device."""
    return vars(model).get(_ATTRIBUTE)


def count_parts(tokens: float, samples: int, gpus: int) -> int:
    """Return the number of parts that balances the GPUs' idle time against the cost of more passes."""
    return max(1, min(samples, round(math.sqrt((gpus - 1) * tokens / PASS_COST))))


class GpuSplit:
    """Makes a transformers decoder compute its blocks on several GPUs. It moves no weights.

    Args:
        blocks: The number of consecutive blocks on each GPU. The first GPU is the worker's own.

    Attributes:
        remote: The GPU of each module whose frozen weights must be loaded outside the worker's own GPU.
    """

    def __init__(self, model: nn.Module, blocks: Mapping[torch.device, int]) -> None:
        outline = outline_model(model)
        assert outline is not None
        self.blocks = dict(blocks)
        self._model = model
        self._home, *self._others = blocks
        self._is_running = False
        self._inputs: dict[Any, Any] = {}
        devices = [device for device, count in blocks.items() for _ in range(count)]
        places = dict(zip(model_blocks(model, outline), devices, strict=True))
        parent = outline.blocks.rpartition(".")[0]
        for names, device in ((outline.before, self._home), (outline.after, devices[-1])):
            places |= {model.get_submodule(name): device for name in names if name.startswith(f"{parent}.")}
        self.remote = {module: device for module, device in places.items() if device != self._home}
        for module, device in places.items():
            wrap_forward(module, Slot.DEVICE, partial(self._run_on, device))
        for stack, _ in find_stacks(model):
            if model.get_submodule(parent) in stack.modules():
                names = list(inspect.signature(stack.forward).parameters)
                wrap_forward(stack, Slot.DEVICE, partial(self._run_stack, names))
        vars(model)[_ATTRIBUTE] = self

    def _run_stack(self, names: Sequence[str], forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_running:  # an inner stack of the one that is running
            return forward(*args, **kwargs)
        inputs = dict(zip(names, args, strict=False)) | kwargs
        seed_from_current_gpu(self._others)  # Snapshots store only that generator.
        self._is_running = True
        try:
            with self._lend_tensors():
                outputs = self._run_parts(forward, inputs)
        finally:
            self._is_running = False
            self._inputs.clear()
        return _concatenate(outputs, self._home)

    def _run_parts(self, forward: Forward, inputs: dict[str, Any]) -> list[Any]:
        tokens = inputs.get("input_ids")
        if tokens is None or inputs.get("use_cache") or inputs.get("past_key_values") is not None:
            return [forward(**inputs)]
        remover = padding_remover(self._model, may_sort=True)
        lengths = remover.current_lengths() if remover else None
        if lengths is None:
            lengths = np.full(len(tokens), tokens.shape[1])
        outputs = []
        for samples in _divide_samples(lengths, count_parts(lengths.sum(), len(lengths), len(self.blocks))):
            part = {name: value[samples] for name, value in inputs.items() if _is_per_token(value, tokens)}
            with remover.restricted_to(samples) if remover else contextlib.nullcontext():
                outputs.append(forward(**inputs | part | {"use_cache": False}))
            self._inputs.clear()
            torch.clear_autocast_cache()  # Selective checkpointing expects each part to cast its own weights.
        return outputs

    @contextlib.contextmanager
    def _lend_tensors(self) -> Iterator[None]:
        """Give the modules on other GPUs their adapters and buffers. Checkpointing restores the copies for backward."""
        with contextlib.ExitStack() as lent:
            for root, device in self.remote.items():
                for module in root.modules():
                    for name, tensor in (parameter_table(module) | buffer_table(module)).items():
                        if tensor is not None and tensor.device != device:
                            lent.enter_context(_shadowed_on(device, module, name))
            yield

    def _run_on(self, device: torch.device, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        args = self._move_input(device, args)
        kwargs = {name: self._move_input(device, value) for name, value in kwargs.items()}
        with torch.accelerator.device_index(device.index):
            return forward(*args, **kwargs)

    def _move_input(self, device: torch.device, value: Any) -> Any:
        """Copy a mask or a position embedding once per GPU, from the previous GPU so that no other has to wait."""
        if type(value) is tuple:  # A dictionary must keep its identity, because blocks share keys and values in it.
            return tuple(self._move_input(device, item) for item in value)
        if not isinstance(value, (Tensor, PackedMask)) or value.device == device:
            return value
        latest = self._inputs.get(value, value)
        self._inputs[value] = latest if latest.device == device else latest.to(device)
        return self._inputs[value]


@contextlib.contextmanager
def _shadowed_on(device: torch.device, module: nn.Module, name: str) -> Iterator[None]:
    """Make a module use a copy of one of its tensors, which stays registered. Changes in place are copied back."""
    attributes = vars(module)
    was_shadowed = name in attributes  # by `weights_in_fp32`
    original = getattr(module, name)
    copy = original.to(device)
    copied_version = None if copy.is_inference() else version(copy)
    attributes[name] = copy
    try:
        yield
    finally:
        del attributes[name]
        if was_shadowed:
            attributes[name] = original
    if copied_version is not None and version(copy) != copied_version:
        original.detach().copy_(copy.detach())


def _is_per_token(value: Any, tokens: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape[:2] == tokens.shape


def _divide_samples(lengths: np.ndarray, count: int) -> list[slice]:
    """Return at most `count` runs of consecutive samples with about equally many tokens."""
    middles = np.cumsum(lengths) - lengths / 2
    cuts = np.searchsorted(middles, np.linspace(0, lengths.sum(), count + 1))
    return [slice(start, stop) for start, stop in itertools.pairwise(np.unique(cuts).tolist())]


def _concatenate(outputs: Sequence[Any], device: torch.device) -> Any:
    """Join the parts' outputs on `device`. Each of their tensors has the samples in its first dimension."""
    flattened = [tree_flatten(output) for output in outputs]
    columns = zip(*(leaves for leaves, _ in flattened), strict=True)
    joined = [
        torch.cat([part.to(device) for part in parts]) if isinstance(parts[0], Tensor) else parts[0]
        for parts in columns
    ]
    return tree_unflatten(joined, flattened[0][1])
