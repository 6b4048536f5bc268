"""The private parts of torch.distributed: stores, process groups, meshes and torchrun's launcher."""

from __future__ import annotations

import contextlib
import datetime
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch._C._distributed_c10d import (
    AllgatherOptions,
    AllreduceOptions,
    AllToAllOptions,
    PrefixStore,
    ProcessGroupGloo,
    Store,
    TCPStore,
    Work,
)

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

__all__ = [
    "AllToAllOptions",
    "AllgatherOptions",
    "AllreduceOptions",
    "PrefixStore",
    "ProcessGroupGloo",
    "Store",
    "TCPStore",
    "Work",
]
"""The classes have public names in `torch.distributed`, which type checkers do not find."""
BLOCKING_CALLS = ((Work, "wait"), (torch.distributed, "_broadcast_coalesced"))
"""The owners and names of the calls in which a script's collectives and DDP's buffer broadcast wait."""
PAIR_THREADS = 32
"""The collectives that two ranks run at once in a tunnel. With Gloo's two, uncompressed buckets would take turns."""


def default_store() -> Store:
    """Return the store of the default process group, which `attach` needs in order to join a script's job."""
    from torch.distributed.distributed_c10d import _get_default_store

    return _get_default_store()


def master_address(store: Store) -> str:
    """Return the host that serves a store, or "" for a file store."""
    while (inner := getattr(store, "underlying_store", None)) is not None:
        store = inner
    return str(getattr(store, "host", ""))


def forget_meshes() -> None:
    """Clear DTensor's sharding caches, which are keyed by mesh shape only.

    Otherwise, a process whose rank changes in its next process group would keep using its old shards.
    """
    from torch.distributed.tensor import DTensor

    DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache_clear()
    torch._C._clear_DTensor_sharding_propagator_cache()


def bind_mesh(mesh: DeviceMesh, groups: Mapping[str, ProcessGroup], ranks: Sequence[int]) -> None:
    """Make a mesh and its submeshes use these groups, whose members now have these global ranks.

    A mesh looks its groups up by name at each use, and submeshes copy the names. Each group is therefore registered
    under a second name, which stays the same when the group is replaced.

    Args:
        groups: The group of each dimension, by that name.
    """
    from torch._C._distributed_c10d import _register_process_group, _unregister_process_group

    for name, group in groups.items():
        alias: Any = name
        _unregister_process_group(alias)
        _register_process_group(alias, group)
    attributes = vars(mesh)
    attributes["_dim_group_names"] = list(groups)
    attributes["_pg_registry"] = dict(groups)
    attributes["_rank_map"].copy_(torch.tensor(ranks, device="cpu"))  # Submeshes share this tensor.


def root_mesh(mesh: DeviceMesh) -> DeviceMesh:
    """Return the mesh from which a submesh such as `mesh["shard"]` was sliced, or the mesh itself."""
    return mesh._get_root_mesh()


def set_group_timeout(group: ProcessGroup, timeout_s: float) -> None:
    """Set the timeout of an existing group's later collectives, on all of its backends."""
    group.set_timeout(datetime.timedelta(seconds=timeout_s))


def gloo_as_group(backend: ProcessGroupGloo, timeout_s: float) -> ProcessGroup:
    """Set the timeout of a bare Gloo backend, and return it for use as a group.

    The public constructors only create groups whose members all belong to the default group.
    """
    group: Any = backend
    set_group_timeout(group, timeout_s)
    return group


def group_timeout_s(group: ProcessGroup) -> float:
    """Return the timeout of a group's collectives on the CPU."""
    backend: Any = group._get_backend(torch.device("cpu"))
    return getattr(backend, "wrapped_pg", backend).options._timeout.total_seconds()


def gloo_backend(group: ProcessGroup) -> Any:
    """Return the Gloo backend for a group's CPU tensors, or None if it has another one, a wrapped one or none."""
    try:
        backend = group._get_backend(torch.device("cpu"))
    except AttributeError, RuntimeError:
        return None
    return backend if isinstance(backend, ProcessGroupGloo) else None


