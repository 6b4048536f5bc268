"""Decide whether NCCL or Gloo carries GPU tensors between hosts.

NCCL needs the same version on all hosts, prefers a fabric that the other hosts may not share, and cannot use the
tunnel. It gains nothing on a slow link. Gloo accepts GPU tensors and stages them through the host. Within one host,
NCCL is always used. Between hosts:

    with an invitation    Gloo.
    with "auto"           NCCL if the hosts have the same versions and a fast local network, otherwise Gloo.
    with a named codec    The same, but always Gloo in an elastic run, whose compressed messages need it anyway.
    with "none"           NCCL. Hosts with different versions are refused.

A replica that is split across hosts uses NCCL between them. Invited hosts can split it only into pipeline stages,
because Gloo lacks some of the GPU collectives of sharding and tensor parallelism.
"""

from __future__ import annotations

import itertools
import json
import os
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.interface import NCCL_VARIABLE, select_nccl_interface
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.probe.transfers import time_transfers
from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.cluster.tunnel.local import active_agent, tunnel_address
from trainingkit.compat.distributed import Store, master_address
from trainingkit.core.errors import ConfigError
from trainingkit.device import is_gpu, nccl_version

GLOO, WITH_NCCL = "gloo", "cpu:gloo,cuda:nccl"

LOCAL_ROUND_TRIP_S = 0.003
"""Hosts that are farther apart are not in one data center."""
FAST_BPS = 1.5e9
"""Below this rate, the link limits Gloo and NCCL alike."""
PROBE_BYTES = (1 << 18, 1 << 22)
PROBE_TRIALS = 3
SLOW_PROBE_S = 0.01
"""If the small transfer takes longer than this, the large one is skipped."""
MAX_PROBED_HOSTS = 16
"""A larger job is assumed to have a fast network. With a named codec and without RDMA, this many links are probed."""
RDMA_DEVICES = Path("/sys/class/infiniband")

_IN_USE: weakref.WeakKeyDictionary[Any, Backends] = weakref.WeakKeyDictionary()
"""The backends that belong to each default process group."""


@dataclass(frozen=True)
class HostSoftware:
    """The properties of a host that determine whether it can share an NCCL communicator with another.

    Args:
        key: Identifies the host, and starts with its name.
        torch: PyTorch's major and minor version.
        nccl: NCCL's version, or "" if the host trains on its CPU.
        has_rdma: Whether it has an InfiniBand or RoCE device, whose speed a TCP measurement does not show.
    """

    key: str
    torch: str
    nccl: str = ""
    has_rdma: bool = False

    @staticmethod
    def of_this_host(device: torch.device) -> HostSoftware:
        """Describe this host, without starting NCCL."""
        release = ".".join(torch.__version__.split(".")[:2])
        has_rdma = any(RDMA_DEVICES.glob("*"))
        if not is_gpu(device):
            return HostSoftware(host_key(), release, has_rdma=has_rdma)
        # Invited hosts on one machine may use the same GPU, which NCCL refuses within a communicator.
        return HostSoftware(f"{host_key()} {tunnel_address()}".rstrip(), release, nccl_version(), has_rdma)

    @property
    def name(self) -> str:
        """The host's name."""
        return self.key.partition(" ")[0]

    @property
    def versions(self) -> str:
        """The versions that must be equal on hosts that NCCL or a device mesh connects."""
        return f"PyTorch {self.torch}" + (f" with {self.nccl}" if self.nccl else "")


class LinkSpeed(NamedTuple):
    """A link's round-trip time, and its rate in bits per second."""

    round_trip_s: float
    rate_bps: float


