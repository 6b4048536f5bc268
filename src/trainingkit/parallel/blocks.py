"""Find a model's repeated blocks, which are the units of sharding, checkpointing and pipeline stages.

Most models consist of an embedding or stem, a list of blocks that run in sequence, and a head. The module list with the
most parameters is taken as the blocks, and modules are assumed to run in the order of their registration.
`check_pipeline_cuts` verifies this on one sample.

`check_side_paths` finds values that reach a later pipeline stage without passing through the blocks, such as an
auxiliary loss. A pipeline would drop their gradients. The loss alone does not reveal them: they may be tiny, exist only
in training mode, only inject a gradient, or pass through a gate that starts at zero. So the model's autograd graph is
cut between the stages, and each stage is checked for gradients that still flow into an earlier one.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.compat.modules import buffer_table, child_table
from trainingkit.core.errors import ConfigError, ModelError, TrainingKitError
from trainingkit.models.deferred import materialize_parameter
from trainingkit.models.parameters import eval_mode
from trainingkit.parallel.activation_checkpointing import ModuleState
from trainingkit.parallel.stubs import OutputForm, hidden_states, stubbed, with_hidden_states
from trainingkit.precision.override import weights_in_fp32

BLOCK_CONTAINERS = (nn.ModuleList, nn.Sequential)


@dataclass(frozen=True)
class ModelOutline:
    """The names of a model's modules, grouped by when they run.

    Args:
        blocks: The name of the list of blocks.
        before: Modules with parameters that run before the first block.
        after: Modules with parameters that run after the last block.
    """

    blocks: str
    before: tuple[str, ...]
    after: tuple[str, ...]


def outline_model(model: nn.Module) -> ModelOutline | None:
    """Locate the model's blocks, or return None if it has no list of modules."""
    containers = [(name, module) for name, module in model.named_modules() if isinstance(module, BLOCK_CONTAINERS)]
    lists = [(name, module) for name, module in containers if len(module) > 1]
    if not lists:
        return None
    path = max(lists, key=lambda item: (count_parameters(item[1]), -item[0].count(".")))[0]
    before, after = [], []
    inner, parent = model, ""
    for part in path.split(".") if path else ():
        names = list(child_table(inner))
        for name, module in inner.named_children():
            if name != part and count_parameters(module):
                (before if names.index(name) < names.index(part) else after).append(parent + name)
        inner, parent = getattr(inner, part), f"{parent}{part}."
    return ModelOutline(path, tuple(before), tuple(after))


def model_blocks(model: nn.Module, outline: ModelOutline | None) -> list[nn.Module]:
    """Return the model's blocks in order."""
    return list(model.get_submodule(outline.blocks).children()) if outline is not None else []


def block_names(model: nn.Module, outline: ModelOutline) -> list[str]:
    """Return the full names of the model's blocks in order."""
    prefix = f"{outline.blocks}." if outline.blocks else ""
    return [prefix + name for name in child_table(model.get_submodule(outline.blocks))]


def count_parameters(module: nn.Module) -> int:
    """Count a module's parameters."""
    return sum(parameter.numel() for parameter in module.parameters())


def has_tied_embedding(model: nn.Module, outline: ModelOutline) -> bool:
    """Return whether a parameter is used both before and after the blocks, as a tied embedding is."""
    first = {id(p) for name in outline.before for p in model.get_submodule(name).parameters()}
    return any(id(p) in first for name in outline.after for p in model.get_submodule(name).parameters())


