"""Give a run on invited hosts its `Topology`, and describe the traffic that its synchronizer causes there."""

from __future__ import annotations

from dataclasses import asdict, replace

from trainingkit.cluster.probe.links import find_topology
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.codec import parse
from trainingkit.codec.size import matrix_bytes
from trainingkit.config.recipe import KitConfig
from trainingkit.core.exchange_plan import HIERARCHICAL, Traffic, plan_exchange
from trainingkit.core.topology import Topology
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.contract import Sync
from trainingkit.sync.control import detect_lost_peers, max_over_ranks
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.parameters import compressed_names, matrix_shapes, trainable_by_name, trainable_elements
from trainingkit.sync.transport import prefers_host_replicas
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.journal import OFF as JOURNAL_OFF
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.planning import fixed_level
from trainingkit.trainer.state.train_state import TrainState

MESSAGE_PER_WORKER = (
    "Because journal.steps is set, each worker of this host sends its own message. With journal.steps = 'off', they "
    "share one, which is faster on a slow link."
)
PROBE_BYTES_PER_PARAMETER = 0.5
"""The size of one transfer of the link probe. Two of them are a small part of what a joining host downloads anyway."""


def may_choose_owners(state: TrainState) -> bool:
    """Return whether only some hosts may own shards of the exchange. All ranks agree, after `agree_on_topology`."""
    return state.config.sync.owners == "auto" and not _equal_shards_setting(state)


def journal_prevents_host_replicas(config: KitConfig) -> bool:
    """Return whether hosts would be replicas without the journal, which stores one message per rank."""
    section = config.sync
    is_wanted = not section.setting.is_plain and prefers_host_replicas(section.setting, section.islands)
    return is_wanted and config.journal.steps != JOURNAL_OFF


def agree_on_topology(state: TrainState, session: Session, events: Dispatcher) -> Topology | None:
    """Return the topology of invited hosts that each hold whole replicas, or else None. All ranks call this."""
    shares_link = 1 < session.place.local_world_size < session.world_size and state.parallel is None
    if shares_link and journal_prevents_host_replicas(state.config):
        events.defer("sync", MESSAGE_PER_WORKER)
    agent = active_agent()
    group = session.control_group
    if agent is None or group is None or session.world_size == 1 or state.parallel is not None:
        return None
    size = round(PROBE_BYTES_PER_PARAMETER * trainable_elements(state.model))
    # The state still describes the earlier members here.
    was_reported = bool(state.link_rates and _equal_shards_setting(state))
    (any_has_budget,) = max_over_ranks(group, [state.config.memory.budget is not None])
    state.any_has_budget = bool(any_has_budget)
    with detect_lost_peers():
        topology, state.link_rates = find_topology(group, agent, state.link_rates, transfer_bytes=size)
    setting = state.config.sync.owners == "auto" and _equal_shards_setting(state)
    if setting and topology.slowest_upload and not was_reported and plan_exchange(topology).has_few_owners:
        events.defer("sync", f"Because {setting} is set, every host sums a shard, which is slower on these links.")
    return topology


def describe_traffic(state: TrainState, sync: Sync, topology: Topology) -> Traffic:
    """Return what the synchronizer sends at its current compression level. This runs no collective."""
    section = state.config.sync
    details = sync.describe()
    if section.setting.is_auto:
        level = sync.policy.first_change(0).level if sync.policy else Level(PLAIN)
    else:
        level = fixed_level(section.codec)
    is_measured = topology.slowest_upload is not None
    link = sync.policy.measured_link if not is_measured and sync.policy else None
    if link:
        # Only "auto" has measured the link of two hosts, and it cannot tell which end limits it.
        rate = link.bytes_per_s
        hosts = tuple(replace(host, upload=rate, download=rate) if host.ranks else host for host in topology.hosts)
        topology = replace(topology, hosts=hosts, latency_s=link.latency_s)
    plan = plan_exchange(
        topology,
        compressed=level.codec != PLAIN or level.local_steps,
        low_rank=level.low_rank,
        has_islands=details.get("exchange") == HIERARCHICAL,
        by_host=details.get("host_replicas", False),
        shard_two_ranks=state.shard_two_ranks,
        choose_owners=is_measured and may_choose_owners(state),
    )
    embeddings = details.get("embeddings", section.compresses_embeddings)
    elements = trainable_elements(state.model)
    return Traffic(
        plan,
        _message_bytes(state, level, embeddings=embeddings),
        buckets=max(1, round(4 * elements / 2**20 / bucket_size_mb(elements, section.bucket_mb))),
        every=level.period,
        overlaps=level.is_stale or level.tau > 0,
        choose_owners=may_choose_owners(state),
        level=asdict(level),
    )


def _equal_shards_setting(state: TrainState) -> str:
    """Name a setting that needs equal shards, or return "". The journal stores one shard's message on each rank."""
    if state.config.journal.steps != JOURNAL_OFF:
        return "journal.steps"
    return "memory.budget" if state.any_has_budget else ""


def _message_bytes(state: TrainState, level: Level, *, embeddings: bool) -> int:
    """Return the size of one rank's encoded gradients, without padding and headers."""
    trainable = trainable_by_name(state.model)
    if level.codec == PLAIN:
        return sum(each.nbytes for each in trainable.values())
    compressed = compressed_names(state.model, with_embeddings=embeddings)
    shapes = matrix_shapes(state.model)
    spec = parse(level.codec)
    return sum(
        matrix_bytes(spec, *shapes[name]) if name in compressed and name in shapes else 2 * each.numel()
        for name, each in trainable.items()
    )
