"""The synchronizers that compress nothing and leave training bitwise unchanged: plain DDP, and a single process.

DDP multiplies gradients by 1/N and all-reduces them. A ring all-reduce sends 2 (N-1)/N of the bytes from each rank.

When a single process resumes a multi-rank run, that run's residuals are added once to each parameter's next gradient,
so that they are not lost. With gradient accumulation, they go into the first micro-batch.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.compat.ddp import before_ddp_waits, ddp_process_group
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
from trainingkit.sync.gradients.step_ddp import StepDDP, silence_unused_parameters_warning
from trainingkit.sync.parameters import parameter_names, sparse_names, unsupported_names
from trainingkit.sync.script.loop_checks import ExchangeCheck, UnfreezeWatcher
from trainingkit.sync.script.steps import ScriptModel, StepTracker


class PlainDDP(Sync):
    """The synchronizer for a DDP model that compresses nothing. It needs a hook only in an elastic run on the CPU."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        silence_unused_parameters_warning()
        super().__init__(ddp, ranks=dist.get_world_size(ddp_process_group(ddp)))
        self._ddp = ddp
        self._step_tracker = StepTracker()
        self._exchange_check = ExchangeCheck(ddp, self._step_tracker)
        self._unfreeze_watcher = UnfreezeWatcher(ddp, self._step_tracker)
        if GROUP_SOCKETS.enabled and isinstance(ddp, StepDDP) and _has_dense_cpu_gradients(ddp.module):
            ddp.register_comm_hook(ddp_process_group(ddp), _interruptible_all_reduce)

    @property
    def _sent_bytes_per_step(self) -> int:
        dense_bytes = sum(p.numel() * p.element_size() for p in self._module_cache.list_trainable())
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
        return SyncStats(wire_bytes=self._sent_bytes_per_step)

    def abort(self) -> SyncStats:
        """Return the bytes sent for the skipped step. There is no state to restore."""
        return SyncStats(wire_bytes=self._sent_bytes_per_step)

    def describe(self) -> dict[str, Any]:
        """Return the name and the bytes per step for the report."""
        return {"name": "plain DDP, fp32 wire", "fp32_bytes": self._sent_bytes_per_step}

    def close(self) -> None:
        """Remove the hooks that check the training loop."""
        self._step_tracker.close()

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Warn if the state has residuals from a compressed run, which plain DDP drops."""
        if state_dict.get("own"):
            LOG.warning("the snapshot's residuals were dropped: plain DDP has no use for them")


def _has_dense_cpu_gradients(model: nn.Module) -> bool:
    return all(each.is_cpu for each in model.parameters()) and not (sparse_names(model) or unsupported_names(model))


def _interruptible_all_reduce(group, bucket):  # no annotations, because DDP's signature check rejects postponed ones
    """Average a bucket exactly as DDP does, but end backward if a member is lost in the middle of a message."""
    work = dist.all_reduce(bucket.buffer().mul_(1.0 / group.size()), group=group, async_op=True)
    assert work is not None
    GROUP_SOCKETS.track(work, group)
    if bucket.is_last():
        before_ddp_waits(partial(GROUP_SOCKETS.wait_for_group, group))
    return work.get_future().then(lambda done: done.value()[0])


class SingleProcess(Sync):
    """Exchanges nothing, and applies any residuals left by a multi-rank run."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model, ranks=1)
        self._pending: dict[str, torch.Tensor] | None = None
        self._handles: dict[str, RemovableHandle] = {}

    def describe(self) -> dict[str, Any]:
        """Return the name and the bytes per step for the report."""
        return {"name": "one process", "fp32_bytes": 0}

    def _copy_state(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def state_views(self) -> dict[str, Any]:
        """Return the residuals of a multi-rank run that have not been applied yet."""
        return {"own": dict(self._pending), "answer": {}} if self._pending is not None else {}

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Load residuals from `redistribute_residuals`, and add each once to its parameter's next gradient.

        Raises:
            CheckpointError: If a name or size does not match the model.
        """
        for handle in self._handles.values():
            handle.remove()
        self._handles, self._pending = {}, None
        own = to_gradient_units(extract_residuals(state_dict))["own"]
        if not own:
            return
        model = self.module.module if isinstance(self.module, DistributedDataParallel) else self.module
        parameters = {name: parameter for parameter, name in parameter_names(model).items()}
        check_residual_sizes(ResidualState(own=own, answer={}), {name: p.numel() for name, p in parameters.items()})
        self._pending = own
        for name in own:
            if parameters[name].requires_grad:
                self._handles[name] = parameters[name].register_post_accumulate_grad_hook(
                    partial(self._add_residual, name)
                )
        LOG.info("resuming on a single rank: the residuals of %d parameters are added to their next gradient", len(own))

    def salvage(self) -> dict[str, Any]:
        """Return the unapplied residuals, and remove the hooks that would apply them. See `Sync.salvage`."""
        state = self.state_views()
        self._restore({})
        return state

    def _add_residual(self, name: str, parameter: torch.Tensor) -> None:
        """Add a flat residual, which is in storage order, to the gradient at the current loss scale."""
        assert parameter.grad is not None and self._pending is not None
        residual = torch.empty_like(parameter.grad, dtype=torch.float32)
        residual.as_strided((residual.numel(),), (1,)).copy_(self._pending.pop(name))
        parameter.grad.add_(residual, alpha=float(self.scaler.get_scale()) if self.scaler is not None else 1.0)
        self._handles.pop(name).remove()