def check_pipeline_cuts(
    model: nn.Module, outline: ModelOutline, starts: Iterable[int], run: Callable[[], torch.Tensor]
) -> None:
    """Check that each block passes one tensor to the next, and that later stages need nothing else.

    Args:
        starts: The index of the first block of each stage after the first.
        run: Runs the model on one sample and returns the loss.

    Raises:
        ConfigError: If the model cannot be cut at these blocks.
        ModelError: If the whole model fails on the sample.
    """
    blocks = model_blocks(model, outline)
    names = block_names(model, outline)
    calls: list[_ModuleCall] = []

    def record_call(module: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        calls.append(_ModuleCall(module, args[0] if args else None, hidden_states(output)))

    with without_side_effects(model):
        with forward_hooks(blocks, record_call), record_output_forms(model, outline) as forms:
            loss = _run_whole_model(model, run)
        if [call.module for call in calls] != blocks:
            raise _cannot_partition_error(model, f"{outline.blocks} does not run its blocks once each, in order")
        for index, (call, following) in enumerate(itertools.pairwise(calls)):
            if not isinstance(call.output, torch.Tensor) or following.input is not call.output:
                reason = f"{outline.blocks}[{index + 1}] does not take one tensor from the previous block"
                raise _cannot_partition_error(model, reason)
        for start in starts:
            reason = f"more than one tensor is needed after {outline.blocks}[{start - 1}]"
            # As on a stage, the earlier modules do not run. They may not even accept the shape of what is sent.
            earlier = {name: forms.get(name) for name in (*outline.before, *names[:start])}
            try:
                with stubbed(model, earlier, calls[start].input):
                    loss_after_cut = run()
            except Exception as error:
                raise _cannot_partition_error(model, f"{reason} ({type(error).__name__}: {error})") from error
            if not torch.allclose(loss, loss_after_cut, rtol=1e-4, atol=1e-6, equal_nan=True):
                raise _cannot_partition_error(model, reason)


def _run_whole_model(model: nn.Module, run: Callable[[], Tensor]) -> Tensor:
    try:
        return run()
    except TrainingKitError:
        raise
    except Exception as error:
        raise ModelError(
            "The model's forward pass fails on a training sample.",
            field="model",
            found=f"{type(model).__name__}: {type(error).__name__}: {error}",
            expected="a model that returns the loss of a batch of this data",
            next_step="Check that the model suits the data, for example in its image size or its number of positions.",
        ) from error


@contextlib.contextmanager
def record_output_forms(model: nn.Module, outline: ModelOutline) -> Iterator[dict[str, OutputForm]]:
    """Yield a table that a forward pass fills with the output form of each block and earlier module, by name."""
    names = {model.get_submodule(name): name for name in (*outline.before, *block_names(model, outline))}
    forms: dict[str, OutputForm] = {}

    def record(module: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        # Every stage has the batch, so only an early module's stub gets the input that its module would get.
        has_true_input = bool(args) and names[module] in outline.before
        forms[names[module]] = OutputForm.of(output, args[0] if has_true_input else None)

    with forward_hooks(names, record):
        yield forms


def trace_loss(model: nn.Module, outline: ModelOutline, run: Callable[[], torch.Tensor]) -> torch.Tensor:
    """Compute the loss without saving activations, keeping enough of its autograd graph to read its denominator."""

    def cut(_module: nn.Module, _args: Any, output: Any) -> Any:
        return with_hidden_states(output, hidden_states(output).detach().requires_grad_().clone())

    with (
        without_side_effects(model, grad=True),
        ModuleState(model),
        torch.autograd.graph.saved_tensors_hooks(lambda x: None if x.dim() else x.detach(), lambda x: x),
        forward_hooks(model_blocks(model, outline)[-2:-1], cut),
    ):
        return run()


class _ModuleCall(NamedTuple):
    module: nn.Module
    input: Any
    output: Any


@contextlib.contextmanager
def forward_hooks(modules: Iterable[nn.Module], hook: Callable[..., Any]) -> Iterator[None]:
    """Register a forward hook on each module for the duration of the context."""
    handles = [module.register_forward_hook(hook) for module in modules]
    try:
        yield
    finally:
        for handle in handles:
            handle.remove()


@contextlib.contextmanager
def without_side_effects(model: nn.Module, *, grad: bool = False) -> Iterator[None]:
    """Run the model in eval mode, then restore its mode, its buffers and the random state."""
    upcast = model if len({parameter.dtype for parameter in model.parameters()}) > 1 else None
    with (
        torch.set_grad_enabled(grad),
        torch.random.fork_rng(devices=[]),
        preserve_buffers(model),
        weights_in_fp32(upcast),
        eval_mode(model),
    ):
        yield


@contextlib.contextmanager
def preserve_buffers(model: nn.Module) -> Iterator[None]:
    """Restore the model's buffers, such as BatchNorm statistics, and the counts of its step statistics on exit."""
    counts = [
        (module, name, value)
        for module in model.modules()
        for name, value in vars(module).items()
        if type(value) is torch.Tensor
    ]
    saved = [(buffer, buffer.clone()) for buffer in model.buffers()]
    registered = [(module, dict(buffer_table(module))) for module in model.modules() if buffer_table(module)]
    try:
        yield
    finally:
        with torch.no_grad():
            for buffer, before in saved:
                buffer.copy_(before)
        for module, buffers in registered:
            buffer_table(module).update(buffers)
        for module, name, value in counts:
            vars(module)[name] = value


def _cannot_partition_error(model: nn.Module, reason: str) -> ConfigError:
    """Return the error for a model that a pipeline would compute incorrectly."""
    return ConfigError(
        "This model cannot be cut into pipeline stages.",
        field="parallel.pipeline",
        found=f"{type(model).__name__}: {reason}",
        expected="blocks that run in sequence, each on the output of the previous block",
        next_step="Use parallel.shard or parallel.tensor instead of parallel.pipeline.",
    )


def check_side_paths(model: nn.Module, outline: ModelOutline, starts: Sequence[int], run: Callable[[], Tensor]) -> bool:
    """Return whether the model has side paths, which are values that bypass the blocks between pipeline stages.

    Their gradients must be zero on this sample. A model without any costs one forward pass that saves no activations.

    Args:
        starts: The index of the first block of each stage after the first.
        run: Runs the model on one sample and returns the loss.

    Raises:
        ConfigError: If a side path has a gradient.
    """
    with training_pass(model), torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda x: x):
        if not _side_paths(model, outline, starts, run):
            return False
    with _without_zero_parameters(model), training_pass(model):
        for output, sources in _side_paths(model, outline, starts, run):
            seed = torch.randn_like(output)
            gradients = torch.autograd.grad(output, list(sources), seed, retain_graph=True, allow_unused=True)
            for name, gradient in zip(sources.values(), gradients, strict=True):
                if gradient is not None and gradient.nan_to_num().any():
                    reason = f"an auxiliary loss or a skip connection sends a gradient to {name}"
                    raise _cannot_partition_error(model, reason)
    return True


def _side_paths(
    model: nn.Module, outline: ModelOutline, starts: Sequence[int], run: Callable[[], Tensor]
) -> list[tuple[Tensor, dict[Tensor, str]]]:
    """Find tensors that bypass a pipeline stage boundary. Return each affected stage output with those tensors."""
    blocks, names = model_blocks(model, outline), {module: name for name, module in model.named_modules()}
    early, late = ([model.get_submodule(name) for name in each] for each in (outline.before, outline.after))
    outputs: dict[nn.Module, Tensor] = {}
    leaves: dict[Tensor, nn.Module] = {}

    def cut(module: nn.Module, _args: Any, output: Any) -> Any:
        hidden = hidden_states(output)
        if not (isinstance(hidden, Tensor) and hidden.is_floating_point()):
            return output
        leaf = hidden.detach().requires_grad_()
        outputs[module] = hidden
        leaves[leaf] = module
        return with_hidden_states(output, leaf.clone())  # the model may modify it in place

    with forward_hooks([*early, *(blocks[start - 1] for start in starts)], cut):
        outputs[blocks[-1]] = run()
    paths = []
    for start, stop in zip(starts, [*starts[1:], len(blocks)], strict=True):
        if blocks[start - 1] not in outputs or blocks[stop - 1] not in outputs:  # skipped by LayerDrop
            continue
        stage_parameters = {each for module in (*blocks[start:stop], *late) for each in module.parameters()}
        earlier = (pair for module in (*early, *blocks[:start]) for pair in module.named_parameters(names[module]))
        foreign: dict[Tensor, str] = {each: name for name, each in earlier if each not in stage_parameters}
        foreign |= {leaf: names[module] for leaf, module in leaves.items() if module is not blocks[start - 1]}
        reached = graph_leaves(outputs[blocks[stop - 1]])
        if sources := {tensor: name for tensor, name in foreign.items() if tensor in reached}:
            paths.append((outputs[blocks[stop - 1]], sources))
    return paths


def graph_leaves(*outputs: Tensor) -> set[Tensor]:
    """Return the leaves of the autograd graph that these tensors depend on."""
    nodes: set[Any] = set()
    pending: list[Any] = [output.grad_fn for output in outputs]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [following for following, _ in node.next_functions]
    return {node.variable for node in nodes if hasattr(node, "variable")}


@contextlib.contextmanager
def training_pass(model: nn.Module) -> Iterator[None]:
    """Put custom modules in training mode. Built-in ones stay in eval mode, as BatchNorm rejects a single sample."""
    with without_side_effects(model, grad=True), ModuleState(model):
        for module in model.modules():
            module.training = not (type(module).__module__.startswith("torch.") or hasattr(module, "running_mean"))
        yield


@contextlib.contextmanager
def _without_zero_parameters(model: nn.Module) -> Iterator[None]:
    """Temporarily randomize the trainable parameters that start at zero, since training will make them nonzero."""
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
