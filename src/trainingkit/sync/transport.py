"""Set up the transport of a synchronizer: its islands, exchange algorithm, process groups, codecs and device.

An island is a group of ranks that share a fast network. All ranks must call the functions that take a group.

One rank per host compiles the codecs, and the others load the result from the disk cache. Ranks wait on the job's
store, because compiling can outlast a collective's timeout.

The codec runs on the model's GPU. Its state is there too if it fits, and is otherwise stored on the host
(`device.offload`). The GPU then needs room only for some windows. A low-rank codec and an island cannot work in
windows, so the CPU is their last resort before running out of memory. All places decode the same bits, so ranks may
differ, except that the codecs of one island run on the same kind of device.
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.cluster.backends import WITH_NCCL, HostSoftware, backends_in_use
from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.groups import GROUP_SOCKETS, is_reconnecting, new_group
from trainingkit.cluster.islands import MIN_RANKS_FOR_ISLANDS, DetectedIslands, Islands
from trainingkit.cluster.machine import available_memory, host_key
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.network import connects_lazily
from trainingkit.cluster.open_files import reserve_open_files
from trainingkit.cluster.probe.collectives import probe_islands
from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.codec import Codec
from trainingkit.codec.loading import load_kernels
from trainingkit.compat.distributed import default_store
from trainingkit.core.errors import ConfigError
from trainingkit.core.exchange_plan import GATHER, HIERARCHICAL, ExchangePlan, plan_exchange
from trainingkit.core.logging import LOG
from trainingkit.core.topology import Host, Topology
from trainingkit.core.units import format_bytes
from trainingkit.device import (
    Workspace,
    allocated_bytes,
    is_gpu,
    peak_allocated_bytes,
    pinned_bytes,
    reserved_bytes,
    total_bytes,
    unreserved_bytes,
)
from trainingkit.device.offload import MAX_WINDOW_ELEMENTS
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.host_communicator import HostCommunicator
from trainingkit.exchange.messages import BATCH_ELEMENTS
from trainingkit.exchange.parts import HOST
from trainingkit.exchange.queue import OrderedQueue
from trainingkit.exchange.registry import EXCHANGES, Grouping
from trainingkit.exchange.timing import StageClock, WireMeter
from trainingkit.sync.codec_setting import CodecSetting
from trainingkit.sync.control import max_over_ranks, next_group_key
from trainingkit.sync.footprint import ISLAND_BYTES, MAX_BUCKET_MB, device_bytes_per_parameter
from trainingkit.sync.host_replica import HostReplica
from trainingkit.sync.parameters import trainable_elements
from trainingkit.sync.replica import Replica
from trainingkit.sync.section import AUTO_ISLANDS, HOST_ISLANDS, NO_ISLANDS, RESIDUAL_PLACES, IslandChoice
from trainingkit.tuning import Tuner

EXEMPT_CODEC = "all|bf16"
"""The codec for vectors and other parameters that are exempt from compression."""

ISLANDS_FIELD = "sync.islands"
COMPILE_TIMEOUT = datetime.timedelta(minutes=10)

UPDATE_BYTES = 12
"""Bytes per parameter for gradients and Adam's moments, which do not exist before the first step."""
ADAM_BYTES = 8
"""The same for Adam's moments, which may be missing even later, because a GradScaler can skip the first steps."""
MEMORY_SHARE_AFTER_STEP = 0.8
"""The fraction of the free memory that the state may take once the allocator has reserved a whole step's peak."""
MEMORY_SHARE_AT_START = 1 / 3
"""The same before the first step, when the size of the activations is unknown."""
SPARE_GPU = "spare_gpu"
"""The placement for an unchanged script, whose later batches may need all the memory that plain DDP leaves them."""
MEMORY_SHARE_TO_SPARE_GPU = 0.01
MEMORY_SHARE_OF_ROOMY_GPU = 0.125
ROOMY_GPU_SHARE = 0.25
"""Such a script's sync rounds may take the larger share if its steps have left this fraction of the GPU free."""
BUDGETED = "budgeted"
"""The placement under `memory.budget`, which treats the GPU as full, because its free memory is for other programs."""
AUTOMATIC_PLACES = ("auto", SPARE_GPU, BUDGETED)
WORKING_BYTES = 8
"""GPU bytes per element of a bucket, while one bucket is encoded and another is decoded."""
OFFLOADED_WORKING_BYTES = 24
"""The same for a low-rank codec whose state is copied from the host."""
BATCH_BYTES = 16
"""Further bytes per element of the matrices that a low-rank codec stacks."""
WINDOW_BYTES = 256
"""Free GPU bytes per element of a window. The exchange threads together use about half of them."""
SHORT_WINDOW_ELEMENTS = 1 << 18
MAX_SHORT_WINDOWS = 64
"""On a full GPU, windows stop shrinking at that size or at this number per model, because each one launches kernels."""
OVERLAP_HOST_BYTES = 24
"""Free host bytes per parameter from which offloaded rounds compute their results ahead of time."""