@dataclass(frozen=True)
class Backends:
    """The backends of a job's process groups. They are equal on all ranks.

    Args:
        hosts: The host of each rank.
        gloo_reason: Why only Gloo connects GPUs of different hosts. Empty if NCCL does, or if there are none.
        is_invited: Whether the hosts are connected through the tunnel.
    """

    hosts: tuple[HostSoftware, ...]
    gloo_reason: str = ""
    is_invited: bool = False

    @property
    def default(self) -> str:
        """The backend of a group of all ranks."""
        return self.of_group(range(len(self.hosts)))

    @cached_property
    def most_nccl_ranks(self) -> int:
        """The largest number of ranks that NCCL may connect."""
        if not self.hosts[0].nccl:
            return 0
        return max(Counter(host.key for host in self.hosts).values()) if self.gloo_reason else len(self.hosts)

    @property
    def note(self) -> str:
        """A sentence for the user if GPUs are connected by Gloo."""
        return f"The hosts communicate through Gloo instead of NCCL: {self.gloo_reason}." if self.gloo_reason else ""

    def of_group(self, ranks: Iterable[int]) -> str:
        """Return the backend for a group of these ranks that carries the model's tensors."""
        return GLOO if not self.hosts[0].nccl or (self.gloo_reason and self.spans_hosts(ranks)) else WITH_NCCL

    def of_mesh(self, sizes: Mapping[str, int]) -> dict[str, str] | None:
        """Return the backend of each axis of a mesh over all ranks, or None if they all use the default one.

        Args:
            sizes: The size of each axis, outermost first. All axes but "replicate" lie within a replica.

        Raises:
            ConfigError: If the hosts' versions differ, or if the tunnel would have to carry NCCL's traffic.
        """
        layout = torch.arange(len(self.hosts), device="cpu").view(*sizes.values())
        spanning = [
            axis
            for dim, (axis, size) in enumerate(sizes.items())
            if any(self.spans_hosts(ranks) for ranks in layout.movedim(dim, -1).reshape(-1, size).tolist())
        ]
        gloo_axes = ("replicate", "pipeline") if self.is_invited else ("replicate",)
        needs_nccl = [axis for axis in spanning if axis not in gloo_axes]
        if needs_nccl and self.is_invited and self.hosts[0].nccl:
            raise ConfigError(
                "With an invitation, a layer cannot be split across the GPUs of several hosts.",
                field="parallel",
                found=f"the {needs_nccl[0]} axis spans hosts, which needs NCCL between them",
                expected="only pipeline stages and replicas on different hosts",
                next_step="Use parallel.pipeline between hosts, or, in a trusted network, add --trusted-network.",
            )
        # PyTorch's releases create and name the groups of a mesh differently.
        compared = (lambda host: host.versions) if needs_nccl else (lambda host: host.torch)
        _require_equal(self.hosts, compared, "Model parallelism", "")
        if not self.gloo_reason:
            # The axes inherit the backend of the default group, which a script may have created with Gloo alone.
            lacks_nccl = dist.is_initialized() and "nccl" not in dist.get_backend_config()
            return dict.fromkeys(sizes, WITH_NCCL) if spanning and self.hosts[0].nccl and lacks_nccl else None
        return {axis: GLOO if axis in gloo_axes and axis in spanning else WITH_NCCL for axis in sizes}

    def use(self) -> None:
        """Register these backends for `backends_in_use`, for as long as the current default process group exists."""
        _IN_USE[dist.group.WORLD] = self

    def spans_hosts(self, ranks: Iterable[int]) -> bool:
        """Return whether these ranks are on more than one host."""
        return len({self.hosts[rank].key for rank in ranks}) > 1


def backends_in_use() -> Backends | None:
    """Return the backends of this process's job, or None if no session has chosen any."""
    return _IN_USE.get(dist.group.WORLD) if dist.is_initialized() else None


def agree_backends(
    store: Store, rank: int, ranks: int, device: torch.device, codec: str, *, hosts: Sequence[HostSoftware] = ()
) -> Backends:
    """Compare the hosts and choose the backends, before any process group exists. All ranks must call this.

    Args:
        store: A store whose keys belong to this rendezvous only.
        codec: The value of `sync.codec`, without prefix and flags.
        hosts: The host of each rank, if the ranks have already exchanged that.

    Raises:
        ConfigError: On all ranks, if NCCL must connect hosts whose versions differ.
    """
    if not hosts:
        own = json.dumps(astuple(HostSoftware.of_this_host(device)))
        hosts = [HostSoftware(*json.loads(value)) for value in gather_in_store(store, "software", own, rank, ranks)]

    def links() -> Iterable[tuple[HostSoftware, LinkSpeed]]:
        """Lazily measure each host's link to the store, one host at a time."""
        for first in sorted({host.key: at for at, host in reversed(list(enumerate(hosts)))}.values()):
            if rank == first:
                store.set(f"link/{first}", json.dumps(_measure_link(store)))
            yield hosts[first], LinkSpeed(*json.loads(store.get(f"link/{first}")))

    is_invited = active_agent() is not None
    backends = choose_backends(hosts, codec, is_invited=is_invited, links=links(), is_elastic=GROUP_SOCKETS.enabled)
    if is_gpu(device) and backends.is_invited:
        os.environ[NCCL_VARIABLE] = "=lo"  # NCCL's listeners are not authenticated.
    elif is_gpu(device):
        select_nccl_interface(master_address(store))
    return backends


