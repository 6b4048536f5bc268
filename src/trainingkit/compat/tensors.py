"""The private parts of PyTorch's tensors, pytrees, dispatcher and autograd."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import compress
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten

__all__ = ["TorchDispatchMode", "tree_flatten", "tree_leaves", "tree_map_only", "tree_unflatten"]
"""Names that PyTorch documents for extensions, but keeps in private modules."""

TO_COPY, UNSAFE_VIEW = torch.ops.aten._to_copy.default, torch.ops.aten._unsafe_view.default
"""The operators that `Tensor.to` and a copying `reshape` dispatch to."""
ATTENTION_OPERATORS = (
    torch.ops.aten._scaled_dot_product_flash_attention.default,
    torch.ops.aten._scaled_dot_product_cudnn_attention.default,
    torch.ops.aten._scaled_dot_product_efficient_attention.default,
    torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default,
)
"""The fused operators that `scaled_dot_product_attention` dispatches to."""
CPU_ATTENTION = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default
CPU_ATTENTION_BACKWARD = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward.default
"""Unlike the public function, these return and take the log-sum-exp."""
NO_TORCH_FUNCTION: Any = torch._C._disabled_torch_function_impl
"""The `__torch_function__` of a tensor subclass that only wants `__torch_dispatch__`."""
_DTYPE = attrgetter("dtype")


def version(tensor: Tensor) -> int:
    """Return the tensor's version counter, which autograd increments on each in-place modification."""
    return tensor._version


def preserved_versions(tensors: Sequence[Tensor]) -> AbstractContextManager[None]:
    """Return a context whose in-place writes do not invalidate the autograd graphs that have saved these tensors."""
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tuple(tensors))


def tensor_without_storage(kind: type[Tensor], shape: Sequence[int], **options: Any) -> Any:
    """Create an instance of a tensor subclass that has no memory but, unlike a meta tensor, reports a real device."""
    return Tensor._make_wrapper_subclass(kind, shape, **options)


@contextmanager
def intercept_trunc_normal(kind: type[Tensor], handle: Callable[..., None]) -> Iterator[None]:
    """Make `nn.init.trunc_normal_` call `handle(tensor, draw, generator)` for tensors of one subclass.

    It samples by rejection, so its operators depend on the values, and it does not support `__torch_function__`.
    """
    init: Any = torch.nn.init
    original = init._no_grad_trunc_normal_

    def intercepted(tensor: Tensor, mean: float, std: float, a: float, b: float, generator: Any = None) -> Tensor:
        draw = partial(original, mean=mean, std=std, a=a, b=b)
        if not isinstance(tensor, kind):
            return draw(tensor, generator=generator)
        handle(tensor, draw, generator)
        return tensor

    init._no_grad_trunc_normal_ = intercepted
    try:
        yield
    finally:
        init._no_grad_trunc_normal_ = original


def swap_frozen_tensors(first: Any, second: Any) -> None:
    """Swap two tensors that need no gradient. Unlike `swap_tensors`, allow old graphs, which keep the old values."""
    torch._C._swap_tensor_impl(first, second)
    first.__class__, second.__class__ = second.__class__, first.__class__
    first.__dict__, second.__dict__ = second.__dict__, first.__dict__


def mutates_inputs(operator: Any) -> bool:
    """Return whether a dispatched operator writes to an argument, which only its private schema says."""
    return operator._schema.is_mutable


def view_base(tensor: object) -> Tensor | None:
    """Return the tensor that `tensor` is a view of, or None."""
    return getattr(tensor, "_base", None)


def has_aliases(tensor: Tensor) -> bool:
    """Return whether another tensor uses the same storage."""
    storage = tensor.untyped_storage()
    return torch._C._storage_Use_Count(storage._cdata) > 2  # The storage's Python object counts too.