class OffloadLimits(NamedTuple):
    """The memory that sync rounds may use while their state is stored on the host.

    Args:
        window_elements: See `Workspace`.
        overlaps: Whether the host has room for the results of `local_steps.overlapped`.
        held_bytes: The GPU memory for the weights of the fragments in flight.
    """

    window_elements: int = MAX_WINDOW_ELEMENTS
    overlaps: bool = False
    held_bytes: int = 0


@dataclass(frozen=True)
class ExchangeSetup:
    """An exchange algorithm with its communicators.

    Args:
        exchange: The algorithm's registered name.
        plan: The plan on the hosts' topology, or on direct and equal links if that is not known.
        islands: The islands. Without any, all ranks form a single one.
        reason: A sentence for the user that explains the choice of islands.
        replica: This host's ranks, if each host is one replica.
        senders: On the first rank of such a host, a group of the first ranks.
    """

    exchange: str
    communicators: list[Communicator]
    islands: Islands
    reason: str
    plan: ExchangePlan
    replica: HostReplica | None = None
    senders: dist.ProcessGroup | None = None

    def describe(self) -> dict[str, object]:
        """Return the islands, the reason for them and any chosen owners, for the report and the decision log."""
        return {
            "islands": [list(group) for group in self.islands.groups],
            "islands_reason": self.reason,
            **({"owners": list(self.plan.owners)} if self.plan.has_few_owners else {}),
            **({"host_replicas": True} if self.plan.by_host else {}),
        }


@dataclass(frozen=True)
class RoundTransport:
    """The codecs, communicators and threads that sync rounds use.

    Args:
        matrices: The codec for the parameters named in `compressed`.
        exempt: The codec for all other parameters.
        exchange: The registered name of the exchange algorithm.
        network: Details of the network for the report.
        device: Where the codec runs.
        notices: Messages about that choice, which the first step reports.
        offload: Whether the shared weights and the residuals are kept on the host instead of on `device`.
        replica: This host's ranks, if each host is one replica.
        limits: They apply only with `offload`.
        deadline: Lets the owner close a round without a late host.
    """

    matrices: Codec
    exempt: Codec
    exchange: str
    communicators: Sequence[Communicator]
    compressed: set[str]
    network: Mapping[str, object]
    clock: StageClock
    queue: OrderedQueue
    device: torch.device = HOST
    notices: tuple[str, ...] = ()
    offload: bool = False
    replica: HostReplica | None = None
    limits: OffloadLimits = OffloadLimits()  # noqa: RUF009 - It is immutable.
    deadline: Deadline | None = None

    @property
    def workspace(self) -> Workspace:
        """Where sync rounds compute, and where they store their state."""
        return Workspace(self.device, self.offload, self.limits.window_elements)

    def describe_placement(self) -> dict[str, object]:
        """Return the device types that compute and store, the process's pinned bytes and the backend within a host."""
        placement: dict[str, object] = {
            "computes_on": self.device.type,
            "stores_on": self.workspace.storage.type,
            "pinned_bytes": pinned_bytes(self.device),
        }
        if self.replica is not None and self.replica.ranks > 1:
            placement["host_backend"] = self.replica.backend
        return placement

    @property
    def names(self) -> tuple[str, str, str]:
        """The names of the exchange and of both codecs."""
        return self.exchange, str(self.matrices.spec), str(self.exempt.spec)

    @property
    def has_replies(self) -> bool:
        """Whether owners encode the mean again, instead of every rank adding all messages itself."""
        return EXCHANGES.get(self.exchange).role(self.communicators).trips > 1

    @property
    def owner(self) -> int:
        """The index of the shard whose mean this rank re-encodes."""
        return EXCHANGES.get(self.exchange).role(self.communicators).owned or 0


