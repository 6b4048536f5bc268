"""Save and restore everything that a rank of a script owns, together with the state of its synchronizer.

Under local steps, the ranks' optimizer states, buffers and loss scales differ. Scripts and frameworks usually store
those of one rank and load them on all, before or after `sync.load_state_dict`. `ScriptCheckpoints` therefore stores
each rank's own, and `PendingRestore` keeps them in force until training continues. `sync.resume.rank_states` describes
the format.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.ddp import ddp_process_group
from trainingkit.compat.tensors import local_tensor
from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.sync.alignment import persistent_buffers
from trainingkit.sync.auto.levels import PLAIN
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.contract import Sync, is_local_steps, was_detached
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.local_steps.merge_optimizers import optimizer_parameters
from trainingkit.sync.local_steps.state import final_model
from trainingkit.sync.resume.rank_states import Converted, Place, RankStates, State, convert
from trainingkit.sync.script.steps import ScriptModel, StepListener, StepTracker, calling_scaler
from trainingkit.upgrade.optimizer_groups import upgrade_rank_optimizer
from trainingkit.upgrade.sync_states import FLAT_CHECKPOINT

FINGERPRINT_ELEMENTS = 16
"""The number of leading elements of each parameter that identify a model's weights."""

NOT_LOADED = (
    "The optimizer has state from earlier steps, but no state of the synchronizer was loaded. If this run resumes from "
    "a checkpoint, it is not exact. Save sync.state_dict() on every rank, and call sync.load_state_dict(), or use a "
    "callback from trainingkit.integrations."
)
NOT_STORED = "The resume is not exact: the distributed checkpoint has no state of the synchronizer under this name."


def add_checkpoints(sync: Sync, model: ScriptModel, group: dist.ProcessGroup | None) -> Sync:
    """Extend the synchronizer's `state_dict` with the per-rank state that a script needs, and return `sync`.

    Args:
        group: The ranks that hold the same parameters or shards, or None for a single process.
    """
    sync.use_checkpoints(ScriptCheckpoints(sync, model, Place.in_group(group)))
    return sync


def add_replica_checkpoints(sync: Sync, model: nn.Module, optimizer: Optimizer | None) -> Sync:
    """Call `add_checkpoints` for a model that each rank holds in full, with or without DDP."""
    if isinstance(model, DistributedDataParallel):
        return add_checkpoints(sync, ScriptModel(model.module, optimizer), ddp_process_group(model))
    return add_checkpoints(sync, ScriptModel(model, optimizer), dist.group.WORLD if sync.ranks > 1 else None)


