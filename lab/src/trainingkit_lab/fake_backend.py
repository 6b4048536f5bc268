"""The private parts of PyTorch with which a rehearsal replaces Gloo and intercepts operators."""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.compat.distributed import work_from_future
from trainingkit.compat.tensors import TorchDispatchMode

READ_SCALAR = torch.ops.aten._local_scalar_dense.default
"""The operator behind `Tensor.item`."""
UNSAFE_VIEW = torch.ops.aten._unsafe_view
"""A view whose schema does not say so."""


class EagerDispatchMode(TorchDispatchMode):
    """A dispatch mode without the wrapper that hides its handler from Dynamo, which would slow every operator."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


def import_fake_backend() -> None:
    """Register the backend "fake"."""
    importlib.import_module("torch.testing._internal.distributed.fake_pg")


def load_operators() -> None:
    """Create the Python objects of PyTorch's operators, which a dispatch mode would otherwise do on their first use."""
    for name in torch._C._dispatch_get_all_op_names():
        namespace, _, rest = name.partition("::")
        packet, _, overload = rest.partition(".")
        if namespace in ("aten", "c10d", "profiler"):
            with contextlib.suppress(AttributeError):
                getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")


def replace_gloo_with_fake_backend(on_group: Callable[[dist.ProcessGroup, Sequence[int]], None]) -> None:
    """Give all later process groups PyTorch's fake backend, which connects to nothing. This cannot be undone.

    The groups still report the backend that was requested, so that their users take the same branches.

    Args:
        on_group: Receives each new group of which this process is a member, with the ranks of all members. The
            default group comes without them.
    """
    from torch.distributed import distributed_c10d

    import_fake_backend()
    names: Any = vars(distributed_c10d)
    create = names["_new_process_group_helper"]

    def create_fake(size: int, rank: int, members: list[int], backend: Any, *arguments: Any, **options: Any) -> Any:
        group, store = create(size, rank, members, dist.Backend("fake"), *arguments, **options)
        if isinstance(group, dist.ProcessGroup):
            names["_world"].pg_map[group] = backend, store
            names["_world"].pg_backend_config[group] = str(dist.BackendConfig(backend))
            on_group(group, members)
        return group, store

    names["_new_process_group_helper"] = create_fake
    for name in {"set_timeout", "_set_pg_timeout"} & names.keys():
        names[name] = lambda *_: None  # The fake backend never waits.


def named_arguments(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of an operator's call by their names in its schema."""
    return {each.name: value for each, value in zip(operator._schema.arguments, args, strict=False)} | dict(kwargs)


def written_arguments(operator: Any) -> list[str]:
    """Return the names of the arguments that an operator overwrites."""
    return [each.name for each in operator._schema.arguments if each.alias_info and each.alias_info.is_write]


def result_aliases(operator: Any) -> Iterator[str | None]:
    """Yield for each result of an operator the name of the argument that it is, or None if it is new."""
    for result in operator._schema.returns:
        aliases = result.alias_info.before_set if result.alias_info else None
        sources = (each for each in operator._schema.arguments if each.alias_info)
        yield next((each.name for each in sources if each.alias_info.before_set == aliases), None)


def count_results(operator: Any) -> int:
    """Return the number of results in an operator's schema."""
    return len(operator._schema.returns)


def is_faking_tensors() -> bool:
    """Return whether a `FakeTensorMode` is active, as it is while DTensor infers shapes."""
    return torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE) is not None


def unbox_group(boxed: Any) -> dist.ProcessGroup:
    """Return the process group that a `c10d` operator has received."""
    kind: Any = dist.ProcessGroup
    return kind.unbox(boxed)


def reduction_name(boxed: Any) -> str:
    """Return the name of the reduction that a `c10d` operator has received, such as "SUM"."""
    kind: Any = dist.ReduceOp
    return kind.RedOpType(boxed.op()).name


def finished_work(tensors: Any) -> Any:
    """Return the `Work` that a `c10d` operator returns when it has already produced `tensors`."""
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(tensors)
    return work_from_future(future).boxed()