def set_up_exchange(
    group: dist.ProcessGroup,
    choice: IslandChoice,
    *,
    timeout_s: float,
    meter: WireMeter | None,
    low_rank: bool = False,
    shard_two_ranks: bool = False,
    topology: Topology | None = None,
    choose_owners: bool = True,
    host_replicas: bool = False,
    device: torch.device = HOST,
    on_fabric: bool = False,
) -> ExchangeSetup:
    """Find the islands, choose the exchange and create its communicators. All ranks must call this.

    Args:
        choice: "auto", "hosts", "off", or islands given as ranks within `group`.
        timeout_s: Timeout of one collective.
        meter: Measures the compressed traffic. Traffic within an island is not counted.
        low_rank: Whether a codec sends low-rank factors. They cannot be sharded, so every rank gathers them all.
        shard_two_ranks, choose_owners: See `plan_exchange`.
        topology: The invited hosts of the group's ranks.
        host_replicas: Whether "auto" makes each host one replica (`sync.host_replica`), if the hosts are the islands.
        device: Where the ranks of such a host average their gradients.
        on_fabric: The result of `can_use_fabric`, if synchronous steps will use the communicators.

    Raises:
        ConfigError: If the islands do not match the group's ranks, or are given with `low_rank`.
    """
    choose_owners = choose_owners and topology is not None and topology.slowest_upload is not None
    on_fabric = on_fabric and not choose_owners  # Chosen owners need point-to-point messages.
    skips_probe = choice == HOST_ISLANDS or topology is not None or active_agent() is not None
    if choice == HOST_ISLANDS:
        choice = AUTO_ISLANDS if host_replicas else NO_ISLANDS
    hosts = _group_by_host(group, topology) if choice == AUTO_ISLANDS and (skips_probe or host_replicas) else None
    if hosts is not None and (skips_probe or len(hosts.groups) == 2) and (host_replicas or not low_rank):
        detected = DetectedIslands(hosts, "each host is an island")
    elif skips_probe and choice == AUTO_ISLANDS:
        detected = DetectedIslands(Islands.flat(group.size()), "no ranks of a host share a message")
    elif low_rank:
        detected = _require_flat_topology(group, choice)
    else:
        detected = choose_islands(group, choice, timeout_s=timeout_s)
    if host_replicas and hosts is not None and detected.islands == hosts:
        plan = plan_exchange(
            topology or Topology(tuple(Host(f"rank {ranks[0]}", ranks) for ranks in hosts.groups)),
            low_rank=low_rank,
            by_host=True,
            shard_two_ranks=shard_two_ranks,
            choose_owners=choose_owners,
        )
        return _connect_hosts(group, hosts, plan, device, timeout_s=timeout_s, meter=meter, on_fabric=on_fabric)
    plan = plan_exchange(
        topology or Topology.flat(detected.islands.ranks),
        low_rank=low_rank,
        has_islands=EXCHANGES.get(HIERARCHICAL).fits(detected.islands),
        shard_two_ranks=shard_two_ranks,
        choose_owners=choose_owners,
    )
    exchange = plan.algorithm
    if len(detected.islands.groups) > 1 and exchange != HIERARCHICAL:
        reason = f"the islands {detected.islands} are of different sizes or of one rank each, so there is one level"
        detected = DetectedIslands(Islands.flat(detected.islands.ranks), f"{reason} ({detected.reason})")
    if dist.get_rank(group) == 0 and exchange == HIERARCHICAL:
        LOG.info(
            "the exchange has two levels: fp32 inside %s, compressed between; %s", detected.islands, detected.reason
        )
    elif dist.get_rank(group) == 0:
        LOG.info("the exchange has one level: %s", detected.reason)
    groups = EXCHANGES.get(exchange).groups(detected.islands)
    across = range(1, len(groups) - 1) if exchange == HIERARCHICAL else range(len(groups))
    fabrics: dict[Grouping, dist.ProcessGroup] = {}  # One thread launches all NCCL calls, so they can share groups.
    communicators = []
    for number, grouping in enumerate(groups):
        is_island_sum = exchange == HIERARCHICAL and number == 0
        has_nccl = is_island_sum or (on_fabric and grouping not in fabrics)
        subgroup = _new_subgroup(group, grouping, timeout_s, device, on_device=has_nccl)
        fabrics.setdefault(grouping, subgroup)
        communicator = Communicator(
            subgroup,
            meter if number in across else None,
            owners=plan.owners if choose_owners and exchange != HIERARCHICAL else None,
            gathers=number == 0 or not plan.has_few_owners,  # "auto" gathers low-rank factors on the first
            fabric=fabrics[grouping] if on_fabric and not is_island_sum else None,
        )
        communicators.append(communicator)
    if exchange != GATHER and not on_fabric:
        # Gloo's all-to-all connects all pairs, even in a lazy group.
        peers = communicators[across[0]].world_size
        reserve_open_files(peers if connects_lazily(peers) else 0, f"an exchange between {peers:,} ranks")
    return ExchangeSetup(exchange, communicators, detected.islands, detected.reason, plan)


