"""Compute a language model's loss without its full [tokens, vocabulary] logits.

The model runs its own `forward`, but `chunk_loss` makes its output head return `LazyLogits` in calls that compute a
loss. Their cross-entropy is computed from the hidden states [N, d] and the head's weight [V, d] in one of two ways:

- The fused loss computes logits only for the tokens that have a label, a few hundred tokens at a time, and their
  gradient in the same pass. That takes no more matmuls than plain autograd.
- The chunked loss works on slices of the vocabulary. Forward keeps only each token's log-sum-exp, and backward
  recomputes the logits, which costs another matmul of N V d multiplications. It serves fp16, whose gradients need the
  loss scale, and bf16 weights that are upcast for each use.

LoRA may train a few rows of a frozen head. Their logits [N, rows] are computed by plain autograd, and overwrite those
columns of each chunk, so the weight is not copied and gets no gradient.

Under tensor parallelism, each rank does all this for its part of the vocabulary (`vocabulary.py`).

PyTorch's `linear_cross_entropy` is not used: version 2.11 lacks it, and it cannot soft-cap logits.
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.functional import cross_entropy, linear, nll_loss

from trainingkit.compat.autograd import needed_gradients
from trainingkit.compat.modules import has_output_hooks, parameter_table
from trainingkit.compat.tensors import tree_flatten, tree_unflatten
from trainingkit.core.errors import StepError
from trainingkit.device.streams import known_host_values
from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss.softmax import Compiler, locate_targets, softmax_gradient
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit, can_split_vocabulary
from trainingkit.models.collectives import with_summed_gradient
from trainingkit.models.deferred import stored_values
from trainingkit.models.forward_wrappers import Forward, FrozenMatmul, Slot, frozen_matmul, unwrap_forward, wrap_forward
from trainingkit.models.speedups import CHUNKED_LOSS, FUSED_LOSS, TALLY
from trainingkit.models.token_rows import overwrite_logits, token_index, trained_rows

__all__ = ["LazyLogits", "chunk_loss", "chunked_heads"]

CPU_CHUNK, GPU_CHUNK = 1 << 20, 1 << 25
"""Elements in a slice of the logits or of the weight. A GPU needs larger slices to hide its launch overhead."""
MIN_COLUMNS, CPU_SOFTMAX_ROWS = 256, 32
MAX_CPU_ROWS, MAX_GPU_ROWS = 256, 1024
"""The maximum number of tokens whose logits exist at once. Matmuls with fewer rows are memory-bound."""

LARGE_VOCABULARY, LARGE_LOGITS = 1 << 14, 1 << 24
"""With "auto", a loss is chunked if the vocabulary and the batch's logits have at least this many elements."""
MOSTLY_LABELED = 0.9
"""With this fraction of labels, a GPU computes the logits of all tokens, because selecting some would wait for it."""

_ATTRIBUTE = "_trainingkit_chunked_head"


def chunk_loss(model: Any, mode: str, *, tensor_parallel: bool = False, fused: bool = False) -> str | None:
    """Apply `memory.chunked_loss` to a model in place, and return a notice if that is not possible.

    Args:
        mode: "auto", "on" or "off".
        fused: Compute logits only for labeled tokens, together with their gradient.
    """
    head = model.get_output_embeddings() if mode != "off" and hasattr(model, "get_output_embeddings") else None
    if mode == "off" or (mode == "auto" and getattr(_linear(head), "out_features", 0) < LARGE_VOCABULARY):
        return None
    if head is None:
        return _full_logits_notice("the model does not return an output head from `get_output_embeddings`")
    if type(_linear(head)) is not nn.Linear or "weight" not in parameter_table(_linear(head)):
        return _full_logits_notice("the output head has an adapter or is not a plain linear layer")
    if tensor_parallel and _linear(head) is not head:
        return _full_logits_notice("parallel.tensor cannot split an output head of which only some rows are trained")
    if not hasattr(head, _ATTRIBUTE):
        min_logits = LARGE_LOGITS if mode == "auto" and not fused else 0  # The fused loss has no extra matmul.
        setattr(head, _ATTRIBUTE, ChunkedHead(model, head, min_logits, fused=fused))
    return None


