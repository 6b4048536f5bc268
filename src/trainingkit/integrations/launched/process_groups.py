"""Route a script's process groups through the tunnel.

Between invited hosts, only Gloo and the launcher's store can be reached. Every group therefore meets in that
store, whichever address the script has asked for. A group that spans hosts uses Gloo behind `nccl_adapter`, and a group
within one host keeps NCCL. So does the group in which a host's GPUs average their gradients.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import multiprocessing.spawn
import os
from collections.abc import Callable
from typing import Any, NoReturn
from urllib.parse import parse_qsl, urlsplit

import torch
import torch.distributed as dist
from torch.distributed.constants import default_pg_timeout

from trainingkit.cluster.backends import GLOO, WITH_NCCL, HostSoftware, choose_backends
from trainingkit.cluster.groups import OWN_GROUP_PREFIX
from trainingkit.cluster.interface import NCCL_VARIABLE
from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.rank import Place
from trainingkit.compat.distributed import PrefixStore, modules_that_create_groups
from trainingkit.integrations.launched.messages import notify, refuse
from trainingkit.integrations.launched.nccl_adapter import adapt_to_nccl
from trainingkit.integrations.launched.shared_files import CHILD_HOOK_KEY, fetch_when_opened
from trainingkit.integrations.patching import wrapped

_CHILD_PATCHES = contextlib.ExitStack()


class TunneledGroups:
    """Redirects `init_process_group` and `new_group` until `undo` closes. `adapt_to_nccl` gets the option."""

    def __init__(self, place: Place, undo: contextlib.ExitStack, *, keeps_sum_order: bool = False) -> None:
        self._keeps_sum_order = keeps_sum_order
        self._place = place
        self._pid = os.getpid()
        self._initializations = 0
        self._default_backend = GLOO
        self._default_device: torch.device | None = None
        for module in modules_that_create_groups():
            undo.enter_context(wrapped(module, "init_process_group", self._initialize))
            undo.enter_context(wrapped(module, "new_group", self._create_group))
        undo.enter_context(wrapped(multiprocessing.spawn, "get_preparation_data", _prepare_child))

    def _initialize(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if os.getpid() != self._pid:
            _refuse_own_ranks()
        place = self._place
        given = _bind(original, arguments, keywords)
        self._default_backend = given.get("backend") or WITH_NCCL
        device = keywords.get("device_id")
        self._default_device = torch.device("cuda", device) if isinstance(device, int) else device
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
        original(**_with_gloo(given))
        assert dist.group.WORLD is not None
        adapt_to_nccl(dist.group.WORLD, keeps_sum_order=self._keeps_sum_order)
        wants_nccl = "nccl" in str(self._default_backend).lower()
        if wants_nccl and place.local_world_size > 1 and torch.accelerator.is_available():
            self._use_nccl_within_host()

    def _use_nccl_within_host(self) -> None:
        """Register the backends of an invited job. NCCL never leaves this host, so the others need not be asked."""
        _keep_nccl_on_loopback()
        own = HostSoftware.of_this_host(torch.device("cuda"))
        other = dataclasses.replace(own, key="another host")
        hosts = [own if self._are_local([rank]) else other for rank in range(self._place.world_size)]
        choose_backends(hosts, "auto", is_invited=True, links=()).use()

    def _create_group(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        given = _bind(original, arguments, keywords)
        wants_nccl = "nccl" in str(given.get("backend") or self._default_backend).lower()
        if given.get("ranks") is not None:
            given["ranks"] = list(given["ranks"])
            if wants_nccl and torch.accelerator.is_available() and self._are_local(given["ranks"]):
                _keep_nccl_on_loopback()
                # The default group has no device to inherit here, so NCCL would choose one by LOCAL_RANK.
                device = keywords.get("device_id") or self._default_device
                return original(**given | {"backend": WITH_NCCL, "device_id": device})
        group = original(**_with_gloo(given))
        if isinstance(group, dist.ProcessGroup) and not group.group_name.startswith(OWN_GROUP_PREFIX):
            adapt_to_nccl(group, keeps_sum_order=self._keeps_sum_order)
        return group

    def _are_local(self, ranks: list[int]) -> bool:
        first_rank = self._place.rank - self._place.local_rank
        return all(first_rank <= rank < first_rank + self._place.local_world_size for rank in ranks)


def _keep_nccl_on_loopback() -> None:
    os.environ[NCCL_VARIABLE] = "=lo"  # NCCL's listeners are not authenticated.


def _bind(function: Callable[..., Any], arguments: Any, keywords: dict[str, Any]) -> dict[str, Any]:
    """Return a call's arguments by name, without `device_id`, which would make PyTorch split NCCL communicators."""
    given = dict(inspect.signature(function).bind(*arguments, **keywords).arguments)
    given.pop("device_id", None)
    return given


def _with_gloo(given: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments with Gloo as the backend, and without NCCL's options."""
    backend = str(given.get("backend") or GLOO).lower()
    if backend != GLOO:
        notify(f'Note: The script asks for the backend "{backend}". Invited hosts use Gloo to carry its calls.')
    return given | {"backend": GLOO, "pg_options": None}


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
    return original(name) | {CHILD_HOOK_KEY: _ChildGuard()}


def _guard_child() -> None:
    fetch_when_opened(_CHILD_PATCHES)
    for module in modules_that_create_groups():
        _CHILD_PATCHES.enter_context(wrapped(module, "init_process_group", _refuse_own_ranks))