def connect_parts(
    connect: Callable[[IslandChoice], ExchangeSetup], choice: IslandChoice, replica: Replica
) -> ExchangeSetup:
    """Call `set_up_exchange` through `connect`, with the same islands for all parts of a split replica.

    Each part measures its own islands. If they differ, copies of a parameter would be rounded differently.
    """
    setup = connect(choice)
    islands = replica.gather_parts(setup.islands.groups)
    return setup if all(part == islands[0] for part in islands) else connect(NO_ISLANDS)


def can_use_fabric(ddp: nn.Module, group: dist.ProcessGroup) -> bool:
    """Return whether compressed messages should use NCCL, as the model's own do. All ranks must call this.

    An elastic run must be able to interrupt them, and on one host there is no network to gain. A kit has chosen NCCL
    only for a fast network (`cluster.backends`), but a script's own group may be on any, so its hosts must have RDMA.
    """
    device = model_device(ddp)
    if not is_gpu(device) or "nccl" not in dist.get_backend_config(group):
        return False
    if GROUP_SOCKETS.enabled or active_agent() is not None:
        return False
    # Ranks that use different parameters could reach a bucket on different sides of SyncBatchNorm's collectives.
    has_sync_norm = any(isinstance(module, nn.SyncBatchNorm) for module in ddp.modules())
    if has_sync_norm or getattr(ddp, "skip_all_reduce_unused_params", False):  # The latter may omit the last bucket.
        return False
    if (job := backends_in_use()) is not None:
        return job.spans_hosts(dist.get_process_group_ranks(group))
    own = HostSoftware.of_this_host(device)
    keys, has_rdma = zip(*all_gather_json([own.key, own.has_rdma], group), strict=True)
    return len(set(keys)) > 1 and all(has_rdma)


