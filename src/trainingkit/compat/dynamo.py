"""The private parts of `torch.compile`: its settings, backends and errors. Each function imports it when called."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import MethodType
from typing import Any

import torch
from torch import nn

MAX_BLOCK_GRAPHS = 32
"""The variants of a block that are compiled. Blocks share them, and may differ in kind and in their number formats."""
SAVED_IN_GRAPHS = (
    "aten::_scaled_mm",
    "torch_attn::_varlen_attn",
    "trainingkit::cpu_varlen",
    "_c10d_functional::reduce_scatter_tensor",
)
"""The names of fp8 matmuls, attention on packed rows, and the collective that ends a tensor-parallel region."""


def raised_recompile_limit(graphs: int) -> AbstractContextManager[Any]:
    """Return a context in which Dynamo keeps at least this many graphs per function. Only its config can be patched."""
    return torch._dynamo.config.patch(recompile_limit=max(graphs, torch._dynamo.config.recompile_limit))


def eager_on_failure() -> AbstractContextManager[Any]:
    """Return a context in which a function that fails to compile runs eagerly."""
    return torch._dynamo.config.patch(suppress_errors=True)


@contextlib.contextmanager
def tracing_block(block: nn.Module, *, whole: bool) -> Iterator[None]:
    """Provide the context in which to call a compiled block.

    Args:
        whole: Whether the block is one graph. Otherwise a part may already have run when a later one fails to compile,
            so that part runs eagerly instead of raising.
    """
    settings = {
        "recompile_limit": MAX_BLOCK_GRAPHS,
        "suppress_errors": not whole,
        # By default, Dynamo would overlook a hook or a wrapper that is added later, or to only one of the blocks.
        "skip_nnmodule_hook_guards": False,
        "skip_fsdp_guards": False,
        # A recomputed block must not repeat its side effects. transformers' attention has one, with `kernels`.
        "skip_fwd_side_effects_in_bwd_under_checkpoint": True,
        "optimize_ddp": False,  # The gradients of separate blocks already become ready one after the other.
        "specialize_float": True,  # A norm's epsilon is a constant, also with dynamic shapes.
    }
    with torch._dynamo.config.patch(settings), _forwards_as_methods(block):
        yield


@contextlib.contextmanager
def _forwards_as_methods(block: nn.Module) -> Iterator[None]:
    """Present each layer's replaced `forward` as a method, so that equal blocks share a graph.

    Dynamo compares a method by its code and by what that reads, but any other callable by its identity.
    """
    layers = [vars(layer) for layer in block.modules() if layer is not block and "forward" in vars(layer)]
    forwards = [layer["forward"] for layer in layers]
    for layer in layers:
        layer["forward"] = MethodType(_call_forward, layer["forward"])
    try:
        yield
    finally:
        for layer, forward in zip(layers, forwards, strict=True):
            layer["forward"] = forward


def _call_forward(forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return forward(*args, **kwargs)


def vary_length(tensor: torch.Tensor) -> torch.Tensor:
    """Make compiled code accept any length of this tensor from the start, and return the tensor."""
    torch._dynamo.maybe_mark_dynamic(tensor, 0)
    return tensor


def prefer_oldest_graphs() -> None:
    """Make Dynamo choose the first graph that fits a call, so that a recomputed pass runs the graph that it ran before.

    Versions without this switch try the most recently used graph first.
    """
    bindings: Any = torch._C  # The stubs lack this module.
    getattr(bindings._dynamo.eval_frame, "_set_lru_cache", lambda _: None)(False)


class StateUpdateError(Exception):
    """A graph updates a buffer in place. Its compiled backward pass could read the new value instead of the old one."""


def updated_buffers(graph: Any) -> list[str]:
    """Return the names of the inputs without a gradient that a traced graph writes to."""
    values = {node.name: node.meta.get("example_value") for node in graph.graph.find_nodes(op="placeholder")}
    tensors = {name: value for name, value in values.items() if isinstance(value, torch.Tensor)}
    return [name for name, tensor in tensors.items() if tensor._version and not tensor.requires_grad]


def lower_graph(backend: str | Callable[..., Any], graph: Any, inputs: Any) -> Callable[..., Any]:
    """Compile a graph that Dynamo has traced, with a backend of `torch.compile`."""
    from torch._dynamo.backends.registry import lookup_backend
    from torch._functorch import config as autograd_config
    from torch._inductor import config as inductor_config

    _save_rng_states_before_meshes()
    settings = {
        # Backward is compiled now, while a failure can still be handled.
        "force_non_lazy_backward_lowering": True,
        # Backward repeats elementwise work, such as norms and gates, which saves a quarter of a Llama's activations.
        "ban_recompute_materialized_backward": False,
    }
    autograd_settings = autograd_config.patch(settings)
    with autograd_settings, inductor_config.patch(fallback_random=True):  # Dropout draws the masks of eager code.
        return lookup_backend(backend)(graph, inputs)


@functools.cache
def _save_rng_states_before_meshes() -> None:
    """Correct where a graph that recomputes attention or dropout returns the generator states for its backward.

    Saved tensors must precede all other saved values. PyTorch inserts the states before the saved sizes, but after
    the `DeviceMesh` of a tensor-parallel layer, and then fails in the first pass.
    """
    from torch._functorch import partitioners

    names: Any = vars(partitioners)
    original = names["functionalize_rng_ops"]
    is_opaque = names["is_opaque_node"]

    def functionalize(joint: Any, forward: Any, backward: Any, trailing: int, *args: Any, **kwargs: Any) -> Any:
        outputs = forward.graph.find_nodes(op="output")[0].args[0]
        while trailing < len(outputs) and is_opaque(outputs[-1 - trailing]):
            trailing += 1
        forward, backward = original(joint, forward, backward, trailing, *args, **kwargs)
        inputs = backward.graph.find_nodes(op="placeholder")
        tangent = next(node for node in inputs if "tangent" in node.name)
        for node in inputs[: inputs.index(tangent)]:
            if is_opaque(node):
                tangent.prepend(node)
        backward.recompile()
        return forward, backward

    names["functionalize_rng_ops"] = functionalize


def asks_to_trace_again(error: Exception) -> bool:
    """Return whether a backend's exception is a message to Dynamo, and not a failure."""
    from torch._dynamo import exc

    return isinstance(error, (exc.RestartAnalysis, exc.SkipFrame))


def is_at_recompile_limit(error: Exception) -> bool:
    """Return whether no graph fits a call, and Dynamo compiles no more of them."""
    from torch._dynamo import exc

    return isinstance(error, exc.FailOnRecompileLimitHit)


def is_backend_failure(error: Exception) -> bool:
    """Return whether a function was traced, but no code could be generated for it."""
    from torch._dynamo import exc

    return isinstance(error, exc.ShortenTraceback)  # the base of Inductor's errors and of those of other backends


def is_tracing_failure(error: Exception) -> bool:
    """Return whether Dynamo could not capture a function as one graph."""
    from torch._dynamo import exc

    if isinstance(getattr(error, "inner_exception", None), StateUpdateError):
        return True
    return isinstance(error, exc.TorchDynamoException) and not is_backend_failure(error)


def describe_compiler_error(error: BaseException) -> str:
    """Return a clause that names a backend's exception."""
    return f"the compiler raised {type(getattr(error, 'inner_exception', error)).__name__}"
