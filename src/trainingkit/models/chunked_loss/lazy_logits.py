"""Logits that are computed only if something other than a cross-entropy needs them.

Scaling, soft-capping, upcasting and flattening are recorded, and later applied to each chunk. Any other operation gets
the full tensor, so no model computes a different loss. `LazyLogits` is neither a `Tensor` nor a dataclass, because DDP
and FSDP touch every tensor that they find in a model's output.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from trainingkit.compat.distributed import tree_flatten, tree_unflatten
from trainingkit.core.errors import StepError
from trainingkit.models.chunked_loss.cross_entropy import Projection, chunked_cross_entropy, fused_cross_entropy


@dataclass
class HeadCall:
    """The operands of one call of a linear head, and what became of its logits.

    Attributes:
        dtype: The dtype of the matmul.
        is_current: Returns whether the weight still has the values of this call.
        fused: Whether logits are computed only for labeled tokens, together with their gradient.
        full: The head's full output, once an operation has needed it.
        needed_by: The name of that operation.
        counted: Which targets the chunked cross-entropy counted, once it has run.
        correct: How many of them had the top logit.
    """

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None
    dtype: torch.dtype
    is_current: Callable[[], bool]
    fused: bool = False
    grad_enabled: bool = field(default_factory=torch.is_grad_enabled)
    full: Tensor | None = None
    needed_by: str | None = None
    counted: Tensor | None = None
    correct: Tensor | None = None


def _on_full_tensor(name: str) -> Callable[..., Any]:
    return lambda self, *args: getattr(self.materialize(name), name)(*args)


def _recorded_with_scalar(name: str) -> Callable[..., Any]:
    def method(self: LazyLogits, other: Any) -> Any:
        operation = operator.methodcaller(name, other)
        return self.then(operation) if isinstance(other, (int, float)) else operation(self.materialize(name))

    return method


class LazyLogits:
    """Stands for the output of `call` after `operations`, viewed as `shape`."""

    def __init__(
        self,
        call: HeadCall,
        shape: torch.Size,
        dtype: torch.dtype,
        operations: tuple[Callable[[Tensor], Tensor], ...] = (),
    ) -> None:
        self.call = call
        self.shape = shape
        self.dtype = dtype
        self.operations = operations
        self._value: Tensor | None = None

    __mul__ = __rmul__ = _recorded_with_scalar("__mul__")
    __truediv__ = _recorded_with_scalar("__truediv__")
    __add__, __radd__, __sub__, __rsub__ = map(_on_full_tensor, ("__add__", "__radd__", "__sub__", "__rsub__"))
    __neg__, __abs__, __pow__, __matmul__ = map(_on_full_tensor, ("__neg__", "__abs__", "__pow__", "__matmul__"))
    __lt__, __le__, __gt__, __ge__ = map(_on_full_tensor, ("__lt__", "__le__", "__gt__", "__ge__"))
    __eq__, __ne__, __rtruediv__ = map(_on_full_tensor, ("__eq__", "__ne__", "__rtruediv__"))
    __getitem__, __setitem__, __len__ = map(_on_full_tensor, ("__getitem__", "__setitem__", "__len__"))
    __hash__ = object.__hash__

    @property
    def device(self) -> torch.device:
        """The device of the logits."""
        return self.call.hidden.device

    def size(self, dim: int | None = None) -> Any:
        """Return the shape, or one of its dimensions."""
        return self.shape if dim is None else self.shape[dim]

    def float(self) -> Any:
        """Upcast to fp32."""
        return self.then(Tensor.float, torch.float32)

    def view(self, *shape: Any) -> Any:
        """Change the shape. Only flattening to [tokens, vocabulary] is lazy."""
        flat = torch.Size((self.shape[:-1].numel(), self.shape[-1]))
        if self.call.full is None and shape in (flat, (-1, flat[1]), (flat[0], -1)):
            return LazyLogits(self.call, flat, self.dtype, self.operations)
        return self.materialize("view").view(*shape)

    reshape = view

    def then(self, operation: Callable[[Tensor], Tensor], dtype: torch.dtype | None = None) -> Any:
        """Record an elementwise operation."""
        if self.call.full is not None:
            return operation(self.materialize())
        return LazyLogits(self.call, self.shape, dtype or self.dtype, (*self.operations, operation))

    def materialize(self, needed_by: str | None = None) -> Tensor:
        """Return the full tensor."""
        call = self.call
        if call.full is None and not call.is_current():
            raise StepError(
                "These logits were never computed, and their training step has ended.",
                field="memory.chunked_loss",
                next_step="Keep `output.logits.detach()` in the loss function, or set memory.chunked_loss = 'off'.",
            )
        with torch.set_grad_enabled(call.grad_enabled):
            if call.full is None:
                call.full, call.needed_by = Projection(call.dtype)(call.hidden, call.weight, call.bias), needed_by
            if self._value is None:
                value = call.full.view(self.shape)
                for operation in self.operations:
                    value = operation(value)
                self._value = value
        return self._value

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Tensor, name):
            raise AttributeError(name)
        return getattr(self.materialize(name), name)

    @classmethod
    def __torch_function__(cls, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Record `tanh`, chunk a plain cross-entropy, and run any other function on the full tensor."""
        kwargs = kwargs or {}
        if func is torch.tanh and not kwargs:
            return args[0].then(torch.tanh)
        if func is cross_entropy and isinstance(args[0], cls) and args[0]._can_chunk(args[1], kwargs):
            return args[0]._cross_entropy(args[1], kwargs["ignore_index"], kwargs["reduction"])
        leaves, structure = tree_flatten((args, kwargs))
        leaves = [leaf.materialize(func.__name__) if isinstance(leaf, cls) else leaf for leaf in leaves]
        args, kwargs = tree_unflatten(leaves, structure)
        return func(*args, **kwargs)

    def _can_chunk(self, target: Tensor, options: dict[str, Any]) -> bool:
        return (
            self.call.full is None
            and len(self.shape) == 2
            and (target.dtype, target.shape) == (torch.int64, self.shape[:1])
            and options["ignore_index"] < 0
            and not options["label_smoothing"]
            and all(options[name] is None for name in ("weight", "size_average", "reduce"))
        )

    def _cross_entropy(self, target: Tensor, ignore_index: int, reduction: str) -> Tensor:
        call = self.call
        call.counted = target != ignore_index
        project = Projection(call.dtype, self.operations)
        hidden = call.hidden.flatten(0, -2).to(call.dtype)
        loss, call.correct = (fused_cross_entropy if call.fused else chunked_cross_entropy)(
            project, hidden, call.weight, call.bias, target, ignore_index=ignore_index, reduction=reduction
        )
        return loss
