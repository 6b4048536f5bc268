"""The parameters that a script trains: which of them are frozen, and those that only its optimizer holds.

A loss may have weights of its own. The Trainer updates them, but it clips and clears only the model's gradients.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.core.errors import ConfigError
from trainingkit.recovery.pretrained import PRETRAINED
from trainingkit.sync.contract import Sync, multiply_each
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.update import Clipper

_MODEL_PREFIX = "model."


class _ExtraParameter(nn.Module):
    """Wraps a trained parameter outside the model. `uncleared` keeps earlier gradients that the script never zeroed."""

    uncleared: Tensor

    def __init__(self, weight: nn.Parameter) -> None:
        super().__init__()
        self.weight = weight
        self.register_buffer("uncleared", torch.zeros_like(weight))


class _ModelWithExtras(nn.Module):
    def __init__(self, model: nn.Module, extras: Sequence[nn.Parameter]) -> None:
        super().__init__()
        self.model = model
        self.extras = nn.ModuleList(map(_ExtraParameter, extras))


def trained_module(model: nn.Module, optimizer: Optimizer) -> nn.Module:
    """Return a module with every parameter of the optimizer, which is the model itself if that has them all."""
    known = set(model.parameters())
    extras = [each for group in optimizer.param_groups for each in group["params"] if each not in known]
    if not all(isinstance(each, nn.Parameter) for each in extras):
        raise ConfigError(
            "The optimizer holds a plain tensor, which workers cannot exchange.",
            next_step="Create that tensor with `torch.nn.Parameter`.",
        )
    return _ModelWithExtras(model, extras) if extras else model


class _ModelClipper(Clipper):
    """Clips the model's gradients by their own norm, and leaves those of the extra parameters."""

    def clip(self, sync: Sync, scale: float) -> float:
        norms, total = sync.norms()
        if not math.isfinite(total):
            return total
        norm = math.hypot(*(each for name, each in norms.items() if name.startswith(_MODEL_PREFIX))) / scale
        factor = 1.0 if self.limit is None else min(1.0, self.limit / (norm + 1e-6))
        gradients = sync.named_gradients()
        self.factors = {name: factor if name.startswith(_MODEL_PREFIX) else 1.0 for name in gradients}
        multiply_each(gradients, self.factors, scale)
        return norm


class ScriptParameters:
    """Makes the Kit treat the parameters of `trained_module` as the plain run does."""

    def __init__(self, trainer: Any, kit: Kit) -> None:
        self._kit = kit
        self._parameters = dict(kit.local_model.named_parameters())
        self._extras = [each for each in kit.local_model.modules() if isinstance(each, _ExtraParameter)]
        if self._extras:
            kit.loop.state.clipper = _ModelClipper(kit.loop.state.clipper.limit)
        if _clears_gradients(trainer):
            self._extras = []

    def read_flags(self) -> str:
        """Return a digit for each parameter, which is 1 if it is trainable and 0 if it is frozen."""
        return "".join("1" if each.requires_grad else "0" for each in self._parameters.values())

    def write_flags(self, flags: str) -> None:
        """Restore the result of `read_flags`."""
        for parameter, flag in zip(self._parameters.values(), flags, strict=True):
            parameter.requires_grad_(flag == "1")

    def store_unfrozen(self) -> None:
        """Make snapshots and joining workers receive the pretrained weights that the script has unfrozen."""
        checkpointer = self._kit.loop.runtime.checkpointer
        omitted = checkpointer.state_dict()[PRETRAINED]
        for name in [name for name in omitted if self._parameters[name].requires_grad]:
            checkpointer.wait()  # A pending snapshot still omits it.
            del omitted[name]

    @contextlib.contextmanager
    def showing_gradients(self, event: str) -> Iterator[None]:
        """Let an event's callbacks see and clear the gradients that extra parameters keep between steps."""
        absent = [each.weight for each in self._extras if each.weight.grad is None]
        for extra in self._extras:
            if extra.weight.grad is None:
                extra.weight.grad = extra.uncleared
            elif event == "on_pre_optimizer_step":
                extra.weight.grad.add_(extra.uncleared)
        yield
        for extra in self._extras:
            if extra.weight.grad is None:
                extra.uncleared.zero_()
            else:
                extra.uncleared.copy_(extra.weight.grad)
        for weight in absent:
            if event == "on_pre_optimizer_step" and weight.grad is not None and weight.grad.any():
                weight.grad = weight.grad.clone()
            else:
                weight.grad = None


def _clears_gradients(trainer: Any) -> bool:
    """Return whether the script's own step calls `zero_grad`, so that no gradient remains from earlier steps."""
    codes = [getattr(each, "__code__", None) for each in (trainer.training_step, trainer.compute_loss)]
    return any(code is not None and "zero_grad" in code.co_names for code in codes)
