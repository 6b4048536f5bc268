"""Find the parameters that a tensor-parallel plan omits, although they act on split activations.

Between a column-wise and a row-wise layer, each rank has only its part of the activations. Any whole tensor that joins
them there, such as a per-head gate, gets only a term of its gradient on each rank. No list of names can cover every
model, so one forward pass of the whole model records its autograd graph, cut at those layers. The leaves that the
inputs of row-wise layers depend on get partial gradients, and those that anything else depends on get whole ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from trainingkit.core.errors import ConfigError
from trainingkit.models.proxy_weights import stand_in_weights
from trainingkit.parallel.blocks import forward_hooks, graph_leaves, training_pass
from trainingkit.parallel.tensor_styles import COLWISE, FUSED_QKV, ROWWISE, mark_partial_gradients

ENTRY_STYLES = (COLWISE, FUSED_QKV, "unit_colwise", "packed_colwise", "mla_kv_a_proj")
"""The styles of layers that take whole activations, and whose outputs may meet split ones."""
EXIT_STYLES = (ROWWISE, "unit_rowwise")
"""The styles of layers that take split activations and return whole ones."""


def mark_omitted_parameters(model: nn.Module, plan: Mapping[str, str], run: Callable[[], Tensor]) -> None:
    """Mark the parameters whose gradients the tensor-parallel ranks must sum. This reads no deferred weights.

    Args:
        model: The whole model, before it is split.
        plan: The style of each module or parameter, by its name.
        run: Runs the model on one sample and returns the loss.

    Raises:
        ConfigError: If a gradient would be partly whole and partly a term, so that no sum could correct it.
    """
    modules = dict(model.named_modules())
    entries = [modules[name] for name, style in plan.items() if style in ENTRY_STYLES and name in modules]
    exits = {modules[name]: name for name, style in plan.items() if style in EXIT_STYLES and name in modules}
    graph = _CutGraph()
    with (
        stand_in_weights(model),
        training_pass(model),
        saved_tensors_hooks(lambda _: None, lambda x: x),
        forward_hooks(entries, graph.cut_entry),
        forward_hooks(exits, graph.cut_exit),
    ):
        loss = run()
        owners: dict[Tensor, nn.Module] = {
            parameter: module for module in modules.values() for parameter in module.parameters(recurse=False)
        }
    whole = graph_leaves(loss, *graph.whole_inputs)
    # A mark covers all of a module's own parameters.
    whole_modules = {owners.get(leaf) for leaf in whole}
    for layer, name in exits.items():
        path = name.rpartition(".")[0]
        if layer not in graph.split_inputs:
            _require_complete_plan(model, path, plan)
            continue
        for leaf in graph_leaves(*graph.split_inputs[layer]) - graph.entry_outputs:
            owner = owners.get(leaf)
            if owner is None or owner in whole_modules:
                raise _unsupported_error(model, f"{path} mixes its split activations with a tensor that is not split")
            mark_partial_gradients(owner, skip=tuple(owner.children()))


class _CutGraph:
    """Forward hooks that give each split layer's output a new leaf, and record its input."""

    def __init__(self) -> None:
        self.whole_inputs: list[Tensor] = []
        self.split_inputs: dict[nn.Module, list[Tensor]] = {}
        self.entry_outputs: set[Tensor] = set()

    def cut_entry(self, _layer: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor:
        self.whole_inputs.append(args[0])
        leaf = output.detach().requires_grad_()
        self.entry_outputs.add(leaf)
        return leaf.clone()  # The model may change it in place.

    def cut_exit(self, layer: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor:
        self.split_inputs.setdefault(layer, []).append(args[0])
        return output.detach().requires_grad_().clone()


def _require_complete_plan(model: nn.Module, path: str, plan: Mapping[str, str]) -> None:
    """Raise ConfigError if the plan omits a trainable parameter of a module that the trial did not reach."""
    planned = tuple(f"{name}." for name in plan if name.startswith(f"{path}."))
    for name, parameter in model.get_submodule(path).named_parameters(prefix=path):
        if parameter.requires_grad and not f"{name}.".startswith(planned):
            raise _unsupported_error(model, f"its plan omits {name}, and a trial on one sample did not run that layer")


def _unsupported_error(model: nn.Module, reason: str) -> ConfigError:
    return ConfigError(
        "Tensor parallelism would give this model wrong gradients.",
        field="parallel.tensor",
        found=f"{type(model).__name__}: {reason}",
        expected="a tensor-parallel plan that covers what runs between column-wise and row-wise layers",
        next_step="Use parallel.shard instead, which works with any model.",
    )