def check_islands(groups: Sequence[Sequence[int]], ranks: int) -> Islands:
    """Return the islands that `sync.islands` lists. Raise ConfigError unless they have this many ranks."""
    islands = Islands.from_groups(groups, field=ISLANDS_FIELD)
    if islands.ranks != ranks:
        raise ConfigError(
            "sync.islands does not match the ranks of this job.",
            field=ISLANDS_FIELD,
            found=f"{islands.ranks} ranks in {[list(members) for members in islands.groups]}",
            expected=f"the ranks 0 to {ranks - 1}",
            next_step=f'Name each of them once, or set {ISLANDS_FIELD} = "auto".',
        )
    return islands


def choose_islands(group: dist.ProcessGroup, choice: IslandChoice, *, timeout_s: float) -> DetectedIslands:
    """Return the configured islands, or measure them. All ranks must call this.

    Raises:
        ConfigError: If the islands do not match the group's ranks.
    """
    ranks = dist.get_world_size(group)
    if choice == NO_ISLANDS:
        return DetectedIslands(Islands.flat(ranks), f'{ISLANDS_FIELD} = "{NO_ISLANDS}"')
    if choice != AUTO_ISLANDS:
        assert not isinstance(choice, str)
        return DetectedIslands(check_islands(choice, ranks), f"{ISLANDS_FIELD} says so")
    if ranks < MIN_RANKS_FOR_ISLANDS:
        return probe_islands(group)
    measuring = new_group(dist.get_process_group_ranks(group), timeout_s)
    try:
        return probe_islands(measuring)
    finally:
        dist.destroy_process_group(measuring)


def prefers_host_replicas(setting: CodecSetting, choice: IslandChoice = AUTO_ISLANDS) -> bool:
    """Return whether hosts should be replicas. On a fast link, their ranks should divide the codec's work."""
    if choice != AUTO_ISLANDS:
        return choice == HOST_ISLANDS
    return setting.is_auto or active_agent() is not None


def _group_by_host(group: dist.ProcessGroup, topology: Topology | None) -> Islands | None:
    """Return the ranks of each host, or None if there is only one host, or one rank on each."""
    if group.size() <= 2:
        return None
    if topology is None:
        agent = active_agent()
        keys = all_gather_json(host_key() if agent is None else agent.ip, group)
    else:
        keys = [topology.host_of(rank) for rank in range(topology.ranks)]
    hosts = Islands.from_keys(keys)
    return hosts if 1 < len(hosts.groups) < hosts.ranks else None


def _connect_hosts(
    group: dist.ProcessGroup,
    hosts: Islands,
    plan: ExchangePlan,
    device: torch.device,
    *,
    timeout_s: float,
    meter: WireMeter | None,
    on_fabric: bool,
) -> ExchangeSetup:
    """Create a flat exchange in which each host is one replica."""
    kind = EXCHANGES.get(plan.algorithm)
    host, local_rank = hosts.place(group.rank())
    senders = [ranks[0] for ranks in hosts.groups]
    owners = tuple(map(senders.index, plan.owners))
    communicators: list[Communicator] = []
    between = None
    fabric = None
    for number in range(len(kind.groups(Islands.flat(len(senders))))):
        link = None
        if local_rank == 0:
            between = _new_subgroup(group, [senders], timeout_s, device, on_device=on_fabric and number == 0)
            if on_fabric and number == 0:
                fabric = between
            link = Communicator(between, meter, gathers=number == 0 or not plan.has_few_owners, fabric=fabric)
        neighbors = Communicator(_new_subgroup(group, hosts.groups, timeout_s, device, on_device=False), gathers=False)
        communicators.append(HostCommunicator(link, neighbors, host=host, hosts=len(senders), owners=owners))
    inside = _new_subgroup(group, hosts.groups, timeout_s, device, on_device=len(hosts.groups[host]) > 1)
    replica = HostReplica(inside, device, hosts=len(senders), owns_shard=kind.role(communicators).owned is not None)
    reason = "the ranks of each host average their gradients exactly, and send one message"
    return ExchangeSetup(plan.algorithm, communicators, hosts, reason, plan, replica, between)


