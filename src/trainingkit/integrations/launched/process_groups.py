"""Route a script's process groups through the tunnel.

Between invited hosts, only Gloo and the launcher's store can be reached. Every group therefore uses Gloo, which also
accepts CUDA tensors, and meets in that store, whichever backend and address the script has asked for.
"""

from __future__ import annotations

import contextlib
import inspect
import multiprocessing.spawn
import os
from collections.abc import Callable
from typing import Any, NoReturn
from urllib.parse import parse_qsl, urlsplit

from torch.distributed.constants import default_pg_timeout

from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.rank import Place
from trainingkit.compat.distributed import PrefixStore, modules_that_create_groups
from trainingkit.integrations.launched.messages import notify, refuse
from trainingkit.integrations.patching import wrapped

_CHILD_PATCHES = contextlib.ExitStack()


class TunneledGroups:
    """Redirects `init_process_group` and `new_group` until `undo` closes."""

    def __init__(self, place: Place, undo: contextlib.ExitStack) -> None:
        self._place = place
        self._pid = os.getpid()
        self._initializations = 0
        for module in modules_that_create_groups():
            undo.enter_context(wrapped(module, "init_process_group", self._initialize))
            undo.enter_context(wrapped(module, "new_group", _create_group))
        undo.enter_context(wrapped(multiprocessing.spawn, "get_preparation_data", _prepare_child))

    def _initialize(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if os.getpid() != self._pid:
            _refuse_own_ranks()
        place = self._place
        given = _bind_with_gloo(original, arguments, keywords)
        query = dict(parse_qsl(urlsplit(given.pop("init_method", None) or "").query))
        for name, actual in (("world_size", place.world_size), ("rank", place.rank)):
            requested = int((given | query).get(name, -1))
            if requested not in (-1, actual):
                refuse(
                    "The script numbers its ranks itself, and not as the hosts have agreed.",
                    found=f"init_process_group({name}={requested}) where {name.upper()} is {actual}",
                    next_step="Remove rank and world_size from the call, or read them from RANK and WORLD_SIZE.",
                )
            given[name] = actual
        timeout = given.get("timeout") or default_pg_timeout
        store = connect_store(Address(place.master_addr, place.master_port), timeout_s=timeout.total_seconds())
        self._initializations += 1
        given["store"] = PrefixStore(f"script/{self._initializations}", store)
        original(**given)


def _create_group(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    return original(**_bind_with_gloo(original, arguments, keywords))


def _bind_with_gloo(function: Callable[..., Any], arguments: Any, keywords: dict[str, Any]) -> dict[str, Any]:
    """Return a call's arguments by name, with Gloo as the backend and without NCCL's options."""
    given = dict(inspect.signature(function).bind(*arguments, **keywords).arguments)
    backend = str(given.get("backend") or "gloo").lower()
    if backend != "gloo":
        notify(f'Note: The script asks for the backend "{backend}". Invited hosts use Gloo instead.')
    given.pop("device_id", None)
    given.pop("pg_options", None)
    return given | {"backend": "gloo"}


def _refuse_own_ranks(*_: object, **__: object) -> NoReturn:
    refuse(
        "The script spawns its own ranks, but `launch` has already started one process per rank.",
        found="init_process_group in a child process, as from torch.multiprocessing.spawn",
        next_step="Use the script's mode for torchrun, or call its main function once, with RANK and WORLD_SIZE.",
    )


class _ChildGuard:
    """Calls `_guard_child` in a spawned process that unpickles it, before that process imports the script."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _guard_child, ()


def _prepare_child(original: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
    return original(name) | {"trainingkit": _ChildGuard()}


def _guard_child() -> None:
    for module in modules_that_create_groups():
        _CHILD_PATCHES.enter_context(wrapped(module, "init_process_group", _refuse_own_ranks))