class ScriptCheckpoints:
    """Implements `sync.contract.Checkpoints`. Neither saving nor loading runs a collective."""

    def __init__(self, sync: Sync, model: ScriptModel, place: Place) -> None:
        self._sync = sync
        self._model = model
        self._place = place
        self.rank_name = str(place)
        # Buffers that never change, such as masks and quantized weights, are not stored.
        self._unchanged = {name: tensor_digest(each) for name, each in persistent_buffers(model.module).items()}
        self._pending: PendingRestore | None = None
        self._is_new = True
        if model.optimizer is not None and sync.ranks > 1 and (sync.compresses or sync.local_steps):
            model.optimizer.register_step_pre_hook(self._warn_if_not_loaded)

    @cpu_default_device()
    def pack(self, state: State) -> State:
        """Return `state` plus this rank's buffers and, under local steps, its optimizer and GradScaler states."""
        sync, pending = self._sync, self._pending
        if pending is not None:
            pending.apply()
        buffers = persistent_buffers(self._model.module)
        self._unchanged = {n: d for n, d in self._unchanged.items() if n in buffers and tensor_digest(buffers[n]) == d}
        weights = _flat_weights(self._model)
        saved = {
            "sync": state,
            "buffers": on_host({n: b.detach() for n, b in buffers.items() if n not in self._unchanged}, copy=True),
            "own_buffers": sync.local_steps or not getattr(sync.module, "broadcast_buffers", False),
            "fingerprints": [_fingerprint(weights, weights)],
        }
        if sync.local_steps or "pending" in state:
            saved["fingerprints"].append(_fingerprint(_saved_weights(self._model), weights))
        if "pending" in state:  # The model's own checkpoint includes that update, which must not be applied twice.
            saved["weights"] = on_host(weights, copy=True)
        if sync.local_steps:
            saved["fingerprints"].append(_fingerprint(state["agreed"]["parameters"], weights))
            saved["optimizer"] = _copy_optimizer_state(self._model.optimizer)
            saved["scaler"] = sync.scaler.state_dict() if sync.scaler is not None else pending and pending.scaler
        return RankStates(state | {self.rank_name: (saved,)})

    @cpu_default_device()
    def load(self, state_dict: State, restore: Callable[[State], None]) -> None:
        """Restore this rank's part of a stored state, and warn if the run will differ from an uninterrupted one."""
        sync, self._is_new = self._sync, False
        if self._pending is not None:
            self._pending.close()
            self._pending = None
        loaded = convert(state_dict, self._place, _flat_weights(self._model))
        state = loaded.sync
        restore(state)
        if loaded.warning:
            LOG.warning("%s", loaded.warning)
        if set(state_dict) == {FLAT_CHECKPOINT} and (sync.compresses or sync.local_steps):
            LOG.warning(NOT_STORED)
        weights = state["local"] if sync.local_steps and is_local_steps(state) else {}
        if "pending" in state and sync.hidden is not None:
            weights = loaded.saved.get("weights", {})
            _write_weights(self._model, weights)
        if is_local_steps(state) and not was_detached(state) and not sync.local_steps:
            weights = self._end_local_steps(state)
        if loaded.saved:
            for name in loaded.saved["buffers"]:
                self._unchanged.pop(name, None)
            self._pending = PendingRestore(sync, self._model, loaded, weights)

    def _end_local_steps(self, state: State) -> Mapping[str, Tensor]:
        """Load local-step weights into a run without local steps: merge them if this is the only rank."""
        if self._sync.ranks == 1:
            weights = state.get("merged") or final_model([state])
            _write_weights(self._model, weights)
            return weights
        return {}  # The model's own checkpoint has the latest steps.

    def _warn_if_not_loaded(self, optimizer: Optimizer, *_: object) -> None:
        is_new, self._is_new = self._is_new, False
        if not is_new or self._place.rank or self._place.shard:
            return
        is_plain = self._sync.describe()["name"] == f"{AUTO_CODEC}: {PLAIN}"
        # Some optimizers, such as MADGRAD, keep a counter beside the states of the parameters.
        states = [each for each in optimizer.state.values() if isinstance(each, dict)]
        if not is_plain and any(each and float(each.get("step", 1)) for each in states):
            LOG.warning(NOT_LOADED)


