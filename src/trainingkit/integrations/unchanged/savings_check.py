"""Compare the loss and gradient of a few samples with those of the script's unmodified model.

Rounding and noise would hide errors, so the comparison runs without dropout, and in fp32 where possible. Zeros
hide them too: LoRA's B matrices get random values, and so does a loss's gradient if it vanishes, as GRPO's can.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.machine import available_memory
from trainingkit.device import is_gpu
from trainingkit.integrations.unchanged.probing import rounding_tolerance, sample_gradient, without_noise
from trainingkit.models.fused import random_tensor
from trainingkit.models.masking import IGNORED

Probe = Callable[[], Any]
"""Runs the script's forward and backward on a few samples of the first batch, and returns the loss."""

ADAPTER_SCALE = 0.003
HOST_MEMORY_SHARE = 0.1
"""The share of the free host memory that may hold the activations of a check on a GPU."""


class GradientCheck:
    """Records the script's own result on construction. The first of `models` is the one that is trained.

    Args:
        in_fp32: Whether to upcast the weights and disable autocast.

    Attributes:
        tolerance: The largest `error` of an exact computation.
        reads_padding: Whether the loss depends on the hidden states of padding.
        labels: The number of labels that the model receives, at least 1.
    """

    def __init__(self, models: Sequence[nn.Module], probe: Probe, device: torch.device, *, in_fp32: bool) -> None:
        self._models = models
        self._probe = probe
        self._device = device
        self.in_fp32 = in_fp32
        self.tolerance = rounding_tolerance(models[0], device, in_fp32=in_fp32)
        self.reads_padding = False
        self.labels = 1
        self._loss, self._gradient = self.run()
        if not 0 < self._gradient.norm() < torch.inf:
            raise FloatingPointError("the gradient is zero, NaN or Inf")

    def error(self) -> float:
        """Return the larger relative error of the loss and the gradient, with the models as they are now."""
        loss, gradient = self.run()
        errors = (
            (loss - self._loss).abs() / self._loss.abs().clamp_min(1),
            gradient.dist(self._gradient) / self._gradient.norm(),
        )
        return float(torch.stack(errors).max().nan_to_num(torch.inf, torch.inf))

    def run(self) -> tuple[Tensor, Tensor]:
        """Return the loss and a sample of the gradient. The model is left without gradients."""
        model = self._models[0]
        model.zero_grad()
        try:
            with self._comparable():
                loss = torch.as_tensor(self._probe()).detach().cpu().double().sum()
            return loss, torch.cat([sample_gradient(each) for each in model.parameters() if each.requires_grad])
        finally:
            model.zero_grad()

    @contextlib.contextmanager
    def _comparable(self) -> Iterator[None]:
        from transformers import PreTrainedModel

        with contextlib.ExitStack() as undo:
            undo.enter_context(self._models[0].register_forward_pre_hook(self._count_labels, with_kwargs=True))
            for module in (each for model in self._models for each in model.modules()):
                if isinstance(module, PreTrainedModel):
                    undo.enter_context(module.register_forward_hook(self._watch_output, with_kwargs=True))
            for seed, (name, weight) in enumerate(self._models[0].named_parameters()):
                if "lora_B" in name and weight.requires_grad and not weight.any():
                    undo.callback(weight.data.zero_)
                    weight.data.copy_(ADAPTER_SCALE * random_tensor(weight.shape, weight.device, seed))
            if self.in_fp32 and is_gpu(self._device):
                undo.enter_context(_activations_on_host(self._models[0]))
            # This comes last, because it copies the weights.
            undo.enter_context(without_noise(self._models, self._device, in_fp32=self.in_fp32))
            yield

    def _count_labels(self, _model: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        labels = kwargs.get("labels")
        if isinstance(labels, Tensor):
            self.labels = max(1, int((labels != IGNORED).sum()))

    def _watch_output(self, _stack: nn.Module, _args: Any, kwargs: dict[str, Any], output: Any) -> None:
        hidden = getattr(output, "last_hidden_state", None)
        mask = kwargs.get("attention_mask")
        is_aligned = hidden is not None and getattr(mask, "shape", None) == hidden.shape[:-1]
        if hidden is not None and is_aligned and hidden.requires_grad and "encoder_last_hidden_state" not in output:
            hidden.register_hook(partial(self._watch_gradient, torch.as_tensor(mask == 0).to(hidden.device)))

    def _watch_gradient(self, is_padding: Tensor, gradient: Tensor) -> Tensor:
        self.reads_padding |= bool(gradient[is_padding].any())
        if gradient.any():
            return gradient
        return random_tensor(gradient.shape, gradient.device).to(gradient.dtype).masked_fill(is_padding[..., None], 0)


def _activations_on_host(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Save activations in host memory while it has room. In fp32, they could exceed those of the script's own step."""
    room_bytes = HOST_MEMORY_SHARE * available_memory()
    weight_shapes = {shape for each in model.parameters() for shape in (each.shape, each.shape[::-1])}

    def pack(tensor: Tensor) -> tuple[Tensor, torch.device | None]:
        nonlocal room_bytes
        is_activation = type(tensor) is Tensor and tensor.requires_grad and tensor.shape not in weight_shapes
        if not is_activation or tensor.is_sparse or tensor.nbytes > room_bytes:
            return tensor.detach(), None
        room_bytes -= tensor.nbytes
        return tensor.detach().cpu(), tensor.device

    def unpack(packed: tuple[Tensor, torch.device | None]) -> Tensor:
        tensor, device = packed
        return tensor if device is None else tensor.to(device)

    return torch.autograd.graph.saved_tensors_hooks(pack, unpack)