def _require_flat_topology(group: dist.ProcessGroup, choice: IslandChoice) -> DetectedIslands:
    if choice not in (AUTO_ISLANDS, NO_ISLANDS):
        raise ConfigError(
            "The lowrank codec does not support islands, which are groups of ranks with fast links between them.",
            field=ISLANDS_FIELD,
            found=str(choice),
            expected=f"{AUTO_ISLANDS!r} or {NO_ISLANDS!r}",
            next_step="Remove the setting. Invited hosts then send one message each.",
        )
    return DetectedIslands(Islands.flat(dist.get_world_size(group)), "every rank gathers all low-rank factors")


def _new_subgroup(
    group: dist.ProcessGroup,
    grouping: Sequence[Sequence[int]],
    timeout_s: float,
    device: torch.device,
    *,
    on_device: bool,
) -> dist.ProcessGroup:
    """Create the process group for the entry of `grouping` that contains this rank.

    Args:
        on_device: Whether the group carries tensors of the model's `device`. It then has NCCL where that is allowed.
    """
    members = dist.get_process_group_ranks(group)
    own = [members[rank] for rank in next(ranks for ranks in grouping if dist.get_rank(group) in ranks)]
    job = backends_in_use() if is_gpu(device) else None  # A launched script may leave its GPUs unused.
    has_nccl = "nccl" in dist.get_backend_config(group) or (job is not None and job.of_group(own) == WITH_NCCL)
    if not (on_device and has_nccl and is_gpu(device)):
        return new_group(own, timeout_s)
    with torch.accelerator.device_index(device.index):  # A script need not have selected its GPU.
        return new_group(own, timeout_s, backend=WITH_NCCL)


def compile_on_one_rank(
    codecs: Sequence[Codec],
    group: dist.ProcessGroup,
    *,
    moments: bool = False,
    tuner: Tuner | None = None,
    device: torch.device = HOST,
) -> None:
    """Compile codecs on one rank of each host, and load them on the others. All ranks of the group must call this.

    If they are already in the disk cache, this returns while they load in the background (`codec.loading`).

    Args:
        moments: Also compile the kernels for normalization.
        tuner: Times the kernels on one rank. Other ranks on that host reuse its choices.
        device: Where the codecs will run. GPU kernels are also compared with the reference there.
    """
    load_kernels(codecs, moments=moments, tuner=tuner, device=device)
    if not is_reconnecting():  # in mid-run, all ranks have compiled most of their kernels already
        ranks = dist.get_process_group_ranks(group)
        _wait_for_compilers(next_group_key("compiled", ranks), ranks)


def first_rank_first(group: dist.ProcessGroup, task: Callable[[], object]) -> None:
    """Run a task on the group's first rank, then on all other ranks, which can reuse its disk cache.

    All ranks must call this. It returns when every rank has finished.
    """
    ranks = dist.get_process_group_ranks(group)
    key = next_group_key("compiled", ranks)
    if dist.get_rank() != ranks[0]:
        default_store().wait([f"{key}/done/0"], COMPILE_TIMEOUT)
    task()
    _wait_for_compilers(key, ranks)


def _wait_for_compilers(key: str, ranks: Sequence[int]) -> None:
    gather_in_store(
        default_store(), f"{key}/done", "", ranks.index(dist.get_rank()), len(ranks), timeout=COMPILE_TIMEOUT
    )


def model_device(model: nn.Module) -> torch.device:
    """Return the GPU of the model's first trainable parameter, or the host."""
    device = next((parameter.device for parameter in model.parameters() if parameter.requires_grad), HOST)
    return device if is_gpu(device) else HOST


def check_residuals(setting: str) -> None:
    """Raise ConfigError unless `setting` is a value of `sync.residuals`."""
    if setting not in RESIDUAL_PLACES:
        raise ConfigError(
            "Unknown location for the residuals.",
            field="residuals",
            found=repr(setting),
            expected=", ".join(map(repr, RESIDUAL_PLACES)),
            next_step="Leave it out to keep them on the GPU if they fit.",
        )


