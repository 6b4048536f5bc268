"""Connect the ranks of a job through a store and create their process group. A timeout names the missing ranks.

If the script has called `init_process_group`, its ranks and store are reused and its groups are left alone. A process
may join several times; the last `leave` closes the groups.

The store may still hold the keys of dead processes: an elastic launcher can keep it across restarts, and its restart
count differs between hosts (PyTorch issue 135712). Rank 0 therefore holds a roll call, in which each process has a
unique token:

    rank r     Writes its token, answers any roll call that lists it, and waits until that call is complete.
    rank 0     Starts a new roll call whenever a token changes, and marks it complete once all ranks have answered.

A roll call that lists a dead process never completes. It is replaced when the new process writes its token.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import ipaddress
import itertools
import json
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch.distributed as dist

from trainingkit.cluster import groups, network
from trainingkit.cluster.gloo_batch import GlooBatch
from trainingkit.cluster.interface import GLOO_VARIABLE
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.network import Address, connect, connect_store, serve_store
from trainingkit.cluster.open_files import reserve_open_files
from trainingkit.cluster.rank import Place
from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.compat.distributed import PrefixStore, Store, default_store
from trainingkit.core.errors import ClusterError

JOINED_KEY = "met"
"""The store key that is set after the job's first rendezvous."""
_SERVED: dict[int, Store] = {}
"""The stores that this process serves, by port. They are never closed, because peers and later runs may use them."""
_JOINED_JOBS: list[JoinedRanks] = []
"""The jobs that this process has joined and not yet left."""
_HOST_NAMES: list[str] = []
_HAS_JOINED = threading.Event()
"""Set once this process has completed a rendezvous."""
POLL_S = (0.02, 0.5)
"""The initial and maximum interval between polls of the store."""
CLAIM_TIMEOUT_S = 3.0
"""How long `is_first_on_host` waits for the store."""


@dataclass(frozen=True, eq=False)
class JoinedRanks:
    """The process group and store of a job.

    Args:
        store: Holds the keys of this rendezvous round only.
        job_store: Holds keys across restarts, if the launcher keeps its store.
    """

    group: dist.ProcessGroup
    store: Store
    rank: int
    job_store: Store | None = None

    def share(self, key: str, value: str) -> str:
        """Return rank 0's `value` on every rank. All ranks must call this."""
        if self.rank == 0:
            self.store.set(key, value)
        return self.store.get(key).decode()

    def share_across_restarts(self, key: str, value: str) -> str:
        """Share rank 0's `value`, or the value stored under `key` before the job restarted."""
        if self.rank == 0 and self.job_store is not None:
            if not self.job_store.check([key]):
                self.job_store.set(key, value)
            value = self.job_store.get(key).decode()
        return self.share(key, value)

    def leave(self) -> None:
        """Leave the job. If this process is in no other job, close its process groups. Safe to call twice."""
        if self in _JOINED_JOBS:
            _JOINED_JOBS.remove(self)
            if not _JOINED_JOBS:
                groups.close_groups()


@dataclass(frozen=True)
class Rendezvous:
    """A completed rendezvous, before the process group is created.

    Args:
        place: This process's rank, with its local rank filled in.
        store: Holds the keys of this rendezvous round only.
        job_store: Holds keys across restarts, if the launcher keeps its store.
    """

    place: Place
    store: Store
    job_store: Store

    def collect(self, key: str, value: str) -> list[str]:
        """Return every rank's `value` in rank order. All ranks must call this."""
        return gather_in_store(self.store, key, value, self.place.rank, self.place.world_size)

    def connect_ahead(self, count: int, *, timeout_s: float) -> None:
        """In a tunnel, connect the Gloo backends of the next `count` groups at once. All ranks must call this."""
        numbers = itertools.count()

        def all_gather(addresses: str) -> list[str]:
            return self.collect(f"addresses/{next(numbers)}", addresses)

        with groups.GROUP_SOCKETS.recording():
            batch = GlooBatch(count, self.place.rank, self.place.world_size, all_gather, timeout_s=timeout_s)
            groups.use_connected(batch)

    def open(self, *, timeout_s: float, backend: str = "gloo") -> JoinedRanks:
        """Create the process group, with `timeout_s` per collective. All ranks must call this."""
        rank, ranks = self.place.rank, self.place.world_size
        if dist.is_initialized():
            if not _JOINED_JOBS:
                groups.forget_groups()
            group = groups.new_group(range(ranks), timeout_s, backend=backend)
        else:
            forget_jobs()  # a run that failed never left its job, whose groups have since been destroyed
            group = groups.open_default(self.store, rank, ranks, timeout_s, backend=backend)
        joined = JoinedRanks(group, self.store, rank, self.job_store)
        _JOINED_JOBS.append(joined)
        _HAS_JOINED.set()
        return joined