def choose_backends(
    hosts: Sequence[HostSoftware],
    codec: str,
    *,
    is_invited: bool,
    links: Iterable[tuple[HostSoftware, LinkSpeed]],
    is_elastic: bool = False,
) -> Backends:
    """Choose NCCL or Gloo between hosts (see the module docstring). Reads `links` lazily. May raise ConfigError."""
    count, reason = len({host.key for host in hosts}), ""
    if count == 1 or not hosts[0].nccl:
        return Backends(tuple(hosts), is_invited=is_invited)
    has_rdma = all(host.has_rdma for host in hosts)
    if is_invited:
        reason = "NCCL cannot use the invitation's tunnel"
    elif codec == "none":
        remedy = ' Or set sync.codec = "auto", with which Gloo connects such hosts.'
        _require_equal(hosts, lambda host: host.versions, "NCCL between hosts", remedy)
    elif codec != "auto" and is_elastic:
        reason = "their traffic is compressed, and hosts may join or leave"
    elif other := next((host for host in hosts if host.versions != hosts[0].versions), None):
        reason = f"{other.name} has {other.versions}, and {hosts[0].name} has {hosts[0].versions}"
    elif count <= MAX_PROBED_HOSTS or not (has_rdma or codec == "auto"):
        min_bps = 0.0 if has_rdma else FAST_BPS
        probed = itertools.islice(links, MAX_PROBED_HOSTS)
        slow = (host for host, link in probed if link.round_trip_s > LOCAL_ROUND_TRIP_S or link.rate_bps < min_bps)
        if other := next(slow, None):
            reason = f"the link to {other.name} is not a fast local one"
    return Backends(tuple(hosts), reason, is_invited)


def required_versions(device: torch.device, codec: str) -> dict[str, str]:
    """Return the versions that a worker must share with a running job, so that `agree_backends` cannot refuse it."""
    needs_nccl = is_gpu(device) and codec == "none" and active_agent() is None
    return {"torch": HostSoftware.of_this_host(device).versions} if needs_nccl else {}


def _require_equal(
    hosts: Sequence[HostSoftware], compared: Callable[[HostSoftware], str], feature: str, remedy: str
) -> None:
    first = hosts[0]
    if other := next((host for host in hosts if compared(host) != compared(first)), None):
        raise ConfigError(
            f"{feature} needs the same release of PyTorch on {other.name} and {first.name}.",
            field="torch",
            found=f"{other.versions} on {other.name}",
            expected=f"{first.versions}, as on {first.name}",
            next_step=f"Install the same build of PyTorch on all hosts.{remedy}",
        )


def _measure_link(store: Store) -> LinkSpeed:
    """Time writes to the store. On a slow link this stops early, and underestimates the rate."""

    def write_s(size: int) -> float:
        payload: Any = bytes(size)
        began_s = time.perf_counter()
        store.set("link/probe", payload)
        store.check(["link/probe"])  # `set` does not wait for an answer.
        return time.perf_counter() - began_s

    round_trip_s = min(write_s(1) for _ in range(PROBE_TRIALS))
    rate_bps = 0.0
    if round_trip_s <= LOCAL_ROUND_TRIP_S:  # The rate of a distant host decides nothing.
        last = time_transfers(write_s, PROBE_BYTES, empty_s=0.0, enough_s=SLOW_PROBE_S, trials=PROBE_TRIALS)
        rate_bps = 8 * last.n_bytes / last.seconds
    store.delete_key("link/probe")
    return LinkSpeed(round_trip_s, rate_bps)