class PendingRestore(StepListener):
    """Restores a rank's own state now, and again if the script overwrites it before the first forward pass.

    Args:
        weights: The flat weights that the synchronizer's state has given this rank, if any.

    Attributes:
        scaler: The state of a GradScaler that the synchronizer has not seen yet.
    """

    def __init__(self, sync: Sync, model: ScriptModel, loaded: Converted, weights: Mapping[str, Tensor]) -> None:
        saved, optimizer = loaded.saved, model.optimizer
        is_own = not loaded.is_borrowed
        self.scaler: State | None = saved.get("scaler") if is_own and sync.local_steps else None
        self._sync = sync
        self._model = model
        self._weights = weights
        self._fingerprints = saved["fingerprints"]
        self._buffers = saved["buffers"] if is_own else {}
        # A new DDP object broadcasts rank 0's buffers once, which the run that saved them had already done.
        self._undoes_broadcast = sync.local_steps and bool(loaded.sync.get("steps"))
        self._optimizer_state = saved.get("optimizer") if sync.local_steps else None
        self._is_optimizer_stale = is_own or (optimizer is not None and not optimizer.state)
        self._handles = [model.module.register_load_state_dict_post_hook(ModuleHook(self._after_model_load))]
        if optimizer is not None and is_own:
            self._handles.append(optimizer.register_load_state_dict_post_hook(self._after_optimizer_load))
        self._steps = StepTracker()
        if sync.local_steps or self._buffers or weights:
            self._steps.add(self, model.module)
        self._write_buffers()
        self.apply()

    @cpu_default_device()
    def apply(self) -> None:
        """Restore whatever the script or DDP has overwritten since the state was loaded."""
        if self._is_optimizer_stale and self._optimizer_state:
            _load_optimizer_state(self._model, self._optimizer_state)
        self._is_optimizer_stale = False
        if self._undoes_broadcast:
            self._write_buffers()
        if self.scaler and self._sync.scaler is not None:
            self._sync.scaler.load_state_dict(self.scaler)

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Restore the state one last time, just before the first forward pass."""
        finish: Any = torch.compiler.disable(self._finish) if torch.compiler.is_compiling() else self._finish
        finish()

    def before_step(self, optimizer: Optimizer) -> None:
        """Restore the optimizer state if no forward pass was reported."""
        if self._handles and not is_initializing_optimizer():
            self._undoes_broadcast = False
            self._finish()

    def after_step(self, optimizer: Optimizer) -> None:
        """Restore a GradScaler that was detected only in this step, and stop listening."""
        if self._handles or self._model.optimizer not in (None, optimizer):
            return
        saved, scaler, self.scaler = self.scaler, calling_scaler(), None
        self._steps.remove(self)
        if not saved or scaler is None:
            return
        now = scaler.state_dict()
        if now["scale"] != saved["scale"]:
            LOG.warning(
                "The resume may not be exact: the first step used the loss scale %g, but this rank had saved %g. "
                "Set sync.scaler = scaler before training continues.",
                now["scale"],
                saved["scale"],
            )
        has_overflowed = now["scale"] < saved["scale"] and not now["_growth_tracker"]
        if not has_overflowed:
            scaler.load_state_dict(saved)

    def close(self) -> None:
        """Remove all hooks."""
        for handle in self._handles:
            handle.remove()
        self._steps.close()

    def _finish(self) -> None:
        if not self._handles:
            return
        self.apply()
        for handle in self._handles:
            handle.remove()
        self._handles, self._weights, self._buffers, self._optimizer_state = [], {}, {}, None
        if self._sync.scaler is not None:
            self.scaler = None

    def _after_optimizer_load(self, _optimizer: Optimizer) -> None:
        self._is_optimizer_stale = True

    @cpu_default_device()
    def _after_model_load(self, *_: object) -> None:
        """Restore this rank's weights and buffers, unless the script has loaded a model from another checkpoint."""
        if not self._weights and not self._buffers:
            return
        current = _flat_weights(self._model)
        own = [_fingerprint(self._weights, current)] if self._weights else []
        if _fingerprint(current, current) not in [*self._fingerprints, *own]:
            self._weights, self._buffers = {}, {}
        _write_weights(self._model, self._weights)
        self._write_buffers()

    @torch.no_grad()
    def _write_buffers(self) -> None:
        for name, buffer in persistent_buffers(self._model.module).items() if self._buffers else ():
            if name in self._buffers and self._buffers[name].shape == buffer.shape:
                buffer.copy_(self._buffers[name])


def _flat_weights(model: ScriptModel) -> dict[str, Tensor]:
    """Return this rank's trainable weights or shards, flat and by name."""
    return {name: local_tensor(p).detach().flatten() for p, name in model.names().items() if p.requires_grad}


def _saved_weights(model: ScriptModel) -> dict[str, Tensor]:
    """Return this rank's part of the parameters in the model's `state_dict()`, flat and by name."""
    names = model.names()
    values = model.module.state_dict()
    held = model.module.state_dict(keep_vars=True)
    keys = {names[each]: key for key, each in held.items() if isinstance(each, nn.Parameter) and each in names}
    return {name: local_tensor(values[key]).flatten() for name, key in keys.items()}