def sparse_parts(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and values of a sparse COO tensor. The public accessors require it to be coalesced."""
    return tensor._indices(), tensor._values()


def local_tensor(tensor: Any) -> Tensor:
    """Return this rank's shard of a DTensor, or a plain tensor unchanged. Unlike `to_local`, it bypasses autograd."""
    return getattr(tensor, "_local_tensor", tensor)


def current_backward() -> int:
    """Return the unique ID of the backward pass running on this thread, or -1 outside backward."""
    return torch._C._current_graph_task_id()


def is_tracing() -> bool:
    """Return whether `torch.jit.trace` or a transform of `torch.func` is recording operators."""
    return torch._C._is_tracing() or torch._C._are_functorch_transforms_active()


def softmax_backward(gradient: Tensor, output: Tensor) -> Tensor:
    """Return the gradient of the input of a softmax over the last dimension, in one pass."""
    return torch._softmax_backward_data(gradient, output, -1, output.dtype)  # pyright: ignore[reportPrivateImportUsage]


def norms(tensors: list[torch.Tensor], dtype: torch.dtype | None = None) -> list[float]:
    """Return the norms of one or more tensors on the same device."""
    return stacked_norms(tensors, dtype).tolist()


def stacked_norms(tensors: list[torch.Tensor], dtype: torch.dtype | None = None) -> Tensor:
    """Return `norms` as one tensor without waiting for the device, using a foreach kernel."""
    return torch.stack(torch._foreach_norm(tensors, dtype=dtype))  # pyright: ignore[reportPrivateImportUsage]


def multiply(tensors: list[torch.Tensor], factors: Sequence[float]) -> None:
    """Multiply each tensor by its factor in place, using a foreach kernel."""
    if tensors:
        torch._foreach_mul_(tensors, list(factors))  # pyright: ignore[reportPrivateImportUsage]


def copy_all(sources: list[torch.Tensor], targets: list[torch.Tensor]) -> None:
    """Copy each source into its target, using a foreach kernel."""
    if sources:
        torch._foreach_copy_(targets, sources)  # pyright: ignore[reportPrivateImportUsage]


def copy_by_dtype(sources: list[torch.Tensor], targets: list[torch.Tensor]) -> None:
    """Call `copy_all` once for each pair of dtypes. Given mixed ones, a GPU would launch a kernel for each tensor."""
    kinds = list(zip(map(_DTYPE, sources), map(_DTYPE, targets), strict=True))
    for kind in dict.fromkeys(kinds):
        is_chosen = list(map(kind.__eq__, kinds))
        copy_all(list(compress(sources, is_chosen)), list(compress(targets, is_chosen)))


def add_all(sources: list[torch.Tensor], targets: list[torch.Tensor]) -> None:
    """Add each source to its target in place, using a foreach kernel."""
    if sources:
        torch._foreach_add_(targets, sources)  # pyright: ignore[reportPrivateImportUsage]


def clone_all(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return a copy of each tensor, using a foreach kernel."""
    return list(torch._foreach_clone(tensors)) if tensors else []  # pyright: ignore[reportPrivateImportUsage]


def flatten_all(tensors: list[Tensor]) -> Tensor:
    """Return the concatenated row-major elements of some tensors. For a single tensor, this may be a view."""
    return torch._C._nn.flatten_dense_tensors(tensors)  # pyright: ignore[reportAttributeAccessIssue]


def split_like(flat: Tensor, tensors: list[Tensor]) -> list[Tensor]:
    """Return consecutive views of a flat tensor in the shapes of some tensors, none of which may be empty."""
    return torch._C._nn.unflatten_dense_tensors(flat, tensors)  # pyright: ignore[reportAttributeAccessIssue]


def default_device_is_set() -> bool:
    """Return whether a default device may be set. This is much faster than `torch.get_default_device`."""
    return bool(torch._C._len_torch_function_stack())


def never_compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a function like `torch.compiler.disable`, but import Dynamo only when it is first called."""
    return torch._disable_dynamo(function)  # pyright: ignore[reportPrivateImportUsage]


def without_subclass_functions() -> AbstractContextManager[None]:
    """Return a context in which the `__torch_function__` of tensor subclasses is not called."""
    return torch._C.DisableTorchFunctionSubclass()


def allows_graph_breaks() -> bool:
    """Return whether the code that Dynamo is tracing was compiled without `fullgraph`. Call it only while compiling."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    return not InstructionTranslator.current_tx().one_graph


# This is `torch.compiler.assume_constant_result`, without its import of Dynamo.
vars(allows_graph_breaks)["_dynamo_marked_constant"] = True


class CrossEntropyNode:
    """Exposes the values saved by a cross-entropy's autograd node, such as the denominator of the mean loss."""

    def __init__(self, node: Any) -> None:
        self.node = node

    @property
    def is_mean(self) -> bool:
        """Whether the reduction is "mean", which autograd stores as 1."""
        return self.node._saved_reduction == 1

    @property
    def denominator(self) -> Tensor:
        """The total weight of the targets, on the device of the loss."""
        return self.node._saved_total_weight

    @property
    def target(self) -> Tensor:
        """The labels, including ignored ones."""
        return self.node._saved_target

    @property
    def has_class_weights(self) -> bool:
        """Whether classes are weighted."""
        return self.node._saved_weight is not None

    def ignores(self, label: int) -> bool:
        """Return whether `label` is the ignore index."""
        return (self.node._saved_ignore_index - label) % 2**64 == 0  # autograd reports it as unsigned


def uses_tf32() -> bool:
    """Return whether fp32 matmuls on a GPU use TF32. `allow_tf32` would raise if a script has set `fp32_precision`."""
    return torch.backends.cuda.matmul.fp32_precision == "tf32"
