"""The private members of DistributedDataParallel and of its C++ reducer.

DDP's public interface consists of its constructor, `no_sync`, `join` and one communication hook. It neither tells what
an exchange did, nor lets a built wrapper exchange other parameters or buffers. The synchronizers need both.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C import _distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from trainingkit.compat.tensors import current_backward

GradBucket = _distributed_c10d.GradBucket
"""This class has a public name in `torch.distributed`, which type checkers do not find."""
HOOK_METHODS = ("register_comm_hook", "_register_builtin_comm_hook")
"""The methods of DDP that install its only communication hook."""
_REDUCER_GROUPS: weakref.WeakKeyDictionary[DistributedDataParallel, dist.ProcessGroup] = weakref.WeakKeyDictionary()


class CustomReducerDDP(DistributedDataParallel):
    """A base class for wrappers that control how the reducer is built, which DDP does in private methods."""

    def reducer_order(self, parameters: list[nn.Parameter]) -> list[int]:
        """Return the parameter indices in the order to pass to DDP's reducer, which fills buckets last to first."""
        return list(range(len(parameters)))

    def build_reducer(self, parameters: list[nn.Parameter], build: Callable[[], object]) -> None:
        """Create the reducer for these parameters by calling `build` once."""
        build()

    def _build_params_for_reducer(self) -> tuple[list[nn.Parameter], list[bool]]:
        parameters, expect_sparse = super()._build_params_for_reducer()
        order = self.reducer_order(parameters)
        return [parameters[index] for index in order], [expect_sparse[index] for index in order]

    def _ddp_init_helper(self, parameters: list[nn.Parameter], *args: Any, **kwargs: Any) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        self.build_reducer(parameters, partial(super()._ddp_init_helper, parameters, *args, **kwargs))


def ddp_process_group(ddp: DistributedDataParallel) -> dist.ProcessGroup:
    """Return the process group that DDP reduces over, which it stores in an undocumented, untyped attribute."""
    group = ddp.process_group
    assert isinstance(group, dist.ProcessGroup)
    return group


def set_reducer_group(ddp: DistributedDataParallel, group: dist.ProcessGroup) -> None:
    """Make the reducer use `group` until `remove_comm_hook`. The rest of DDP keeps its own process group."""
    _REDUCER_GROUPS[ddp] = group  # The reducer does not keep the Python part of a subclass alive.
    ddp.reducer._update_process_group(group)


def ignored_names(module: nn.Module) -> set[str]:
    """Return the names of a module's parameters and buffers that DDP must ignore. DDP has no public API for them."""
    return set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))


def list_exchanged_parameters(ddp: DistributedDataParallel) -> list[nn.Parameter]:
    """Return the parameters whose gradients a newly built reducer would all-reduce, in DDP's internal order."""
    return ddp._build_params_for_reducer()[0]


def assign_buckets(ddp: DistributedDataParallel) -> list[list[nn.Parameter]]:
    """Divide the exchanged parameters into buckets, in the order of a reducer that never rebuilds them."""
    parameters = list_exchanged_parameters(ddp)
    assign: Any = _distributed_c10d._compute_bucket_assignment_by_size
    indices, _ = assign(parameters, [int(ddp.bucket_bytes_cap)])
    return [[parameters[index] for index in bucket] for bucket in reversed(indices)]


def is_under_join(ddp: DistributedDataParallel) -> bool:
    """Return whether the model has entered a `Join` context, which records that only in a private attribute."""
    return ddp._join_config.enable


def is_in_forward(ddp: DistributedDataParallel) -> bool:
    """Return whether this wrapper is calling its module."""
    return DistributedDataParallel._active_ddp_module is ddp


def has_python_comm_hook(ddp: DistributedDataParallel) -> bool:
    """Return whether `register_comm_hook` has been called. DDP has no getter for its hook."""
    return bool(ddp._comm_hooks)


def has_comm_hook(ddp: DistributedDataParallel) -> bool:
    """Return whether DDP has any communication hook. Built-in hooks appear only in its private log."""
    return has_python_comm_hook(ddp) or bool(ddp._get_ddp_logging_data().get("comm_hook"))


def last_exchange_times(ddp: DistributedDataParallel) -> tuple[int, ...]:
    """Return a rank-local timestamp for each parameter of the reducer.

    The timestamps change only when gradients are exchanged, so they reveal an exchange without a communication hook.
    """
    return tuple(ddp.reducer.get_backward_stats())


def can_detect_exchanges(ddp: DistributedDataParallel) -> bool:
    """Return whether `last_exchange_times` is reliable. It is not for a static graph or a compiled backward pass."""
    return not (ddp.static_graph or ddp._use_python_reducer or ddp._delay_all_reduce_all_params)


def used_parameter_map(ddp: DistributedDataParallel) -> torch.Tensor:
    """Return a usage count per parameter of the reducer: zero if no rank used it in the last backward pass.

    Only the reducer has this. Do not call it from a communication hook, where DDP holds the reducer's lock.
    """
    return ddp.reducer._get_local_used_map()


