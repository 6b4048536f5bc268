"""The synchronizers that compress nothing and leave training bitwise unchanged: plain DDP, and a single process.

DDP multiplies gradients by 1/N and all-reduces them. A ring all-reduce sends 2 (N-1)/N of the bytes from each rank.

When a single process resumes a multi-rank run, that run's residuals are added once to each parameter's next gradient,
so that they are not lost. With gradient accumulation, they go into the first micro-batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.compat.ddp import ddp_process_group
from trainingkit.core.logging import LOG
from trainingkit.core.ring import ring_bytes
from trainingkit.sync.contract import Sync, SyncStats
from trainingkit.sync.gradients.residuals import (
    ResidualState,
    check_residual_sizes,
    extract_residuals,
    on_host,
    to_gradient_units,
)
from trainingkit.sync.gradients.step_ddp import silence_unused_parameters_warning
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.script.loop_checks import ExchangeCheck, UnfreezeWatcher
from trainingkit.sync.script.steps import ScriptModel, StepTracker


class PlainDDP(Sync):
    """The synchronizer for a DDP model without a communication hook."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        silence_unused_parameters_warning()
        super().__init__(ddp, ranks=dist.get_world_size(ddp_process_group(ddp)))
        self._ddp = ddp
        self._step_tracker = StepTracker()
        self._exchange_check = ExchangeCheck(ddp, self._step_tracker)
        self._unfrozen = UnfreezeWatcher(ddp, self._step_tracker)

    @property
    def _step_bytes(self) -> int:
        dense_bytes = sum(p.numel() * p.element_size() for p in self._ddp.parameters() if p.requires_grad)
        return round(ring_bytes(dense_bytes, self.ranks))

    def micro_batch(self, *, last: bool) -> contextlib.AbstractContextManager[object]:
        """Accumulate gradients locally (DDP's `no_sync`) unless this is the step's last micro-batch."""
        return contextlib.nullcontext() if last else self._ddp.no_sync()

    def follow_script(self, group: dist.ProcessGroup | None, model: ScriptModel | None = None) -> None:
        """Count the optimizer steps of a sharded model, to check it for drift."""
        if model is not None:
            self._exchange_check.count_steps_of(model.names())

    def begin(self) -> None:
        """Check that the replicas have not drifted apart."""
        self._exchange_check.check_drift()

    def commit(self) -> SyncStats:
        """Return the bytes that a ring all-reduce sends per step."""
        return SyncStats(wire_bytes=self._step_bytes)

    def abort(self) -> SyncStats:
        """Return the bytes sent for the skipped step. There is no state to restore."""
        return SyncStats(wire_bytes=self._step_bytes)

    def describe(self) -> dict[str, Any]:
        """Return the name and the bytes per step for the report."""
        return {"name": "plain DDP, fp32 wire", "fp32_bytes": self._step_bytes}

    def close(self) -> None:
        """Remove the hooks that check the training loop."""
        self._step_tracker.close()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Warn if the state has residuals from a compressed run, which plain DDP drops."""
        if state_dict.get("own"):
            LOG.warning("the snapshot's residuals were dropped: plain DDP has no use for them")


class SingleProcess(Sync):
    """Exchanges nothing, and applies any residuals left by a multi-rank run."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model, ranks=1)
        self._pending: PendingResiduals | None = None

    def describe(self) -> dict[str, Any]:
        """Return the name and the bytes per step for the report."""
        return {"name": "one process", "fp32_bytes": 0}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def state_views(self) -> dict[str, Any]:
        """Return the residuals of a multi-rank run that have not been applied yet."""
        return {"own": self._pending.residuals(), "answer": {}} if self._pending is not None else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load residuals from `redistribute_residuals`, to be added to the next gradients."""
        if self._pending is not None:
            self._pending.forget()
        residuals = to_gradient_units(extract_residuals(state_dict))["own"]
        self._pending = PendingResiduals(self.module, residuals, self._scale) if residuals else None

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
        check_residual_sizes(
            ResidualState(own=dict(own), answer={}), {name: each.numel() for name, each in parameters.items()}
        )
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
