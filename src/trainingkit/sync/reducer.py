"""Inspect DDP's reducer, and rebuild it when layers are unfrozen.

DDP exchanges only the gradients of parameters that were trainable when it was constructed. A layer that is unfrozen
later would silently diverge between ranks, so the reducer is rebuilt before the next forward pass. This relies on
private DDP members:

    reducer._get_local_used_map    reports which parameters any rank used in the last backward pass
    reducer.get_backward_stats     changes with every exchange, and at no other time
    _build_params_for_reducer, _ddp_init_helper, _comm_hooks
                                   build a new reducer, as DDP does when it is unpickled
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from trainingkit.compat.distributed import register_comm_hook
from trainingkit.compat.tensors import current_backward
from trainingkit.core.logging import LOG
from trainingkit.device import HostCopy
from trainingkit.sync.alignment import align_tensors
from trainingkit.sync.hooks import ModuleHook, nothing
from trainingkit.sync.parameters import parameter_names


def ddp_process_group(ddp: DistributedDataParallel) -> dist.ProcessGroup:
    """Return the process group that DDP reduces over."""
    group = ddp.process_group
    assert isinstance(group, dist.ProcessGroup)
    return group


def trainable_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that currently require gradients, in the model's order."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def list_exchanged_parameters(ddp: DistributedDataParallel) -> list[nn.Parameter]:
    """Return the parameters that a reducer built now would exchange, in DDP's order."""
    return ddp._build_params_for_reducer()[0]


def count(ddp: DistributedDataParallel) -> int:
    """Return the number of parameters in DDP's current reducer."""
    return len(ddp.reducer.get_backward_stats())


def has_comm_hook(ddp: DistributedDataParallel) -> bool:
    """Return whether a communication hook has been registered."""
    return bool(ddp._comm_hooks or ddp._get_ddp_logging_data().get("comm_hook"))  # built-in hooks are only logged


def unused_by_all_ranks(ddp: DistributedDataParallel) -> Callable[[], list[nn.Parameter]]:
    """Return a function that lists the parameters which no rank used in the backward pass that has just ended.

    The list is empty if DDP does not track them. DDP's map is on the GPU, so it is copied now and read later. Must not
    be called from a communication hook: DDP holds the reducer's lock there.
    """
    if not ddp.find_unused_parameters or ddp.static_graph:
        return list
    used_map = ddp.reducer._get_local_used_map()
    if used_map.is_cpu and bool(used_map.all()):
        return list
    used, parameters = HostCopy(used_map.clone()), list_exchanged_parameters(ddp)

    def read() -> list[nn.Parameter]:
        counts = used.wait().tolist()
        pairs = zip(parameters, counts, strict=True) if len(parameters) == len(counts) else ()
        return [parameter for parameter, count in pairs if not count]

    return read


def last_exchange_times(ddp: DistributedDataParallel) -> tuple[int, ...]:
    """Return rank-local timestamps of the last exchange. A changed value means that another exchange has run."""
    return tuple(ddp.reducer.get_backward_stats())


def can_detect_exchanges(ddp: DistributedDataParallel) -> bool:
    """Return whether `last_exchange_times` is reliable, which it is not for a static graph or a compiled
    backward pass.
    """
    return not (ddp.static_graph or ddp._use_python_reducer or ddp._delay_all_reduce_all_params)


def after_backward(action: Callable[[], None]) -> None:
    """Schedule `action` from a hook, to run when the backward pass ends and DDP has written the gradients.

    DDP writes them in its own autograd callback. Queueing twice places `action` after that one.
    """
    if current_backward() < 0:
        return  # under DDP's `join`, a rank that is out of data runs the hook without a backward pass
    engine: Any = torch.autograd.Variable._execution_engine
    engine.queue_callback(lambda: engine.queue_callback(action))