@torch.no_grad()
def _write_weights(model: ScriptModel, weights: Mapping[str, Tensor]) -> None:
    for parameter, name in model.names().items():
        if name in weights:
            local_tensor(parameter).copy_(weights[name].view(local_tensor(parameter).shape))
    model.after_write()


def _fingerprint(weights: Mapping[str, Tensor], like: Mapping[str, Tensor]) -> str:
    """Return a digest of the leading elements of flat weights, after casting them to the dtypes of `like`."""
    names = sorted(weights.keys() & like.keys())
    return combined_digest(tensor_digest(weights[n][:FINGERPRINT_ELEMENTS].to(like[n].dtype)) for n in names)


def _describe_optimizer(optimizer: Optimizer, parameters: list[nn.Parameter]) -> list[Any]:
    return [type(optimizer).__name__, [list(parameter.shape) for parameter in parameters]]


def _list_keys(packed: Mapping[str, Any]) -> list[Any]:
    """Return the keys under which an optimizer's `state_dict` has each parameter's state, in group order."""
    return [key for group in packed["param_groups"] for key in group["params"]]


def _copy_optimizer_state(optimizer: Optimizer | None) -> State | None:
    """Return a copy of this rank's optimizer state without the hyperparameters, or None if there is no state."""
    if optimizer is None:
        return None
    packed = optimizer.state_dict()
    states = [packed["state"].get(key, {}) for key in _list_keys(packed)]
    if not any(states):
        return None
    return {
        "layout": _describe_optimizer(optimizer, optimizer_parameters(optimizer)),
        "group_sizes": [len(group["params"]) for group in optimizer.param_groups],
        "state": on_host([{name: local_tensor(value) for name, value in each.items()} for each in states], copy=True),
        "sharded": [[name for name, value in each.items() if local_tensor(value) is not value] for each in states],
    }


def _in_current_groups(optimizer: Optimizer, saved: State) -> State:
    """Convert a result of `_copy_optimizer_state` if `trainingkit.muon` has regrouped its parameters since."""
    from trainingkit.optim.earlier_groups import earlier_parameters  # It loads Muon, which few scripts use.

    earlier = earlier_parameters(optimizer)
    parameters = optimizer_parameters(optimizer)
    # A state with group sizes has today's groups. Shapes alone could not tell, since two tables may have the same.
    if "group_sizes" in saved or set(earlier) != set(parameters):
        return saved
    if saved["layout"] != _describe_optimizer(optimizer, earlier):
        return saved
    places = {parameter: place for place, parameter in enumerate(earlier)}
    sources = [(places[each], group["algorithm"]) for group in optimizer.param_groups for each in group["params"]]
    return upgrade_rank_optimizer(saved, sources)


def _load_optimizer_state(model: ScriptModel, saved: State) -> None:
    """Load a result of `_copy_optimizer_state`, and keep the optimizer's current hyperparameters."""
    optimizer = model.optimizer
    assert optimizer is not None
    saved = _in_current_groups(optimizer, saved)
    if saved["layout"] != _describe_optimizer(optimizer, optimizer_parameters(optimizer)):
        LOG.warning("This rank's optimizer state was not restored, because the optimizer or its parameters differ.")
        return
    packed, states = optimizer.state_dict(), on_host(saved["state"], copy=True)
    for parameter, state, names in zip(optimizer_parameters(optimizer), states, saved["sharded"], strict=True):
        for name in names:
            like = optimizer.state.get(parameter, {}).get(name, parameter)
            if local_tensor(like).shape != state[name].shape:
                raise CheckpointError(
                    "The optimizer's sharded state cannot be restored, because its placement is unknown.",
                    field=f"optimizer.state.{name}",
                    found=f"a shard of shape {list(state[name].shape)}",
                    expected=f"the shape {list(local_tensor(like).shape)}",
                    next_step="Load the optimizer's state before the synchronizer's.",
                )
            state[name] = model.from_shard(state[name], like)
    by_key = {key: state for key, state in zip(_list_keys(packed), states, strict=True) if state}
    optimizer.load_state_dict({**packed, "state": packed["state"] | by_key})
