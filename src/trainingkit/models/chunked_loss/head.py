"""Make a model's output head return `LazyLogits` in calls that compute a loss."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from trainingkit.models.chunked_loss.lazy_logits import HeadCall, LazyLogits
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward

LARGE_VOCABULARY, LARGE_LOGITS = 1 << 14, 1 << 24
"""With "auto", a loss is chunked if the vocabulary and the batch's logits have at least this many elements."""

_ATTRIBUTE = "_trainingkit_chunked_head"


class ChunkedHead:
    """Wraps a linear head. It has an effect only while the model runs with `labels`, so generation is unchanged."""

    def __init__(self, model: nn.Module, head: nn.Linear, min_logits: int, *, fused: bool = False) -> None:
        self._head = head
        self._fused = fused
        self._min_logits = min_logits
        self._calls: list[HeadCall] | None = None
        self._needed_by: str | None = None
        self._reported = False
        self._generation = 0
        wrap_forward(head, Slot.CHUNKED_LOSS, self)
        model.register_forward_pre_hook(self._begin, with_kwargs=True)
        model.register_forward_hook(self._end, always_call=True)

    def __call__(self, forward: Forward, hidden: torch.Tensor) -> Any:
        """Return the head's logits, lazily if possible."""
        head, device = self._head, hidden.device.type
        shape = torch.Size((*hidden.shape[:-1], _linear(head).out_features))
        if self._calls is None or self._needed_by or shape.numel() < self._min_logits:
            return forward(hidden)
        if head._forward_hooks or head._backward_hooks or hidden.dtype == torch.float64:  # hooks expect a tensor
            return forward(hidden)
        dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else hidden.dtype
        stored: Any = head._parameters  # bf16 weights are upcast slice by slice
        if _linear(head) is not head:
            stored = {"weight": head.weight, "bias": _linear(head).bias}
        generation = self._generation
        self._calls.append(
            HeadCall(
                hidden, stored["weight"], stored["bias"], dtype, lambda: generation == self._generation, self._fused
            )
        )
        return LazyLogits(self._calls[-1], shape, dtype)

    def expire(self) -> None:
        """Invalidate the lazy logits of earlier calls, because the weight may now change or be resharded."""
        self._generation += 1

    def take_notice(self) -> str | None:
        """Return a notice, once, if the model has turned out to need its full logits."""
        if self._needed_by is None or self._reported:
            return None
        self._reported = True
        return _notice(f"the model needs them for `{self._needed_by.strip('_')}`")

    def _begin(self, _model: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        self._calls = None if kwargs.get("labels") is None else []

    def _end(self, _model: nn.Module, _args: Any, _output: Any) -> None:
        for call in self._calls or ():
            self._needed_by = self._needed_by or call.needed_by
        self._calls = None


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
        return _notice("the model does not return an output head from `get_output_embeddings`")
    if type(_linear(head)) is not nn.Linear or "weight" not in _linear(head)._parameters:
        return _notice("the output head has an adapter or is not a plain linear layer")
    if tensor_parallel:
        return _notice("it does not support parallel.tensor")
    if not hasattr(head, _ATTRIBUTE):
        min_logits = LARGE_LOGITS if mode == "auto" and not fused else 0  # The fused loss has no extra matmul.
        setattr(head, _ATTRIBUTE, ChunkedHead(model, head, min_logits, fused=fused))
    return None


def chunked_heads(model: nn.Module) -> list[ChunkedHead]:
    """Return the wrappers that `chunk_loss` has installed in a model."""
    return [vars(module)[_ATTRIBUTE] for module in model.modules() if _ATTRIBUTE in vars(module)]


def _linear(head: Any) -> Any:
    """Return the layer inside peft's wrapper for trained rows, whose own `weight` is the merged matrix, or `head`."""
    return head.original_module if type(head).__name__ == "TrainableTokensWrapper" else head


def _notice(reason: str) -> str:
    return f"Note: memory.chunked_loss is not used, and the full logits are computed: {reason}."
