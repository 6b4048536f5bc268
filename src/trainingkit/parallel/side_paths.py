"""Find values that reach a later pipeline stage without passing through the blocks, such as an auxiliary loss.

A pipeline would drop their gradients. The loss alone does not reveal them: they may be tiny, exist only in training
mode, only inject a gradient, or pass through a gate that starts at zero. So the model's autograd graph is cut between
the stages, and each stage is checked for gradients that still flow into an earlier one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.models.deferred import materialize_parameter
from trainingkit.parallel.blocks import (
    ModelOutline,
    cannot_partition_error,
    forward_hooks,
    model_blocks,
    without_side_effects,
)
from trainingkit.parallel.module_state import ModuleState


def check_side_paths(model: nn.Module, outline: ModelOutline, starts: Sequence[int], run: Callable[[], Tensor]) -> bool:
    """Return whether the model has side paths, all of which have a zero gradient on this sample.

    A model without side paths costs one forward pass that saves no activations.

    Args:
        starts: The index of the first block of each stage after the first.
        run: Runs the model on one sample and returns the loss.

    Raises:
        ConfigError: If a side path has a gradient.
    """
    with _training_pass(model), torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda x: x):
        if not _side_paths(model, outline, starts, run):
            return False
    with _without_zero_parameters(model), _training_pass(model):
        for output, sources in _side_paths(model, outline, starts, run):
            seed = torch.randn_like(output)
            gradients = torch.autograd.grad(output, list(sources), seed, retain_graph=True, allow_unused=True)
            for name, gradient in zip(sources.values(), gradients, strict=True):
                if gradient is not None and gradient.nan_to_num().any():
                    raise cannot_partition_error(
                        model, f"an auxiliary loss or a skip connection sends a gradient to {name}"
                    )
    return True


def _side_paths(
    model: nn.Module, outline: ModelOutline, starts: Sequence[int], run: Callable[[], Tensor]
) -> list[tuple[Tensor, dict[Tensor, str]]]:
    """Return each stage output that depends on tensors of earlier stages, with those tensors and their names."""
    blocks, names = model_blocks(model, outline), {module: name for name, module in model.named_modules()}
    early, late = ([model.get_submodule(name) for name in each] for each in (outline.before, outline.after))
    outputs: dict[nn.Module, Tensor] = {}
    leaves: dict[Tensor, nn.Module] = {}

    def cut(module: nn.Module, _args: Any, output: Any) -> Any:
        if not (isinstance(output, Tensor) and output.is_floating_point()):
            return output
        leaf = output.detach().requires_grad_()
        outputs[module], leaves[leaf] = output, module
        return leaf.clone()  # the model may modify it in place

    with forward_hooks([*early, *(blocks[start - 1] for start in starts)], cut):
        outputs[blocks[-1]] = run()
    paths = []
    for start, stop in zip(starts, [*starts[1:], len(blocks)], strict=True):
        if blocks[start - 1] not in outputs or blocks[stop - 1] not in outputs:  # skipped by LayerDrop
            continue
        own = {each for module in (*blocks[start:stop], *late) for each in module.parameters()}
        earlier = (pair for module in (*early, *blocks[:start]) for pair in module.named_parameters(names[module]))
        foreign: dict[Tensor, str] = {each: name for name, each in earlier if each not in own}
        foreign |= {leaf: names[module] for leaf, module in leaves.items() if module is not blocks[start - 1]}
        reached = _graph_leaves(outputs[blocks[stop - 1]])
        if sources := {tensor: name for tensor, name in foreign.items() if tensor in reached}:
            paths.append((outputs[blocks[stop - 1]], sources))
    return paths


def _graph_leaves(output: Tensor) -> set[Tensor]:
    nodes: set[Any] = set()
    pending: list[Any] = [output.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [following for following, _ in node.next_functions]
    return {node.variable for node in nodes if hasattr(node, "variable")}


@contextlib.contextmanager
def _training_pass(model: nn.Module) -> Iterator[None]:
    """Put the model's own modules in training mode. PyTorch's stay in eval mode, as BatchNorm rejects one sample."""
    with without_side_effects(model, grad=True), ModuleState(model):
        for module in model.modules():
            module.training = not (type(module).__module__.startswith("torch.") or hasattr(module, "running_mean"))
        yield


@contextlib.contextmanager
def _without_zero_parameters(model: nn.Module) -> Iterator[None]:
    """Temporarily give random values to trainable parameters that start at zero, as training will."""
    zeros = [each for each in model.parameters() if each.requires_grad and not each.any()]
    generator = torch.Generator().manual_seed(0)
    for each in zeros:
        materialize_parameter(each)
        each.detach().copy_(0.01 * torch.randn(each.shape, generator=generator))
    try:
        yield
    finally:
        for each in zeros:
            each.detach().zero_()