def checks_collectives() -> bool:
    """Return whether TORCH_DISTRIBUTED_DEBUG=DETAIL requires all ranks to have made equally many calls on a group."""
    from torch._C._distributed_c10d import DebugLevel, get_debug_level

    return get_debug_level() == DebugLevel.DETAIL


def gloo_device(ip: str) -> Any:
    """Create a Gloo device that listens on `ip`, and whose group connects all pairs in its constructor."""
    return ProcessGroupGloo.create_device(hostname=ip, lazy_init=False)


@functools.cache
def choose_gloo_devices(choose: Callable[[Store, int, int, datetime.timedelta], Any]) -> None:
    """Make every later Gloo backend use the device `choose(store, rank, ranks, timeout)`, unless that is None.

    `init_process_group` and `new_group` ignore `pg_options` for Gloo, and its variable can name an interface but not
    an address. The constructor is therefore wrapped. It takes either `_Options`, or a timeout and keywords that are
    also attributes of `_Options`.
    """
    gloo: Any = ProcessGroupGloo
    construct = gloo.__init__

    def construct_on_device(self: Any, store: Store, rank: int, size: int, *arguments: Any, **keywords: Any) -> None:
        settings = dict(keywords)
        options: Any = arguments[0] if arguments else settings.pop("options", None) or settings.pop("timeout", None)
        if not isinstance(options, gloo._Options):
            timeout, options = options, gloo._Options()
            options._timeout = timeout or options._timeout
        if (device := choose(store, rank, size, options._timeout)) is None:
            construct(self, store, rank, size, *arguments, **keywords)
            return
        options._devices = [device]
        if size == 2:
            options._threads = max(options._threads, PAIR_THREADS)
        for name, value in settings.items():
            if value:
                setattr(options, name, value)
        construct(self, store, rank, size, options)

    gloo.__init__ = construct_on_device


def modules_that_create_groups() -> list[Any]:
    """Return the modules that each hold their own reference to `init_process_group` and `new_group`."""
    from torch.distributed import device_mesh, distributed_c10d

    return [torch.distributed, distributed_c10d, device_mesh]


def object_converters() -> tuple[Any, str, str]:
    """Return the module and the names of the functions with which collectives encode and decode Python objects."""
    from torch.distributed import distributed_c10d

    return distributed_c10d, "_object_to_tensor", "_tensor_to_object"


def group_method_names(name: str) -> list[str]:
    """Return the name of a method of `ProcessGroup`, and the alias by which scripts may also call it."""
    aliases = {
        "all_gather_single": "_allgather_base",
        "all_gather_single_coalesced": "allgather_into_tensor_coalesced",
        "reduce_scatter_single": "_reduce_scatter_base",
        "reduce_scatter_single_coalesced": "reduce_scatter_tensor_coalesced",
        "all_to_all_single": "alltoall_base",
    }
    return [aliases[name], name] if name in aliases else [name]


@functools.cache
def route_functional_gathers() -> torch.library.Library:
    """Make functional all-gathers of GPU tensors call the group's Python method. The cache keeps this in effect.

    DTensor and compiled code use these operators. They call the coalesced gather, which Gloo lacks for GPU tensors.
    """
    from torch._C._distributed_c10d import _resolve_process_group

    def gather(tensor: torch.Tensor, ranks: int, group: Any, out: Any = None) -> torch.Tensor:
        rows: torch.Tensor = torch.atleast_1d(tensor).contiguous()
        if out is None:
            out = rows.new_empty(ranks * len(rows), *rows.shape[1:])
        if not isinstance(group, torch.distributed.ProcessGroup):
            is_boxed = isinstance(group, torch.ScriptObject)
            group = torch.distributed.ProcessGroup.unbox(group) if is_boxed else _resolve_process_group(group)
        group.all_gather_single(out, rows, AllgatherOptions()).wait()
        return out

    def gather_all(tensors: list[torch.Tensor], ranks: int, group: Any) -> list[torch.Tensor]:
        return [gather(tensor, ranks, group) for tensor in tensors]

    library = torch.library.Library("_c10d_functional", "IMPL", "CUDA")
    library.impl("all_gather_into_tensor", gather)
    library.impl("all_gather_into_tensor_out", gather)
    library.impl("all_gather_into_tensor_coalesced", gather_all)
    return library