def join(place: Place, *, join_s: float, timeout_s: float) -> JoinedRanks | None:
    """Wait for the other ranks and create the process group. Return None without a launcher.

    Args:
        join_s: How long to wait for all ranks.
        timeout_s: The timeout of one collective.

    Raises:
        ClusterError: If the port is in use, rank 0's host is unreachable, or ranks are missing.
    """
    rendezvous = find_ranks(place, join_s=join_s)
    return rendezvous.open(timeout_s=timeout_s) if rendezvous else None


def find_ranks(place: Place, *, join_s: float) -> Rendezvous | None:
    """Wait for all ranks, or return None if there is no launcher. Raises the same errors as `join`."""
    place = _match_default_group(place)
    if place.alone:
        return None
    uses_script_store = dist.is_initialized() and not place.agent_store
    job_store = PrefixStore("trainingkit", default_store() if uses_script_store else _open_store(place, join_s))
    if not (uses_script_store or place.agent_store):
        _forget_scripts_groups(place)
        _check_job(job_store, place, join_s)
    missing = partial(_missing_ranks_error, place=place, join_s=join_s)
    name = join_round(job_store, place.rank, place.world_size, deadline_s=join_s, missing=missing)
    job_store.set(JOINED_KEY, "1")
    rendezvous = Rendezvous(place, PrefixStore(name, job_store), job_store)
    hosts = rendezvous.collect("host", host_key())
    _HOST_NAMES[:] = [host.partition(" ")[0] for host in hosts]
    if not place.hosts_known:
        own = hosts[place.rank]
        local_rank, local_ranks = hosts[: place.rank].count(own), hosts.count(own)
        place = dataclasses.replace(place, local_rank=local_rank, local_world_size=local_ranks, hosts_known=True)
    return dataclasses.replace(rendezvous, place=place)


def host_names() -> tuple[str, ...]:
    """Return each rank's host name as of the latest rendezvous, or nothing before the first one."""
    return tuple(_HOST_NAMES)


def joined_before(place: Place, *, join_s: float) -> bool:
    """Return whether this process is a restarted worker of a job that has already had a rendezvous.

    Without a store that outlives the workers, every start of a restartable job counts as a restart.
    """
    if place.alone or not place.agent_store:
        return place.max_restarts > 0
    return PrefixStore("trainingkit", _open_store(place, join_s)).check([JOINED_KEY])


def has_joined() -> bool:
    """Return whether this process has joined a process group, so that its peers would notice its exit."""
    return _HAS_JOINED.is_set()


def is_first_on_host(place: Place, what: str) -> bool | None:
    """Return whether this rank is the first on its host to claim the key `what`, or None if there is no store.

    This elects one rank per host to print an error that several have raised. Under torchrun the agent serves the store,
    so it outlives the ranks. Otherwise it is available from the rendezvous until rank 0 exits.
    """
    if not (place.agent_store or dist.is_initialized()):
        return None
    address = Address(place.master_addr, place.master_port)
    try:
        if not place.agent_store and place.rank != 0:
            # Rank 0 may have died. TCPStore would retry its closed port and print native stack traces.
            connect(address, timeout_s=CLAIM_TIMEOUT_S).close()
        store = PrefixStore(f"trainingkit/{place.attempt}", connect_store(address, timeout_s=CLAIM_TIMEOUT_S))
        return store.add(f"first/{host_key()}/{what}", 1) == 1
    except RuntimeError, OSError:
        return None