def chunked_heads(model: nn.Module) -> list[ChunkedHead]:
    """Return the wrappers that `chunk_loss` has installed in a model."""
    return [vars(module)[_ATTRIBUTE] for module in model.modules() if _ATTRIBUTE in vars(module)]


class ChunkedHead:
    """Wraps a linear head. It has an effect only while the model runs with `labels`, so generation is unchanged.

    Attributes:
        compiler: Compiles the fused loss's softmax on a GPU. It is set along with compiled blocks.
    """

    # A pickled model may lack these.
    compiler: Compiler | None = None
    _selects_rows = True
    _fused = False
    _may_use_numba = False
    _split: VocabularySplit | None = None

    def __init__(self, model: nn.Module, head: nn.Linear, min_logits: int, *, fused: bool = False) -> None:
        self._head = head
        self._fused = fused
        self._may_use_numba = parameter_table(_linear(head))["weight"].numel() >= kernels.MIN_WIDTH * LARGE_VOCABULARY
        self._min_logits = min_logits
        self._calls: list[HeadCall] | None = None
        self._needed_by: str | None = None
        self._reported = False
        self._generation = 0
        wrap_forward(head, Slot.CHUNKED_LOSS, self)
        model.register_forward_pre_hook(self._begin, with_kwargs=True)  # A pickled model names both hooks.
        model.register_forward_hook(self._end, always_call=True)

    def __call__(self, forward: Forward, hidden: torch.Tensor) -> Any:
        """Return the head's logits, lazily if possible."""
        head, device = self._head, hidden.device.type
        shape = torch.Size((*hidden.shape[:-1], _linear(head).out_features))
        if self._calls is None or self._needed_by or shape.numel() < self._min_logits:
            return forward(hidden)
        if has_output_hooks(head) or hidden.dtype == torch.float64:  # hooks expect a tensor
            return forward(hidden)
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else hidden.dtype
        stored, generation = parameter_table(_linear(head)), self._generation  # bf16 weights are upcast slice by slice
        call = HeadCall(
            hidden,
            stored["weight"],
            stored["bias"],
            dtype,
            lambda: generation == self._generation,
            self._fused,
            matmul=frozen_matmul(head),
            may_use_numba=self._may_use_numba,
            compiler=self.compiler,
            selects_rows=self._selects_rows,
        )
        if self._split is not None:
            call.split_over(self._split)
        if _linear(head) is not head and (rows := trained_rows(head.token_adapter)) is not None:
            call.trained_tokens = rows.tokens
            call.trained_logits = Projection(dtype)(hidden, rows.weight, rows.select_bias(call.bias))
        elif _linear(head) is not head:
            call.weight = head.weight
        self._calls.append(call)
        return LazyLogits(call, shape, dtype)

    @contextlib.contextmanager
    def splitting(self, mesh: DeviceMesh) -> Iterator[None]:
        """Let the enclosed code apply tensor parallelism to the head, and then divide the vocabulary over `mesh`.

        That code replaces the head's forward with one that gathers, so this wrapper must move outside of it.
        """
        unwrap_forward(self._head, Slot.CHUNKED_LOSS)
        yield
        if can_split_vocabulary(self._head.out_features, mesh.size()):
            self._split = VocabularySplit(mesh, self._head.out_features)
            wrap_forward(self._head, Slot.CHUNKED_LOSS, self)

    def expire(self) -> None:
        """Invalidate the lazy logits of earlier calls, because the weight may now change or be resharded."""
        self._generation += 1

    def take_notice(self) -> str | None:
        """Return a notice, once, if the model has turned out to need its full logits."""
        if self._needed_by is None or self._reported:
            return None
        self._reported = True
        return _full_logits_notice(f"the model needs them for `{self._needed_by.strip('_')}`")

    def _begin(self, _model: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        labels = kwargs.get("labels")
        self._calls = None if labels is None else []
        on_host = known_host_values(labels) if isinstance(labels, Tensor) and not labels.is_cpu else None
        self._selects_rows = on_host is None or int((on_host >= 0).sum()) < MOSTLY_LABELED * on_host.numel()

    def _end(self, _model: nn.Module, _args: Any, _output: Any) -> None:
        for call in self._calls or ():
            self._needed_by = self._needed_by or call.needed_by
        self._calls = None


def _linear(head: Any) -> Any:
    """Return the linear layer inside peft's trainable-tokens wrapper, or `head` itself if it is not wrapped."""
    return head.original_module if type(head).__name__ == "TrainableTokensWrapper" else head


def _full_logits_notice(reason: str) -> str:
    return f"Note: memory.chunked_loss is not used, and the full logits are computed: {reason}."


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
            values, call.correct = _OnePassLogProbabilities.apply(*inputs, torch.is_grad_enabled(), call.matmul)
        else:
            values, call.correct = _TargetLogProbabilities.apply(*inputs)
        log_probabilities = values if rows is None else values.new_zeros(len(target)).index_copy(0, rows, values)
        # `nll_loss` rejects invalid targets, and the trainer reads the loss's denominator from its autograd node.
        first_class = target.masked_fill(labeled, 0)
        return nll_loss(log_probabilities[:, None], first_class, ignore_index=ignore_index, reduction=reduction)


@dataclass(frozen=True)
class Projection:
    """The head's matmul and subsequent elementwise operations. It is stored in the graph, so it holds no tensors."""

    dtype: torch.dtype
    operations: tuple[Callable[[Tensor], Tensor], ...] = ()
    trained_tokens: Sequence[int] = ()
    may_use_numba: bool = False
    split: VocabularySplit | None = None
    compiler: Compiler | None = None

    @property
    def first_token(self) -> int:
        """The token of the weight's first row."""
        return 0 if self.split is None else self.split.start

    def __call__(
        self, hidden: Tensor, weight: Tensor, bias: Tensor | None, trained: Tensor | None = None, start: int = 0
    ) -> Tensor:
        """Compute the logits of a vocabulary slice that begins at `start`. `trained` holds those of trained tokens."""
        with torch.autocast(hidden.device.type, enabled=False):
            logits = linear(hidden.to(self.dtype), weight.to(self.dtype), None if bias is None else bias.to(self.dtype))
            logits = logits if trained is None else overwrite_logits(logits, self.trained_tokens, trained, start)
        return self.transform(logits)

    def transform(self, logits: Tensor) -> Tensor:
        """Apply the elementwise operations."""
        for operation in self.operations:
            logits = operation(logits)
        return logits


class _OnePassLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target, and the gradients of their sum."""

    @staticmethod
    def forward(ctx: Any, project: Projection, target: Tensor, hidden: Tensor, *rest: Any) -> tuple[Tensor, Tensor]:
        """Return the targets' log-probabilities [N], and the number of correct top-1 predictions."""
        weight, bias, trained, grad_enabled, matmul = rest
        needs_grad = [grad_enabled and needed for needed in ctx.needs_input_grad[2:6]]
        totals: list[Any] = [
            torch.zeros_like(each, dtype=torch.float32) if needed else None
            for each, needed in zip((hidden, weight, bias, trained), needs_grad, strict=True)
        ]
        values, correct = hidden.new_empty(len(hidden), dtype=torch.float32), target.new_zeros(())
        weight = weight if matmul else weight.to(project.dtype)
        bias = None if bias is None else bias.to(project.dtype)
        max_rows = MAX_CPU_ROWS if hidden.is_cpu else MAX_GPU_ROWS
        if project.split is not None:  # The rows are shorter, and each chunk costs a collective.
            max_rows *= project.split.mesh.size()
        chunks = max(1, -(-len(hidden) // max_rows))
        buffer = hidden.new_empty((0 if matmul else -(-len(hidden) // chunks), len(weight)))  # Reuse saves page faults.
        columns = None if trained is None else token_index(project.trained_tokens, hidden.device)
        cached_weight = getattr(matmul, "cached_weight", contextlib.nullcontext)
        with torch.autocast(hidden.device.type, enabled=False), cached_weight():
            for chunk in range(chunks):
                rows = slice(chunk * len(hidden) // chunks, (chunk + 1) * len(hidden) // chunks)
                x = hidden[rows]
                raw = matmul.forward(x) if matmul else torch.mm(x, weight.t(), out=buffer[: len(x)])
                raw = raw if bias is None else raw.add_(bias)
                raw = raw if columns is None or trained is None else raw.index_copy_(1, columns, trained[rows])
                values[rows], hits, gradient = _softmax_step(project, raw.detach(), target[rows, None], any(needs_grad))
                correct += hits
                if gradient is not None:
                    _accumulate_gradients(totals, rows, gradient, weight, matmul, columns)
                if gradient is not None and totals[1] is not None:
                    _accumulate_weight_gradient(totals[1], gradient, x, may_use_numba=project.may_use_numba)
                del gradient, raw
        ctx.totals = totals
        ctx.first_labeled = (target < 0).int().argsort(stable=True)[:1]
        ctx.mark_non_differentiable(correct)
        return values, correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Scale the stored gradients. A mean or a sum gives every labeled token the same factor."""
        factor = gradients[0].index_select(0, ctx.first_labeled).sum().neg()
        results: list[Tensor | None] = [None] * len(ctx.totals)
        # A zero-bubble pipeline asks for the gradients of the hidden states and of the weight in separate passes.
        for index, is_needed in enumerate(needed_gradients(ctx)[2:6]):
            if not is_needed:
                continue
            if ctx.totals[index] is None:
                raise RuntimeError(
                    "The fused loss supports one backward pass. Set run.fused_kernels = 'off' for several."
                )
            results[index] = ctx.totals[index].mul_(factor)
            ctx.totals[index] = None
        return None, None, *results, None, None


def _softmax_step(
    project: Projection, raw: Tensor, target: Tensor, with_gradient: bool
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Return the log-probabilities of `target` [rows, 1], the top-1 hits, and the loss gradient for the logits `raw`.

    `raw` [rows, V] may be overwritten.
    """
    is_transformed = any(operation is not Tensor.float for operation in project.operations)
    has_kernel = project.may_use_numba and raw.is_contiguous() and kernels.supports(raw, dtype=raw.dtype)
    stays_bf16 = raw.dtype == torch.bfloat16 and not is_transformed and (has_kernel or not raw.is_cpu)
    needs_copy = raw.dtype != torch.float32 and not stays_bf16
    if needs_copy and raw.is_cpu and len(raw) > CPU_SOFTMAX_ROWS and project.split is None:
        return _softmax_in_blocks(project, raw, target, with_gradient)
    needs_backward = with_gradient and is_transformed
    with torch.set_grad_enabled(needs_backward):
        logits = raw if stays_bf16 else project.transform(raw.requires_grad_(needs_backward)).float()
    gradient = logits.detach().clone() if needs_backward else logits
    values, hits = softmax_gradient(gradient, target, project.split, uses_numba=has_kernel, compiler=project.compiler)
    if not with_gradient:
        return values, hits, None
    return values, hits, torch.autograd.grad(logits, raw, gradient)[0] if needs_backward else gradient.to(raw.dtype)


def _softmax_in_blocks(
    project: Projection, raw: Tensor, target: Tensor, with_gradient: bool
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Run `_softmax_step` on a few rows at a time, whose fp32 copy stays in the cache. The gradient replaces `raw`."""
    count = -(-len(raw) // CPU_SOFTMAX_ROWS)
    values = []
    hits = target.new_zeros(())
    for rows, targets in zip(raw.tensor_split(count), target.tensor_split(count), strict=True):
        own_values, own_hits, gradient = _softmax_step(project, rows.detach(), targets, with_gradient)
        values.append(own_values)
        hits += own_hits
        if gradient is not None:
            rows.copy_(gradient)
    return torch.cat(values), hits, raw if with_gradient else None


def _accumulate_gradients(
    totals: list[Any],
    rows: slice,
    gradient: Tensor,
    weight: Tensor,
    matmul: FrozenMatmul | None,
    trained_columns: Tensor | None,
) -> None:
    """Backpropagate a chunk of logits into the fp32 gradients of the hidden states, bias and trained logits."""
    grad_hidden, _, grad_bias, grad_trained = totals
    if grad_trained is not None:
        grad_trained[rows] = gradient[:, trained_columns]
    if trained_columns is not None:
        gradient.index_fill_(1, trained_columns, 0)
    if grad_hidden is not None:
        grad_hidden[rows] = matmul.backward(gradient) if matmul else gradient @ weight
    if grad_bias is not None:
        grad_bias.add_(gradient.sum(0, dtype=torch.float32))


def _accumulate_weight_gradient(total: Tensor, gradient: Tensor, hidden: Tensor, *, may_use_numba: bool) -> None:
    """Add a chunk's term to the weight's fp32 gradient. bf16 terms are computed in slices, to bound their memory."""
    if gradient.dtype == total.dtype:
        total.addmm_(gradient.t(), hidden)
        return
    uses_numba = may_use_numba and total.is_contiguous() and kernels.supports(total)
    rows = max(MIN_COLUMNS, (CPU_CHUNK if total.is_cpu else GPU_CHUNK) // total.shape[1])
    buffer = hidden.new_empty(total[:rows].shape)
    for part, columns in zip(total.split(rows), gradient.split(rows, 1), strict=True):
        term = torch.mm(columns.t(), hidden, out=buffer[: len(part)])
        if uses_numba:
            kernels.add_bf16_in_place(part, term)
        else:
            part.add_(term)


class _TargetLogProbabilities(torch.autograd.Function):
    """Computes the fp32 log-probability of each token's target."""

    @staticmethod
    def forward(ctx: Any, project: Projection, target: Tensor, hidden: Tensor, *rest: Any) -> tuple[Tensor, Tensor]:
        """Return the targets' log-probabilities [N], arbitrary where ignored, and the number of top-1 hits."""
        weight, bias, trained = rest
        slices = _vocabulary_slices(hidden, weight)
        target_logits = hidden.new_zeros((len(hidden), 1), dtype=torch.float32)
        sums, tops = target_logits.new_empty((2, len(hidden), len(slices)))
        for index, rows in enumerate(slices):
            logits = project(hidden, weight[rows], None if bias is None else bias[rows], trained, rows.start).float()
            column, inside = locate_targets(target - project.first_token, rows)
            target_logits = torch.where(inside, logits.gather(1, column), target_logits)
            sums[:, index], tops[:, index] = logits.logsumexp(1), logits.amax(1)
        normalizer, top = sums.logsumexp(1, keepdim=True), tops.amax(1, keepdim=True)
        if project.split is not None:
            normalizer, top, target_logits = project.split.combine(normalizer, top, target_logits)
        ctx.project = project
        ctx.save_for_backward(target, normalizer, hidden, weight, bias, trained)
        correct = ((target_logits == top).squeeze(1) & (target >= 0)).sum()
        ctx.mark_non_differentiable(correct)
        return (target_logits - normalizer).squeeze(1), correct

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the hidden states, the weight, the bias and the trained tokens' logits."""
        target, normalizer, hidden, weight, bias, trained = ctx.saved_tensors
        needed = [index for index, wanted in enumerate(needed_gradients(ctx)[2:]) if wanted]
        totals = {index: torch.zeros_like((hidden.float(), weight, bias, trained)[index]) for index in needed}
        for rows in _vocabulary_slices(hidden, weight):
            inputs: list[Any] = [hidden.detach(), weight[rows].detach(), None if bias is None else bias[rows].detach()]
            inputs.append(None if trained is None else trained.detach())
            leaves = [inputs[index].requires_grad_() for index in needed]
            with torch.enable_grad():
                logits = ctx.project(*inputs, rows.start).float()
            column, inside = locate_targets(target - ctx.project.first_token, rows)
            grad_logits = (logits - normalizer).exp_().neg_()
            grad_logits.scatter_(1, column, grad_logits.gather(1, column) + inside).mul_(gradients[0][:, None])
            for index, gradient in zip(needed, torch.autograd.grad(logits, leaves, grad_logits), strict=True):
                (totals[index][rows] if index in (1, 2) else totals[index]).add_(gradient)
        return None, None, *map(totals.get, range(4))


def _vocabulary_slices(hidden: Tensor, weight: Tensor) -> list[slice]:
    elements = CPU_CHUNK if hidden.is_cpu else GPU_CHUNK
    width = MIN_COLUMNS * max(1, elements // max(hidden.shape) // MIN_COLUMNS)
    return [slice(start, min(start + width, len(weight))) for start in range(0, len(weight), width)]