def rebuild_reducer(ddp: DistributedDataParallel, known: Collection[nn.Parameter]) -> None:
    """Rebuild DDP's reducer for the currently trainable parameters, keeping its communication hook.

    All ranks must call this between two backward passes.

    Args:
        known: Parameters to keep in the reducer even if they are frozen now. They count as unused until unfrozen.
    """
    ddp._remove_autograd_hooks()
    with _temporarily_unfreeze([parameter for parameter in known if not parameter.requires_grad]):
        parameters, sparse = ddp._build_params_for_reducer()
        names = ddp._build_debug_param_to_name_mapping(parameters)
        ddp._ddp_init_helper(parameters, sparse, names, ddp.static_graph)
    ddp._has_rebuilt_buckets = False
    if ddp.static_graph:
        ddp.reducer._set_static_graph()
    for hook, state in ddp._comm_hooks:
        register_comm_hook(ddp.reducer, state, hook)


def remove_reducer(module: nn.Module) -> None:
    """Detach a DDP wrapper from its parameters, so that they can be wrapped again. Ignore other modules."""
    if isinstance(module, DistributedDataParallel):
        module._remove_autograd_hooks()


def align_parameters(ddp: DistributedDataParallel, parameters: Collection[nn.Parameter]) -> None:
    """Give newly added parameters the values of rank 0. All ranks must call this."""
    if parameters:
        names = parameter_names(ddp.module)
        align_tensors({names[parameter]: parameter for parameter in parameters}, ddp_process_group(ddp))


@contextlib.contextmanager
def _temporarily_unfreeze(parameters: Collection[nn.Parameter]) -> Iterator[None]:
    """Temporarily mark parameters as trainable, so that DDP accepts them."""
    for parameter in parameters:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.requires_grad_(False)


class MarkReady(torch.autograd.Function):
    """A scalar zero whose backward pass reaches the given parameters without adding to their gradients.

    DDP then marks each parameter as ready, with whatever gradient it already has.
    """

    @staticmethod
    def forward(ctx, *parameters):
        """Return a scalar zero."""
        ctx.count = len(parameters)
        return torch.zeros(())

    @staticmethod
    def backward(ctx, *_gradients):
        """Return no gradient for any parameter."""
        return (None,) * ctx.count


class UnfreezeWatcher:
    """Rebuilds DDP's reducer when parameters are unfrozen. All ranks must unfreeze the same ones.

    Args:
        changed: Called after each rebuild.
    """

    def __init__(self, ddp: DistributedDataParallel, changed: Callable[[], None] = nothing) -> None:
        self._ddp = ddp
        self._changed = changed
        if getattr(ddp, "EXCHANGES_ALL", False):  # StepDDP rebuilds its own reducer
            self._left, self._handle = [], None
            return
        known = list_exchanged_parameters(ddp)
        self._left = self._find_other_parameters(known if len(known) == count(ddp) else [])
        self._handle = ddp.register_forward_pre_hook(ModuleHook(self._before_forward))

    def close(self) -> None:
        """Remove the hook."""
        if self._handle is not None:
            self._handle.remove()

    def _before_forward(self, _module: nn.Module, _args: Any) -> None:
        if torch.compiler.is_compiling() or not self._left or not torch.is_grad_enabled():
            return
        found = [parameter for parameter in self._left if parameter.requires_grad]
        if not found:
            return
        names = parameter_names(self._ddp.module)
        more = f" and {len(found) - 3} more" if len(found) > 3 else ""
        LOG.info(
            "now exchanging the gradients of unfrozen parameters: %s%s",
            ", ".join(names[each] for each in found[:3]),
            more,
        )
        rebuild_reducer(self._ddp, ())
        self._left = self._find_other_parameters(list_exchanged_parameters(self._ddp))
        self._changed()

    def _find_other_parameters(self, known: list[nn.Parameter]) -> list[nn.Parameter]:
        """Return the parameters that are neither in `known` nor ignored by DDP."""
        ignored, there = self._ddp.parameters_to_ignore, set(known)
        named = self._ddp.module.named_parameters()
        return [parameter for name, parameter in named if parameter not in there and name not in ignored]