def leave() -> None:
    """Leave every job that this process has joined. Safe to call twice."""
    for joined in tuple(_JOINED_JOBS):
        joined.leave()


def forget_jobs() -> None:
    """Clear the list of joined jobs after their groups were destroyed, so that a later job can close its own."""
    _JOINED_JOBS.clear()


def _match_default_group(place: Place) -> Place:
    """Take rank and world size from the script's process group if they differ from the environment's."""
    if not dist.is_initialized():
        return place
    rank, ranks = dist.get_rank(), dist.get_world_size()
    if not place.alone and (place.rank, place.world_size) == (rank, ranks):
        return place
    return Place(rank, ranks, 0, 1, "script", hosts_known=False)


def _check_job(store: Store, place: Place, join_s: float) -> None:
    """Raise `ClusterError` if the store belongs to another job."""
    own = f"{place.job} of {place.world_size} ranks".strip()
    if place.rank == 0:
        store.set("job", own)
    try:
        store.wait(["job"], datetime.timedelta(seconds=join_s))
        owner = store.get("job").decode()
    except RuntimeError:
        owner = "something else"
    if owner != own:
        raise ClusterError(
            "Another job is using the rendezvous port.",
            field="MASTER_PORT",
            found=f"{owner}, at {place.master_addr}:{place.master_port}",
            expected=own,
            next_step="Give each job a MASTER_PORT of its own; under srun leave it unset: each step has one.",
        )


def _forget_scripts_groups(place: Place) -> None:
    """Delete the keys that a script's destroyed process group left in this process's store.

    PyTorch reuses these keys for the script's next group, whose ranks would then connect to stale addresses.
    """
    store = _SERVED.get(place.master_port)
    if store is None or dist.is_initialized() or not hasattr(store, "list_keys"):
        return
    for key in store.list_keys():
        if key.startswith("default_pg/"):
            store.delete_key(key)


def _serve_on_master_addr(place: Place) -> None:
    """Bind the store to MASTER_ADDR if that is an IP address of this host. Otherwise PyTorch binds all addresses.

    Other hosts must be able to reach the store. A host name is therefore not used, because it can resolve to loopback
    here, and a loopback address is used only for a job on one host.
    """
    spans_hosts = place.local_world_size < place.world_size if place.hosts_known else GLOO_VARIABLE in os.environ
    with contextlib.suppress(ValueError, OSError):
        if not (ipaddress.ip_address(place.master_addr).is_loopback and spans_hosts):
            _SERVED[place.master_port] = serve_store(place.master_addr, place.master_port)


def _open_store(place: Place, join_s: float) -> Store:
    serve = place.rank == 0 and not place.agent_store
    if serve and place.master_port not in _SERVED:
        # On GPUs, every rank also connects to rank 0's `PeerWatch`, and NCCL opens further clients of the store.
        reserve_open_files(place.world_size, f"the store of {place.world_size:,} ranks", possible=4 * place.world_size)
        _serve_on_master_addr(place)
    where = f"{place.master_addr}:{place.master_port}"
    try:
        store = connect_store(Address(place.master_addr, place.master_port), timeout_s=join_s, serve=serve)
    except (RuntimeError, ValueError) as error:
        text = str(error)
        if "EADDRINUSE" in text or "in use" in text:
            raise ClusterError(
                "The rendezvous port is in use.",
                field="MASTER_PORT",
                found=where,
                expected="a free port on the host of rank 0",
                next_step="Set MASTER_PORT to another port; without a launcher, `trainingkit train` picks a free one.",
            ) from error
        raise ClusterError(
            "The host of rank 0 does not answer.",
            field="MASTER_ADDR",
            found=where,
            expected="a reachable host that listens there",
            next_step="Check name, route, port and firewall from this host, and that rank 0 was started.",
        ) from error
    if serve:
        _SERVED.setdefault(place.master_port, store)
    return store


