"""Build the load balancer that the `balance` setting selects, and record its decisions."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Sequence

import torch
from torch import nn

from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.sections import AUTO_BALANCE, NO_BALANCE, is_adaptive_split
from trainingkit.config.shares import Shares, check_shares, read_shares
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import Detail
from trainingkit.device import is_gpu
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.sync.control import max_over_ranks
from trainingkit.sync.modes.hidden import has_stateful_buffers
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.history import SpeedHistory, WorkerFile
from trainingkit.trainer.balance.known_speeds import (
    KnownSpeeds,
    SpeedCache,
    gather_rank_hardware,
    known_speeds,
    local_hardware,
    name_workers,
)
from trainingkit.trainer.balance.replicas import ReplicaBalancer
from trainingkit.trainer.balance.spare_memory import batch_growth_meter
from trainingkit.trainer.balance.split_policy import SPLIT_CHOICE, SplitChange, Straggler
from trainingkit.trainer.balance.stages import PARTITION_CHOICE, StageBalancer
from trainingkit.trainer.session.session import Session

DROPS_NOTHING = "membership.drop_slow has no effect, because this run does not balance batches by measured speed."
DROPS_NO_REPLICA = "membership.drop_slow has no effect with model parallelism."


def make_balance(
    session: Session,
    config: KitConfig,
    notify: Callable[[str, str], None],
    *,
    stages: StagePartition | None = None,
    may_idle: Collection[int] = (),
    is_dealt: bool = False,
    has_batch_norm: bool = False,
    has_own_loop: bool = False,
) -> Dealer:
    """Create the load balancer for this session. Every rank must call this.

    Args:
        notify: Called with (event, text) to show a message.
        stages: The stage partition, if the model is pipeline-parallel.
        may_idle: The result of `ranks_that_may_idle`.
        is_dealt: Whether the gradient source deals the samples, so that no loader has to be balanced.
        has_batch_norm: Whether a rank needs several samples if it has any.
        has_own_loop: Whether a script's own loop gets the batches.

    Raises:
        ConfigError: If manual shares do not match the number of ranks. A resumed run uses equal shares instead.
    """
    setting: str | Sequence[float] = NO_BALANCE if is_dealt else config.balance
    ranks = session.world_size
    can_measure = is_adaptive_split(setting) and session.mesh is None and not session.data_per_host
    if config.membership.drop_slow and not can_measure:
        notify("balance", DROPS_NOTHING if session.mesh is None else DROPS_NO_REPLICA)
    if session.mesh is not None:
        return _mesh_balance(session, config, stages, notify, has_batch_norm=has_batch_norm)
    if session.data_per_host:
        setting = NO_BALANCE
    elif not isinstance(setting, str) and len(setting) != ranks:
        if session.attempt == 1:
            raise ConfigError(
                "`balance` must list one batch share per rank.",
                field="balance",
                found=f"{len(setting)} shares for {ranks} ranks",
                expected=f"{ranks} numbers",
                next_step="Give one share per rank, or set it to 'auto'.",
            )
        notify("balance", f"`balance` has {len(setting)} shares for {ranks} ranks, so batches are split equally.")
        setting = NO_BALANCE
    by_length = isinstance(config, Recipe) and config.batch.global_size is not None
    if ranks == 1 and not by_length:
        setting = NO_BALANCE
    elif can_measure and (ranks > 1 or setting == AUTO_BALANCE):
        return _adaptive_balance(
            session,
            config,
            notify,
            may_idle,
            by_length=by_length,
            has_batch_norm=has_batch_norm,
            is_unrequested=has_own_loop and "balance" not in config.model_fields_set,
        )
    if not by_length:
        may_idle = ()  # With fixed shares of `batch.size`, every rank keeps a sample.
    return Dealer(
        setting,
        rank=session.rank,
        ranks=ranks,
        may_idle=may_idle,
        by_length=by_length,
        has_batch_norm=has_batch_norm,
        notify=notify,
    )


def _adaptive_balance(
    session: Session,
    config: KitConfig,
    notify: Callable[[str, str], None],
    may_idle: Collection[int],
    *,
    by_length: bool,
    has_batch_norm: bool,
    is_unrequested: bool,
) -> Dealer:
    """Create a balancer that measures rank speeds. "auto" needs only one collective, which keeps regrouping fast."""
    host, device = local_hardware(session)
    kind = device if is_gpu(session.device) else f"{device}, {torch.get_num_threads()} threads"
    file = WorkerFile(f"{host}, {kind}, {session.place.local_rank}")
    own = host, device, kind, file.load(), secrets.token_hex(8)
    rows = on_all_ranks(session.snapshot_group, lambda: own, doing="comparing machines")
    hosts, devices, kinds, records, tokens = zip(*rows, strict=True)
    speed_cache = SpeedCache(name_workers(list(zip(hosts, devices, strict=True))))
    if config.balance == AUTO_BALANCE:
        known = speed_cache.load() if session.rank == 0 and len(hosts) > 1 else None
    else:
        known = known_speeds(session, config.balance, hosts, speed_cache)
        records = [()] * len(hosts)  # The file takes precedence.
    return Dealer(
        config.balance,
        rank=session.rank,
        ranks=len(hosts),
        known=known,
        speed_cache=speed_cache if session.rank == 0 and len(hosts) > 1 else None,
        history=SpeedHistory(tokens[0], records, kinds, file),
        may_idle=may_idle,
        by_length=by_length,
        has_batch_norm=has_batch_norm,
        is_unrequested=is_unrequested,
        batch_growth=batch_growth_meter(session.device, sharing=hosts.count(host), budget=config.memory.budget_bytes),
        name=lambda rank: f"rank {rank} ({hosts[rank]})",
        notify=notify,
    )


def handle_straggler(
    session: Session, config: KitConfig, straggler: Straggler, name: str, drop: Callable[[int, str], str | None]
) -> str | None:
    """Drop the host of a straggler if `membership.drop_slow` allows it, and otherwise return a message about it.

    Args:
        name: The straggler's rank and host.
        drop: `Loop.drop_host`.
    """
    delay = f"makes each step's computation {straggler.delay - 1:.0%} longer, even with as few samples as possible"
    members = session.membership.roster.members if session.membership is not None else ()
    if session.mesh is not None:
        advice = "Train without it"
    elif not config.membership.drop_slow:
        advice = "Stop that host, or set membership.drop_slow = true" if session.is_elastic else "Train without it"
    elif members and any(members[rank].host_id == members[straggler.rank].host_id for rank in straggler.contributing):
        advice = "Its host stays, because its other workers contribute"
    elif refusal := drop(straggler.rank, f"{name} {delay}"):
        advice = f"It stays despite membership.drop_slow, because {refusal}"
    else:
        return None
    return f"{name[0].upper()}{name[1:]} {delay}. {advice}."


def ranks_that_may_idle(model: nn.Module, ranks: int, *, is_script: bool = False) -> range:
    """Return the ranks that can skip this model's forward pass.

    A script's loop body needs a real batch, and SyncBatchNorm communicates in the forward pass. Buffers that are not
    estimated from the whole batch are those of rank 0.
    """
    if ranks < 2 or is_script or any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return range(0)
    return range(1 if has_stateful_buffers(model) else 0, ranks)


def _mesh_balance(
    session: Session,
    config: KitConfig,
    partition: StagePartition | None,
    notify: Callable[[str, str], None],
    *,
    has_batch_norm: bool,
) -> ReplicaBalancer:
    """Create the balancer that moves samples between split replicas, and blocks between the stages of a pipeline."""
    assert session.mesh is not None
    degrees = session.mesh.degrees
    setting = config.balance
    is_adaptive = is_adaptive_split(setting)
    if not isinstance(setting, str):
        if session.attempt == 1:
            check_shares(setting, degrees)
        shares = read_shares(setting, degrees)
        if shares == Shares():
            notify("balance", f"`balance` has {len(setting)} numbers for the mesh {degrees}, so speeds count as equal.")
        setting = shares.replicas or NO_BALANCE
    if session.data_per_host:
        setting = NO_BALANCE
    if partition is not None:
        reason = explain_partition(partition, config.balance)
        session.record_decision(0, PARTITION_CHOICE, list(partition.blocks), reason)
        # Only some stages may have BatchNorm, but all must split the batch alike. Every replica has all stages.
        has_batch_norm = any(max_over_ranks(session.mesh.host_group("pipeline"), [has_batch_norm]))

    places = gather_rank_hardware(session) if is_adaptive else [local_hardware(session)] * degrees.ranks
    hosts = [host for host, _ in places]
    known = None
    if is_adaptive and config.balance != AUTO_BALANCE and degrees.replicate > 1 and session.attempt == 1:
        by_rank = known_speeds(session, config.balance, hosts, SpeedCache(name_workers(places)))
        known = by_rank and _slowest_per_replica(by_rank, degrees.replicate)
    if partition is None or not (is_adaptive and partition.known):
        return ReplicaBalancer(
            setting, degrees, rank=session.rank, hosts=hosts, known=known, has_batch_norm=has_batch_norm, notify=notify
        )
    has_adapters = isinstance(config, Recipe) and config.lora.rank > 0
    return StageBalancer(
        session,
        partition,
        places=places,
        known=known,
        notify=notify,
        budget=config.memory.budget_bytes,
        has_batch_norm=has_batch_norm,
        can_move=has_adapters or active_agent() is None or session.disks.shared,
    )


def _slowest_per_replica(known: KnownSpeeds, replicas: int) -> KnownSpeeds:
    """Give each replica the speed of its slowest rank."""
    size = len(known.speeds) // replicas
    groups = [known.speeds[start : start + size] for start in range(0, len(known.speeds), size)]
    speeds = tuple(max(group, key=lambda speed: speed.sample_s) for group in groups)
    return KnownSpeeds(speeds, known.source)


def explain_partition(partition: StagePartition, setting: str | Sequence[float]) -> str:
    """Explain a pipeline's initial partition for the decision log."""
    if partition.blocks == partition.with_speeds([1.0] * len(partition.by_rank)).blocks:
        return "equalizes stage times, assuming ranks of equal speed"
    speeds = "measured earlier" if isinstance(setting, str) else "in `balance`"
    return f"equalizes stage times as far as memory allows, using the speeds {speeds}"


def record_split(session: Session, change: SplitChange, step: int) -> str:
    """Record a new split in the decision log and return a message that describes it."""
    session.record_decision(step, SPLIT_CHOICE, list(change.counts), change.reason)
    return change.message if change.is_warning else Detail(change.message)