def codec_device(model: nn.Module, setting: str) -> torch.device:
    """Return the device to compile codecs for. If the residuals do not fit there, CPU codecs compile on first use."""
    return HOST if setting == "host" else model_device(model)


class Placement(NamedTuple):
    """Where a codec runs, and whether its state is offloaded from that GPU to the host."""

    device: torch.device
    offload: bool = False


class StatePlacement:
    """Chooses whether a model's residuals and other synchronizer state are kept on the GPU or the host.

    Args:
        setting: The value of `sync.residuals`, `SPARE_GPU` or `BUDGETED`.
        exchange: The registered name of the exchange algorithm.
    """

    def __init__(self, model: nn.Module, setting: str, exchange: str, communicators: Sequence[Communicator]) -> None:
        self._model = model
        self._setting = setting
        self._island = communicators[0].group if exchange == HIERARCHICAL else None
        role = EXCHANGES.get(exchange).role(communicators)
        self._owners = role.shards if role.owned is not None else None
        self._after_a_step = False
        self._current: Workspace | None = None
        self._factorizes_on_cpu = False
        self._bucket_elements = _largest_bucket(model)
        self._notices: tuple[str, ...] = ()

    def step_done(self) -> None:
        """Record that this process has completed a training step."""
        self._after_a_step = True

    def take_notices(self) -> tuple[str, ...]:
        """Return the messages for the user since the last call."""
        notices, self._notices = self._notices, ()
        return notices

    def choose_for_rounds(self) -> Placement:
        """Return the placement for sync rounds. All ranks must call this, between two exchanges."""
        return self._place(normalise=False, local_steps=True)

    def choose_limits(self) -> OffloadLimits:
        """Return the memory that sync rounds may use if their state is offloaded."""
        device = model_device(self._model)
        if not is_gpu(device):
            return OffloadLimits()
        elements = trainable_elements(self._model)
        free = self._idle_bytes(device)
        window = self._choose_window(device)
        held_bytes = int(self._room_for_state(device, local_steps=True))
        if not self._is_roomy(device) and self._setting == SPARE_GPU:
            held_bytes = 0
        return OffloadLimits(
            window,
            overlaps=available_memory() >= OVERLAP_HOST_BYTES * elements,
            held_bytes=max(0, min(held_bytes, free - WINDOW_BYTES * window)),
        )

    def before_exchange(self, *, normalise: bool, low_rank: bool) -> Workspace:
        """Return the workspace for the next exchange of gradients. All ranks must call this.

        Whenever the GPU lacks the memory for an exchange, the state leaves it for good, or the windows shrink.
        An island keeps its first placement, because its ranks would have to agree again.
        """
        if self._current is None:
            device, offload = self._place(normalise=normalise, local_steps=False)
            self._current = self._offloaded(device) if offload else Workspace(device)
        current = self._current
        if self._island is not None or self._setting not in AUTOMATIC_PLACES or not is_gpu(current.device):
            return current
        free = self._free_bytes(current.device)
        if not current.offload:
            if free >= self._working_bytes(offload=False):
                return current
            self._current = self._offloaded(current.device)
            free += int(self._state_bytes(normalise=False, local_steps=False))
        elif free < WINDOW_BYTES // 2 * current.window_elements:
            self._current = self._offloaded(current.device)
        needed = self._working_bytes(offload=True)
        if low_rank and free < needed and not self._factorizes_on_cpu:
            self._factorizes_on_cpu = True
            self._use_cpu(f"its low-rank codec needs {format_bytes(needed)} and the GPU can spare {format_bytes(free)}")
        return Workspace(HOST) if low_rank and self._factorizes_on_cpu else self._current

    def _place(self, *, normalise: bool, local_steps: bool) -> Placement:
        if not is_gpu(model_device(self._model)):
            return Placement(HOST)
        device = codec_device(self._model, self._setting)
        needed = self._state_bytes(normalise=normalise, local_steps=local_steps)
        too_large = self._setting in AUTOMATIC_PLACES and needed > self._room_for_state(device, local_steps=local_steps)
        rows_bytes = 0 if self._island is None else ISLAND_BYTES * trainable_elements(self._model)
        free = self._free_bytes(device)
        has_no_room = too_large and rows_bytes > free
        if not max_over_ranks(self._island, [has_no_room or device == HOST])[0] or device == HOST:
            return Placement(device, offload=too_large and device != HOST)
        if not has_no_room:
            return self._use_cpu("another rank of this island does so")
        return self._use_cpu(f"its island needs {format_bytes(rows_bytes)} and the GPU can spare {format_bytes(free)}")

    def _offloaded(self, device: torch.device) -> Workspace:
        return Workspace(device, offload=True, window_elements=self._choose_window(device))

    def _choose_window(self, device: torch.device) -> int:
        shortest = min(SHORT_WINDOW_ELEMENTS, trainable_elements(self._model) // MAX_SHORT_WINDOWS)
        window = max(self._idle_bytes(device) // WINDOW_BYTES, shortest, 1)
        return min(MAX_WINDOW_ELEMENTS, 1 << (window.bit_length() - 1))

    def _free_bytes(self, device: torch.device) -> int:
        """Return the GPU memory that no tensor occupies now, including the blocks that PyTorch has cached."""
        if self._setting == BUDGETED:
            return 0
        return unreserved_bytes(device) + reserved_bytes(device) - allocated_bytes(device)

    def _idle_bytes(self, device: torch.device) -> int:
        """Return the GPU memory that is free even at a step's peak, during which an exchange may run."""
        if self._setting == BUDGETED:
            return 0
        return unreserved_bytes(device) + max(0, reserved_bytes(device) - peak_allocated_bytes(device))

    def _state_bytes(self, *, normalise: bool, local_steps: bool) -> float:
        per_parameter = device_bytes_per_parameter(
            owners=self._owners, islands=self._island is not None, normalise=normalise, local_steps=local_steps
        )
        return per_parameter * trainable_elements(self._model)

    def _working_bytes(self, *, offload: bool) -> int:
        per_element = OFFLOADED_WORKING_BYTES if offload else WORKING_BYTES
        return per_element * self._bucket_elements + BATCH_BYTES * min(self._bucket_elements, BATCH_ELEMENTS)

    def _is_roomy(self, device: torch.device) -> bool:
        return self._after_a_step and unreserved_bytes(device) >= ROOMY_GPU_SHARE * total_bytes(device)

    def _room_for_state(self, device: torch.device, *, local_steps: bool) -> float:
        """Return the bytes that may stay on the GPU. The cached blocks do not count, because each step needs them."""
        if self._setting == BUDGETED:
            return 0
        reserve = ADAM_BYTES if self._after_a_step else UPDATE_BYTES
        spare = max(0, unreserved_bytes(device) - reserve * trainable_elements(self._model))
        if self._setting == SPARE_GPU and local_steps and self._is_roomy(device):
            return MEMORY_SHARE_OF_ROOMY_GPU * spare
        if self._setting == SPARE_GPU:
            return MEMORY_SHARE_TO_SPARE_GPU * spare
        return (MEMORY_SHARE_AFTER_STEP if self._after_a_step else MEMORY_SHARE_AT_START) * spare

    def _use_cpu(self, reason: str) -> Placement:
        notice = f"Compression runs on the CPU, which is slower, because {reason}."
        if self._setting != SPARE_GPU:
            notice += ' Set sync.residuals = "device" (residuals="device" in compress) to use the GPU anyway.'
        LOG.warning("%s", notice)
        self._notices += (notice,)
        return Placement(HOST)


def _largest_bucket(model: nn.Module) -> int:
    """Return an upper bound for the elements of a bucket. DDP exceeds its limit by up to one parameter."""
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    limit_bytes = getattr(model, "bucket_bytes_cap", MAX_BUCKET_MB * 2**20)
    bounds = (int(limit_bytes) // parameter.element_size() + parameter.numel() for parameter in trainable)
    return min(max(bounds, default=0), trainable_elements(model))