def forget_used_parameters(ddp: DistributedDataParallel) -> None:
    """Reset the reducer's record of used parameters. DDP itself resets it only after a gradient all-reduce."""
    ddp.reducer._reset_state()


def expect_gradients(ddp: DistributedDataParallel, output: torch.Tensor) -> None:
    """Make the reducer expect gradients for the parameters that `output` depends on, as DDP's forward does."""
    ddp.reducer.prepare_for_backward([output])


def first_exchange_done(ddp: DistributedDataParallel) -> bool:
    """Return whether a static-graph DDP has run its first gradient all-reduce, which ignores `no_sync`."""
    return bool(ddp.static_graph and ddp._static_graph_delay_allreduce_enqueued)


def set_first_exchange_done(ddp: DistributedDataParallel, done: bool) -> None:
    """Mark a static-graph DDP's first all-reduce, which ignores `no_sync`, as done or not. No-op for other DDPs."""
    if ddp.static_graph:
        ddp._static_graph_delay_allreduce_enqueued = done


def after_backward(action: Callable[[], None]) -> None:
    """Schedule `action` from a hook, to run when the backward pass ends and DDP has written the gradients.

    DDP writes them in a callback of the private autograd engine. Queueing twice places `action` after that one.
    """
    if current_backward() < 0:
        return  # under DDP's `join`, a rank that is out of data runs the hook without a backward pass
    engine: Any = torch.autograd.Variable._execution_engine
    engine.queue_callback(lambda: engine.queue_callback(action))


def before_ddp_waits(action: Callable[[], None]) -> None:
    """Schedule `action` from the last bucket's communication hook, to run just before DDP waits for its buckets.

    DDP waits in a callback of the private autograd engine, which it queues after that hook has returned.
    """
    if current_backward() >= 0:
        engine: Any = torch.autograd.Variable._execution_engine
        engine.queue_callback(action)


def rebuild_reducer(ddp: DistributedDataParallel, known: Collection[nn.Parameter]) -> None:
    """Rebuild DDP's reducer for the currently trainable parameters, keeping its communication hook.

    DDP exchanges only the parameters that were trainable when it was constructed. This repeats the private steps that
    it takes when it is unpickled. All ranks must call this between two backward passes.

    Args:
        known: Parameters to keep in the reducer even if they are frozen now. They count as unused until unfrozen.
    """
    ddp._remove_autograd_hooks()
    frozen = [parameter for parameter in known if not parameter.requires_grad]
    for parameter in frozen:  # DDP accepts only trainable parameters
        parameter.requires_grad_(True)
    try:
        parameters, sparse = ddp._build_params_for_reducer()
        names = ddp._build_debug_param_to_name_mapping(parameters)
        ddp._ddp_init_helper(parameters, sparse, names, ddp.static_graph)
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
    ddp._has_rebuilt_buckets = False
    if ddp.static_graph:
        ddp.reducer._set_static_graph()
    for hook, state in ddp._comm_hooks:
        _distributed_c10d._register_comm_hook(ddp.reducer, state, hook)
    if ddp in _REDUCER_GROUPS:
        set_reducer_group(ddp, _REDUCER_GROUPS[ddp])


def remove_comm_hook(ddp: DistributedDataParallel) -> None:
    """Make DDP accept another communication hook, and undo `replace_buffer_broadcast`. All ranks must call this."""
    ddp._comm_hooks.clear()
    _REDUCER_GROUPS.pop(ddp, None)
    vars(ddp).pop("_default_broadcast_coalesced", None)
    rebuild_reducer(ddp, ())


def lightning_ddp_arguments(strategy: object) -> dict[str, Any]:
    """Return the dict of arguments that a Lightning strategy will pass to DDP. It has no public accessor."""
    return getattr(strategy, "_ddp_kwargs", {})


def remove_reducer(module: nn.Module) -> None:
    """Detach a DDP wrapper from its parameters now, instead of when it is garbage collected. Ignore other modules."""
    if isinstance(module, DistributedDataParallel):
        module._remove_autograd_hooks()


def broadcast_coalesced(group: dist.ProcessGroup, tensors: list[torch.Tensor], bucket_bytes: int, source: int) -> None:
    """Broadcast many tensors in a few collectives, as DDP does. The public `broadcast` takes one at a time."""
    _distributed_c10d._broadcast_coalesced(group, tensors, bucket_bytes, source)


def replace_buffer_broadcast(ddp: DistributedDataParallel, broadcast: Callable[..., None]) -> None:
    """Make DDP call `broadcast` before each forward pass, with the arguments of `stock_buffer_broadcast` after `ddp`.

    DDP's buffer hook would not do, because it is not told which rank is authoritative under `join`.
    """
    vars(ddp)["_default_broadcast_coalesced"] = broadcast


def stock_buffer_broadcast(ddp: DistributedDataParallel, bufs: Any, bucket_size: int | None, source: int) -> None:
    """Broadcast buffers with DDP's original method, bypassing `replace_buffer_broadcast`."""
    DistributedDataParallel._default_broadcast_coalesced(ddp, bufs, bucket_size, source)
