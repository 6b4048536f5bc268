"""The synchronizer for a single process, which leaves training bitwise unchanged.

When it resumes a multi-rank run, that run's residuals are added once to each parameter's next gradient, so that they
are not lost. With gradient accumulation, they go into the first micro-batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.sync.contract import Sync
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.residual_state import extract_residuals, on_host, to_gradient_units


class SingleProcess(Sync):
    """Exchanges nothing, and applies any residuals left by a multi-rank run."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model, ranks=1)
        self._left: PendingResiduals | None = None

    def describe(self) -> dict[str, Any]:
        """Return the name and the bytes per step for the report."""
        return {"name": "one process", "fp32_bytes": 0}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def state_views(self) -> dict[str, Any]:
        """Return the residuals of a multi-rank run that have not been applied yet."""
        return {"own": self._left.residuals(), "answer": {}} if self._left is not None else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load residuals from `sync.residual_state.redistribute`, to be added to the next gradients."""
        if self._left is not None:
            self._left.forget()
        residuals = to_gradient_units(extract_residuals(state_dict))["own"]
        self._left = PendingResiduals(self.module, residuals, self._scale) if residuals else None

    def salvage(self) -> dict[str, Any]:
        """Also remove the hooks that would apply the residuals. See `Sync.salvage`."""
        state = self.state_views()
        self.load_state_dict({})
        return state

    def _scale(self) -> float:
        return float(self.scaler.get_scale()) if self.scaler is not None else 1.0


class PendingResiduals:
    """Adds each residual once to its parameter's next gradient.

    Args:
        model: The model, with or without DDP.
        own: Flat fp32 residuals by name, in each parameter's storage order.
        scale: Returns the current loss scale.

    Raises:
        CheckpointError: If a name or size does not match the model.
    """

    def __init__(
        self, model: nn.Module, own: Mapping[str, torch.Tensor], scale: Callable[[], float] = lambda: 1.0
    ) -> None:
        inner = model.module if isinstance(model, nn.parallel.DistributedDataParallel) else model
        parameters = {name: parameter for parameter, name in parameter_names(inner).items()}
        for name, residual in own.items():
            _check(name, residual, parameters.get(name))
        self._own = dict(own)
        self._scale = scale
        self._handles = {
            name: parameters[name].register_post_accumulate_grad_hook(self._adder(name))
            for name in own
            if parameters[name].requires_grad
        }
        LOG.info("resuming on a single rank: the residuals of %d parameters are added to their next gradient", len(own))

    def residuals(self) -> dict[str, torch.Tensor]:
        """Return the residuals that have not been added yet."""
        return dict(self._own)

    def forget(self) -> None:
        """Drop the remaining residuals and remove the hooks."""
        for handle in self._handles.values():
            handle.remove()
        self._handles, self._own = {}, {}

    def _adder(self, name: str) -> Callable[[torch.Tensor], None]:
        def add(parameter: torch.Tensor) -> None:
            assert parameter.grad is not None
            share = torch.empty_like(parameter.grad, dtype=torch.float32)
            share.as_strided((share.numel(),), (1,)).copy_(self._own.pop(name))
            parameter.grad.add_(share, alpha=self._scale())
            self._handles.pop(name).remove()

        return add


def _check(name: str, residual: torch.Tensor, parameter: nn.Parameter | None) -> None:
    if parameter is not None and parameter.numel() == residual.numel():
        return
    raise CheckpointError(
        "A residual in the snapshot does not fit the model.",
        field=f"sync.own.{name}",
        found=f"{residual.numel()} elements",
        expected=f"{parameter.numel()} elements" if parameter is not None else "no such parameter",
        next_step="Resume with the model that made the snapshot.",
    )
