"""Measure what activation checkpointing saves in a block, by running it on its real input."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import local_tensor, never_compiled, tree_flatten, tree_leaves, tree_unflatten
from trainingkit.compat.transformers import run_unrecorded
from trainingkit.models.deferred import DeferredTensor
from trainingkit.models.forward_wrappers import Forward
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, ModuleState, checkpoint_eagerly

GRADIENT_TOLERANCE = 1e-4
"""Allowed relative gradient difference with checkpointing, since kernels may sum in a different order."""


class MeasuredBlock(CheckpointedBlock):
    """A model block whose activation checkpointing is measured and verified in its first call.

    Attributes:
        bytes: The memory that checkpointing saves.
        gradients_match: Whether the gradients are the same with and without checkpointing.
    """

    def __init__(self, module: nn.Module) -> None:
        self.bytes = 0.0
        self.gradients_match = True
        self._measure_pending = True  # the first call must verify that checkpointing is safe
        super().__init__(module)

    def choose_mode(self, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return "full" if checkpointing is safe, which the first call finds out."""
        if self._measure_pending:
            run_unrecorded(self._module, lambda: self._measure(forward, args, kwargs))
            self._measure_pending = False
        return "full" if self.gradients_match else "none"

    @never_compiled
    def _measure(self, forward: Forward, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        saved = _SavedBytes(self._module, (args, kwargs))
        with torch.autograd.graph.saved_tensors_hooks(saved.note, lambda tensor: tensor):
            gradients = self._run_isolated(forward, args, kwargs)

        def run_checkpointed(*args: Any, **kwargs: Any) -> Any:
            return checkpoint_eagerly(self._module, forward, args, kwargs, selective=False)

        checkpointed = self._run_isolated(run_checkpointed, args, kwargs)
        self.bytes = float(saved.bytes)
        self.gradients_match = _gradients_match(gradients, checkpointed, _tolerance(gradients))

    def _run_isolated(
        self, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> list[Tensor | None]:
        """Run the block without side effects. Return its input and parameter gradients."""
        leaves, structure = tree_flatten((args, kwargs))
        leaves = [_detach_as_leaf(value) for value in leaves]
        inputs = [value for value in leaves if isinstance(value, Tensor) and value.requires_grad]
        inputs += [parameter for parameter in self._module.parameters() if parameter.requires_grad]
        device = next((value.device for value in inputs), torch.device("cpu"))
        devices = [device] if device.type == "cuda" else []
        with torch.random.fork_rng(devices=devices), ModuleState(self._module):
            args, kwargs = tree_unflatten(leaves, structure)
            result = forward(*args, **kwargs)
            outputs = [value for value in tree_leaves(result) if isinstance(value, Tensor) and value.requires_grad]
            if not outputs or not inputs:
                return []
            ones = [torch.ones_like(output) for output in outputs]
            gradients = torch.autograd.grad(outputs, inputs, ones, allow_unused=True)
            return [None if each is None else local_tensor(each) for each in gradients]


def measure_saved_bytes(
    module: nn.Module,
    forward: Forward,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    shapes: Mapping[nn.Parameter, torch.Size],
) -> tuple[int, int]:
    """Run a forward pass without side effects, and count what it saves for backward.

    Args:
        shapes: The shape that each of the module's weights has in its matmul.

    Returns:
        The bytes of the activations other than the inputs, and those of cast or dequantized frozen weights.
    """
    activations, casts, trained = (_SavedBytes(module, (args, kwargs)) for _ in range(3))
    counters = {tuple(sorted(shape)): trained if each.requires_grad else casts for each, shape in shapes.items()}
    held: list[Tensor] = []  # A freed tensor's address would be reused.

    def count(tensor: Tensor) -> None:
        held.append(counters.get(tuple(sorted(tensor.shape)), activations).note(tensor))

    devices = list({each.device for each in shapes if each.device.type == "cuda"})
    hooks = torch.autograd.graph.saved_tensors_hooks(count, lambda packed: packed)
    try:
        with torch.random.fork_rng(devices=devices), ModuleState(module), hooks:
            run_unrecorded(module, lambda: forward(*args, **kwargs))
    finally:
        held.clear()  # The graph refers to the hook, and thus to this list.
    return activations.bytes, casts.bytes


class _SavedBytes:
    """Counts the bytes saved for the backward pass, excluding inputs, parameters and buffers."""

    def __init__(self, module: nn.Module, inputs: Any) -> None:
        tensors = [value for value in tree_leaves(inputs) if isinstance(value, Tensor)]
        self._seen = {_storage_address(tensor) for tensor in [*tensors, *module.parameters(), *module.buffers()]}
        self.bytes = 0

    def note(self, tensor: Tensor) -> Tensor:
        """Count a tensor. This is the pack hook of `saved_tensors_hooks`."""
        if _storage_address(tensor) not in self._seen:
            self._seen.add(_storage_address(tensor))
            self.bytes += local_tensor(tensor).untyped_storage().nbytes()
        return tensor.detach()  # A saved output would otherwise keep its own graph alive.


def _storage_address(tensor: Tensor) -> int:
    tensor = local_tensor(tensor)
    return 0 if isinstance(tensor, DeferredTensor) else tensor.untyped_storage().data_ptr()


def _detach_as_leaf(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    return value.detach().requires_grad_(value.requires_grad)


def _tolerance(gradients: list[Tensor | None]) -> float:
    """Allow one rounding error of a GPU's 16-bit format, because attention's backward is nondeterministic on GPUs."""
    dtypes = {each.dtype for each in gradients if each is not None and each.is_cuda}
    if dtypes and torch.is_autocast_enabled("cuda"):
        dtypes.add(torch.get_autocast_dtype("cuda"))
    return max([GRADIENT_TOLERANCE, *(torch.finfo(dtype).eps for dtype in dtypes)])


def _gradients_match(one: list[Tensor | None], other: list[Tensor | None], tolerance: float) -> bool:
    for first, second in zip(one, other, strict=True):
        if (first is None) != (second is None):
            return False
        if first is not None and second is not None:
            distance = (first.double() - second.double()).norm()
            if not distance <= tolerance * first.double().norm():
                return False
    return True