def _missing_ranks_error(ranks: list[int], place: Place, join_s: float) -> ClusterError:
    names = ", ".join(str(rank) for rank in ranks[:8])
    return ClusterError(
        f"{len(ranks)} of {place.world_size} ranks did not appear within {join_s:g} s.",
        field="WORLD_SIZE",
        found=f"missing ranks: {names}{' ...' if len(ranks) > 8 else ''}",
        expected="the same command started on every host",
        next_step="Look at those hosts' output; raise sync.join_s if they are only slow to start.",
    )


def join_round(
    store: Store, rank: int, world_size: int, *, deadline_s: float, missing: Callable[[list[int]], Exception]
) -> str:
    """Wait for all ranks, and return a name that is unique to this rendezvous round.

    Args:
        deadline_s: How long to wait.
        missing: Builds the exception to raise from the list of missing ranks.
    """
    token = uuid.uuid4().hex
    store.set(f"here/{rank}", token)
    polls = _poll_until_deadline(deadline_s)
    name = _call_roll(store, token, world_size, polls) if rank == 0 else _answer_roll(store, token, rank, polls)
    if name is None:
        raise missing(_find_absent_ranks(store, world_size))
    return name


def _call_roll(store: Store, token: str, world_size: int, polls: Iterator[None]) -> str | None:
    keys = [f"here/{rank}" for rank in range(world_size)]
    called_tokens: list[str] = []
    name = ""
    for _ in polls:
        if not store.check(keys):
            continue
        tokens = [value.decode() for value in store.multi_get(keys)]
        if tokens != called_tokens:
            called_tokens, name = tokens, uuid.uuid4().hex
            _publish_roll(store, name, tokens)
            store.set(f"{name}/answer/0", token)
        if store.check([f"{name}/answer/{rank}" for rank in range(world_size)]):
            store.set(f"{name}/complete", "1")
            return name
    return None


def _publish_roll(store: Any, name: str, tokens: list[str]) -> None:
    """Start a roll call. Every rank polls it, so in a large job each token has a key of its own."""
    if len(tokens) <= network.MAX_SMALL_GROUP:
        store.set("roll", json.dumps({"name": name, "tokens": tokens}))
        return
    store.multi_set([f"{name}/token/{rank}" for rank in range(len(tokens))], tokens)
    store.set("roll", json.dumps({"name": name, "tokens": []}))


def _is_on_roll(store: Store, roll: dict[str, Any], rank: int, token: str) -> bool:
    if roll["tokens"]:
        return rank < len(roll["tokens"]) and roll["tokens"][rank] == token
    key = f"{roll['name']}/token/{rank}"
    return store.check([key]) and store.get(key).decode() == token


def _answer_roll(store: Store, token: str, rank: int, polls: Iterator[None]) -> str | None:
    for _ in polls:
        if not store.check(["roll"]):
            continue
        roll = json.loads(store.get("roll"))
        if not _is_on_roll(store, roll, rank, token):
            continue
        store.set(f"{roll['name']}/answer/{rank}", token)
        if store.check([f"{roll['name']}/complete"]):
            return roll["name"]
    return None


def _poll_until_deadline(deadline_s: float) -> Iterator[None]:
    end = time.monotonic() + deadline_s
    pause, longest = POLL_S
    yield
    while time.monotonic() < end:
        time.sleep(pause)
        pause = min(longest, 1.5 * pause)
        yield


def _find_absent_ranks(store: Store, world_size: int) -> list[int]:
    """Return the ranks that wrote no token or, if all did, those that did not answer the latest roll call."""
    ranks = range(world_size)
    silent = [rank for rank in ranks if not store.check([f"here/{rank}"])]
    if silent or not store.check(["roll"]):
        return silent or list(ranks)
    name = json.loads(store.get("roll"))["name"]
    return [rank for rank in ranks if not store.check([f"{name}/answer/{rank}"])] or list(ranks)