def reset_group_names() -> None:
    """Reset the counter that names process groups, which even a failed `init_process_group` increments."""
    from torch.distributed.distributed_c10d import _world

    _world.group_count = 0


@contextlib.contextmanager
def naming_group(name: str) -> Iterator[None]:
    """Give this name to the process group that `new_group` creates in the context.

    A group's members find each other in the store under its name. PyTorch derives the name from the number of groups
    that this process has created, which differs between ranks if only a group's members create it.
    """
    from torch.distributed import distributed_c10d

    names: Any = vars(distributed_c10d)
    original = names["_process_group_name"]
    names["_process_group_name"] = lambda *_, **__: name
    try:
        yield
    finally:
        names["_process_group_name"] = original


@contextlib.contextmanager
def reusing_gloo_backends(connected: list[Any]) -> Iterator[None]:
    """Make process groups created in this context reuse already `connected` Gloo backends of the same rank and size.

    `init_process_group` and `new_group` accept no backend, so the class that they construct is replaced.
    """
    from torch.distributed import distributed_c10d

    names: Any = vars(distributed_c10d)
    original = names["ProcessGroupGloo"]

    class Reusing(type):
        def __call__(cls, store: Store, rank: int, size: int, *arguments: Any, **keywords: Any) -> Any:
            if connected and (connected[-1].rank(), connected[-1].size()) == (rank, size):
                return connected.pop()
            return original(store, rank, size, *arguments, **keywords)

        def __instancecheck__(cls, instance: Any) -> bool:
            return isinstance(instance, original)

    names["ProcessGroupGloo"] = Reusing("ProcessGroupGloo", (), {})
    try:
        yield
    finally:
        names["ProcessGroupGloo"] = original


def nccl_groups() -> list[ProcessGroup]:
    """Return this process's groups that have NCCL."""
    from torch.distributed.distributed_c10d import _world

    return [group for group, config in list(_world.pg_backend_config.items()) if "nccl" in config]


def nccl_backend(group: ProcessGroup, device: torch.device) -> Any:
    """Return a group's NCCL backend, without the wrapper of TORCH_DISTRIBUTED_DEBUG=DETAIL."""
    backend = group._get_backend(device)
    return getattr(backend, "wrapped_pg", backend)


def nccl_error(group: ProcessGroup, device: torch.device) -> str:
    """Return the name of the `ErrorType` that PyTorch's watchdog or an abort has recorded for a group, or ""."""
    name = nccl_backend(group, device).get_error().name
    return "" if name == "SUCCESS" else name


def abandon_group(group: ProcessGroup) -> None:
    """Hide a group from `nccl_groups` and from the shutdown of all groups, which must not overlap its abort."""
    from torch.distributed.distributed_c10d import _world

    _world.pg_names.pop(group, None)
    _world.pg_backend_config.pop(group, None)
    if group is not _world.default_pg:  # It then counts as destroyed. The default group must still be destroyed.
        _world.pg_map.pop(group, None)


@contextlib.contextmanager
def replace_worker_popen(popen: Callable[..., Any]) -> Iterator[None]:
    """Make torchrun's subprocess handler call `popen(Popen, args, **options)` instead of `Popen(args, **options)`."""
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    names: Any = vars(subprocess_handler)
    original = names["Popen"]
    names["Popen"] = functools.partial(popen, original)
    try:
        yield
    finally:
        names["Popen"] = original


def cuda_lost_in_fork() -> bool:
    """Return whether this process is a fork of one that had initialized CUDA, and therefore cannot use it."""
    return bool(getattr(torch._C, "_cuda_isInBadFork", bool)())


def count_collectives(group: Any) -> int:
    """Return how many collectives this rank has started on a Gloo or NCCL group, or 0 for another backend."""
    try:
        return group._get_sequence_number_for_group()
    except RuntimeError:
        return 0


def work_from_future(future: torch.futures.Future[Any]) -> Any:
    """Return a `Work` that C++ code can wait for, and that ends with the future."""
    from torch._C._distributed_c10d import _create_work_from_future

    return _create_work_from_future(future)
