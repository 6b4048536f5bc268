"""Stand in for a head's logits, and compute their cross-entropy in chunks when a model asks for it."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, nll_loss

from trainingkit.compat.tensors import tree_flatten, tree_unflatten
from trainingkit.core.errors import StepError
from trainingkit.models.chunked_loss.one_pass import OnePassLogProbabilities
from trainingkit.models.chunked_loss.projection import Projection
from trainingkit.models.chunked_loss.sliced import SlicedLogProbabilities
from trainingkit.models.chunked_loss.softmax import Compiler
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit
from trainingkit.models.collectives import with_summed_gradient
from trainingkit.models.deferred import stored_values
from trainingkit.models.forward_wrappers import FrozenMatmul
from trainingkit.models.speedups import CHUNKED_LOSS, FUSED_LOSS, TALLY


@dataclass
class HeadCall:
    """Records the inputs of one call of the output head, and how its logits were used.

    Attributes:
        dtype: The dtype of the matmul.
        is_current: Returns whether the weight still has the values of this call.
        fused: Whether logits are computed only for labeled tokens, together with their gradient.
        full: The head's full output, once an operation has needed it.
        needed_by: The name of that operation.
        counted: Which targets the chunked cross-entropy counted, once it has run.
        correct: How many of them had the top logit.
        matmul: Replaces the fused loss's matmuls with a frozen weight.
        may_use_numba: Whether a CPU may compute the fused loss's softmax with a Numba kernel.
        compiler: Compiles that softmax on a GPU.
        selects_rows: Whether the fused loss drops the tokens without a label, instead of masking them.
        trained_tokens, trained_logits: The tokens whose rows LoRA trains, and their logits, which replace the weight's.
        split: The part of the vocabulary that `weight` and `bias` hold, if that is not all of it.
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
    matmul: FrozenMatmul | None = None
    may_use_numba: bool = False
    compiler: Compiler | None = None
    selects_rows: bool = True
    trained_tokens: Sequence[int] = ()
    trained_logits: Tensor | None = None
    split: VocabularySplit | None = None

    def split_over(self, split: VocabularySplit) -> None:
        """Keep only this rank's part of the vocabulary."""
        self.split = split
        self.hidden = with_summed_gradient(self.hidden.to(self.dtype), split.mesh)
        self.weight = split.own_rows(self.weight)
        self.bias = None if self.bias is None else split.own_rows(self.bias)


def _materializing_method(name: str) -> Callable[..., Any]:
    return lambda self, *args: getattr(self.materialize(name), name)(*args)


def _lazy_scalar_method(name: str) -> Callable[..., Any]:
    def method(self: LazyLogits, other: Any) -> Any:
        operation = operator.methodcaller(name, other)
        return self.then(operation) if isinstance(other, (int, float)) else operation(self.materialize(name))

    return method


class LazyLogits:
    """Logits that are computed only if something other than a cross-entropy needs them.

    They stand for the output of `call` after `operations`, viewed as `shape`. Scaling, soft-capping, upcasting and
    flattening are recorded, and later applied to each chunk. Any other operation gets the full tensor, so no model
    computes a different loss. This class is neither a `Tensor` nor a dataclass, because DDP and FSDP touch every tensor
    that they find in a model's output.
    """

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

    __mul__ = __rmul__ = _lazy_scalar_method("__mul__")
    __truediv__ = _lazy_scalar_method("__truediv__")
    __add__, __radd__, __sub__, __rsub__ = map(_materializing_method, ("__add__", "__radd__", "__sub__", "__rsub__"))
    __neg__, __abs__, __pow__, __matmul__ = map(_materializing_method, ("__neg__", "__abs__", "__pow__", "__matmul__"))
    __lt__, __le__, __gt__, __ge__ = map(_materializing_method, ("__lt__", "__le__", "__gt__", "__ge__"))
    __eq__, __ne__, __rtruediv__ = map(_materializing_method, ("__eq__", "__ne__", "__rtruediv__"))
    __getitem__, __setitem__, __len__ = map(_materializing_method, ("__getitem__", "__setitem__", "__len__"))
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
                "The logits cannot be read after their training step, because the chunked loss does not store them.",
                field="memory.chunked_loss",
                next_step="Keep `output.logits.detach()` in the loss function, or set memory.chunked_loss = 'off'.",
            )
        with torch.set_grad_enabled(call.grad_enabled):
            if call.full is None:
                project = Projection(call.dtype, trained_tokens=call.trained_tokens)
                logits = project(call.hidden, call.weight, call.bias, call.trained_logits)
                call.full = logits if call.split is None else call.split.gather_logits(logits)
                call.needed_by = needed_by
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
        """Return `cross_entropy(self.float(), target)` for a negative `ignore_index`, and count the top-1 hits."""
        call, weight = self.call, self.call.weight
        call.counted = target != ignore_index
        project = Projection(
            call.dtype, self.operations, call.trained_tokens, call.may_use_numba, call.split, call.compiler
        )
        trained = None if call.trained_logits is None else call.trained_logits.flatten(0, -2)
        hidden = call.hidden.flatten(0, -2).to(call.dtype)
        labeled = (target >= 0) & (target < self.shape[-1])
        upcasts_weight = project.dtype.itemsize > weight.element_size() and call.matmul is None
        in_one_pass = call.fused and reduction != "none" and project.dtype != torch.float16 and not upcasts_weight
        for name in (CHUNKED_LOSS, FUSED_LOSS)[: 1 + in_one_pass] if TALLY.is_counting else ():
            TALLY.hit(name)
        if call.matmul is not None and not in_one_pass:
            weight = stored_values(weight)  # Each slice of an offloaded weight would read all of it.
        tokens = target.masked_fill(~labeled, -1)
        is_traced = type(target) is not Tensor  # Memory prediction has no values, and assumes a label everywhere.
        rows = labeled.nonzero().squeeze(1) if call.fused and call.selects_rows and not is_traced else None
        if rows is not None:
            tokens = tokens[rows]
            hidden = hidden.index_select(0, rows)
            trained = None if trained is None else trained.index_select(0, rows)
        inputs = project, tokens, hidden, weight, call.bias, trained
        if in_one_pass:
            values, call.correct = OnePassLogProbabilities.apply(*inputs, torch.is_grad_enabled(), call.matmul)
        else:
            values, call.correct = SlicedLogProbabilities.apply(*inputs)
        log_probabilities = values if rows is None else values.new_zeros(len(target)).index_copy(0, rows, values)
        # `nll_loss` rejects invalid targets, and the trainer reads the loss's denominator from its autograd node.
        first_class = target.masked_fill(labeled, 0)
        return nll_loss(log_probabilities[:, None], first_class, ignore_index=ignore_index, reduction=reduction)
