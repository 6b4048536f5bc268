"""Compute a language model's loss without its full [tokens, vocabulary] logits.

The model runs its own `forward`, but `chunk_loss` makes its output head return `LazyLogits` in calls that compute a
loss. Their cross-entropy is computed from the hidden states [N, d] and the head's weight [V, d] in one of two ways:

- The fused loss (`one_pass.py`) computes logits only for the tokens that have a label, a few hundred tokens at a time,
  and their gradient in the same pass. That takes no more matmuls than plain autograd.
- The chunked loss (`sliced.py`) works on slices of the vocabulary. Forward keeps only each token's log-sum-exp, and
  backward recomputes the logits, which costs another matmul of N V d multiplications. It serves fp16, whose gradients
  need the loss scale, and bf16 weights that are upcast for each use.

LoRA may train a few rows of a frozen head. Their logits [N, rows] are computed by plain autograd, and overwrite those
columns of each chunk, so the weight is not copied and gets no gradient.

Under tensor parallelism, each rank does all this for its part of the vocabulary (`vocabulary.py`).

PyTorch's `linear_cross_entropy` is not used, because it cannot soft-cap logits.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.compat.modules import has_output_hooks, parameter_table
from trainingkit.device.streams import known_host_values
from trainingkit.kernels import layers as kernels
from trainingkit.models.chunked_loss.lazy_logits import HeadCall, LazyLogits
from trainingkit.models.chunked_loss.projection import Projection
from trainingkit.models.chunked_loss.softmax import Compiler
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit, can_split_vocabulary
from trainingkit.models.forward_wrappers import Forward, Slot, frozen_matmul, unwrap_forward, wrap_forward
from trainingkit.models.token_rows import trained_rows

__all__ = ["LazyLogits", "chunk_loss", "chunked_heads"]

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
