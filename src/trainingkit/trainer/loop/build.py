"""Build the components of a loop from its settings: the training state and the synchronizer."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.islands import MIN_RANKS_FOR_ISLANDS
from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.rules import AUTO_STAYS_SYNCHRONOUS, Feature, notice
from trainingkit.config.sections import is_adaptive_split
from trainingkit.core import decisions
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.core.topology import Topology
from trainingkit.device import device_clock
from trainingkit.models.batch_norm import has_batch_norm
from trainingkit.optim import muon_adamw
from trainingkit.optim.muon_adamw import MuonAdamW
from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.precision.build import build_compute, loses_fp16
from trainingkit.precision.scaler import LossScaler
from trainingkit.precision.updates import make_updates
from trainingkit.recovery.layout import published_paths
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync, can_choose_together
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.contract import Sync
from trainingkit.sync.control import detect_lost_peers, max_over_ranks
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.sync.loop_contract import ATTACH
from trainingkit.sync.options import SyncOptions
from trainingkit.sync.parameters import parameter_names, trainable_elements
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.section import NO_ISLANDS
from trainingkit.sync.transport import BUDGETED, prefers_host_replicas
from trainingkit.trainer.balance.build import make_balance, ranks_that_may_idle
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.journal import OFF as JOURNAL_OFF
from trainingkit.trainer.loop.topology import journal_prevents_host_replicas, may_choose_owners
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.control import Collectives
from trainingkit.trainer.state.data_position import DataPosition
from trainingkit.trainer.state.flops import FlopCounter
from trainingkit.trainer.state.lr_schedule import LrSchedule, wrap_scheduler
from trainingkit.trainer.state.phases import PhaseClock
from trainingkit.trainer.state.spikes import SpikeDetector
from trainingkit.trainer.state.train_state import RECIPE_DRIVER, Driver, TrainState
from trainingkit.trainer.state.update import CLIPPERS
from trainingkit.trainer.tuning.compute_dtype import effective_precision, needs_fp32_retries

PAIR_CHOICE = "exchange of two ranks"
"""Label of that choice in `decisions.jsonl`, from which a resumed run reads it."""
JOINS_IN_FP32 = (
    "This host computes in fp32, which is slower, because its GPU lacks bf16 and the run started without fp16. "
    "To use fp16 here, stop the run and resume it with this host."
)


def build_state(
    session: Session,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    config: KitConfig,
    collectives: Collectives,
    events: Dispatcher,
    *,
    given: KitConfig,
    rate: LrSchedule | None,
    data: DataInfo | None,
    parallel: ParallelModel | None,
    driver: Driver,
) -> TrainState:
    """Build the state of a run before its first step. All ranks call it."""
    local_model = parallel.shards if parallel else model
    clock = PhaseClock(device_clock(session.device))
    compute = build_compute(
        effective_precision(config, session),
        session.compute,
        session.device,
        model,
        max_reduce=collectives.max,
        gather=partial(collectives.gather, doing="choosing number formats"),
        resumed=session.attempt > 1,
    )
    replicas = 0 if parallel else session.world_size
    may_idle = ranks_that_may_idle(model, replicas, is_script=driver.runs_user_code)
    stages = parallel.stages if parallel else None
    balance = make_balance(
        session,
        config,
        events.defer,
        stages=stages,
        may_idle=may_idle,
        is_dealt=driver.deals_samples,
        has_batch_norm=has_batch_norm(model),
        has_own_loop=driver.has_own_loop,
    )
    bf16_updates = make_updates(
        optimizer,
        parameter_names(local_model),
        weights=config.precision.weights,
        seed=config.run.seed,
        notify=partial(events.defer, "precision"),
    )
    position = DataPosition(
        endless=config.run.steps is not None,
        min_over_ranks=collectives.min,
        clock=clock,
        ranks=session.data_ranks,
        notify=events.notify,
    )
    paced_ranks = session.data_ranks if config.run.steps is None and config.batch.global_size is None else None
    return TrainState(
        config=config,
        given=given,
        model=model,
        local_model=local_model,
        parallel=parallel,
        optimizer=optimizer,
        rate=wrap_scheduler(rate, optimizer, events.defer, collectives.mean, ranks=paced_ranks),
        compute=compute,
        scaler=_make_scaler(model) if compute.needs_scaling else None,
        clipper=CLIPPERS[config.step.clip](config.step.clip_norm or None),
        bf16_updates=bf16_updates,
        spikes=SpikeDetector() if config.step.spikes == "undo" else None,
        data=data,
        position=position,
        balance=balance,
        clock=clock,
        driver=driver,
        flops=FlopCounter.build(model, parallel),
    )


def adopt_precision(
    state: TrainState, session: Session, collectives: Collectives, events: Dispatcher, offers: list[Any]
) -> None:
    """Replace a joining worker's own precision policy with that of the run, so that their collectives match.

    Args:
        offers: The members' `ComputePrecision.offers`.
    """
    if offers == state.compute.offers:
        return
    if loses_fp16(state.compute.offers, offers):
        events.defer("precision", JOINS_IN_FP32)
    state.compute.close()
    compute = build_compute(
        effective_precision(state.config, session),
        session.compute,
        session.device,
        state.model,
        max_reduce=collectives.max,
        gather=lambda own: [own],
        resumed=True,
        offers=offers,
    )
    state.set_precision(compute, _make_scaler(state.model) if compute.needs_scaling else None)


def _make_scaler(model: nn.Module) -> LossScaler:
    """Create the loss scaler. Refuse trainable fp16 parameters, whose unscaled gradients would underflow."""
    fp16_name = next((name for name, p in model.named_parameters() if p.requires_grad and p.dtype == torch.half), None)
    if fp16_name is not None:
        raise ConfigError(
            "Parameters in fp16 cannot be trained: small gradients and updates are lost.",
            field="precision.compute",
            found=f"'fp16', and {fp16_name} in fp16",
            expected="parameters in fp32",
            next_step="Remove `.half()`: precision.compute = 'fp16' already runs the model in mixed precision.",
        )
    return LossScaler()


def make_replica_sync(
    state: TrainState,
    session: Session,
    *,
    islands: str | None = None,
    link: Link | None = None,
    topology: Topology | None = None,
    deadline: Deadline | None = None,
) -> tuple[Sync, dist.ProcessGroup | None]:
    """Return the synchronizer between replicas, and the group of ranks that hold the same buffers as this one.

    Args:
        islands: Replaces `sync.islands`.
        link: Replaces the probe of the codec "auto".
    """
    model = state.local_model
    optimizer = state.optimizer
    config = state.config
    parallel = state.parallel
    if islands is not None:
        config = config.model_copy(update={"sync": config.sync.model_copy(update={"islands": islands})})
    make = partial(
        make_sync,
        model,
        optimizer,
        session,
        config,
        driver=state.driver,
        link=link,
        shard_two_ranks=state.shard_two_ranks,
    )
    if parallel is None:
        must_wait = needs_fp32_retries(config, session, has_loss_scale=state.scaler is not None)
        sync = make(
            group=session.group,
            must_wait=must_wait,
            topology=topology,
            choose_owners=may_choose_owners(state),
            deadline=deadline,
        )
        buffer_group = session.group
    else:
        group = parallel.mesh.group("replicate") if parallel.mesh.degrees.replicate > 1 else None
        replicas = make(group=group, replica=MeshReplica(parallel), link=link)
        sync = MeshSync(
            parallel,
            replicas,
            embeddings=config.sync.embeddings is True,
            has_unequal_shares=lambda: state.balance.has_unequal_shares,
            stall_in_backward=partial(state.clock.nested, "backward", "stall"),
        )
        buffer_group = parallel.mesh.new_buffer_group()
    sync.scaler = state.scaler
    return sync, buffer_group


def make_sync(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    session: Session,
    config: KitConfig,
    *,
    group: dist.ProcessGroup | None,
    replica: Replica = SINGLE_RANK,
    driver: Driver = RECIPE_DRIVER,
    must_wait: bool = False,
    link: Link | None = None,
    shard_two_ranks: bool = False,
    topology: Topology | None = None,
    choose_owners: bool = False,
    deadline: Deadline | None = None,
) -> Sync:
    """Build the synchronizer for a group. All its ranks call this, because they compare their models' shapes.

    Args:
        replica: With model parallelism, the ranks of this replica. `model` is then this rank's part.
        driver: If it runs user code, which may read and write the weights, "auto" does not hide the exchange.
        must_wait: Whether "auto" must not hide the exchange, because a hidden step cannot be repeated.
        shard_two_ranks: See `agree_on_two_rank_exchange`.
        choose_owners: See `may_choose_owners`.
    """
    section = config.sync
    local_steps = section.setting.local_steps
    is_alone = group is None or dist.get_world_size(group) == 1
    if local_steps is None and is_alone:
        return SingleProcess(model)
    residuals = BUDGETED if section.residuals == "auto" and config.memory.budget is not None else section.residuals
    host_replicas = not replica.is_split and prefers_host_replicas(section.setting, section.islands)
    needs_all_messages = host_replicas and journal_prevents_host_replicas(config)
    options = SyncOptions(
        warmup_steps=section.warmup_steps,
        normalise=section.normalise,
        adaptive=section.adaptive,
        embeddings=section.embeddings,
        residuals=residuals,
        tuner=session.tuner,
        timeout_s=section.timeout_s,
        islands=NO_ISLANDS if needs_all_messages else section.islands,
        topology=topology,
        choose_owners=choose_owners,
        shard_two_ranks=shard_two_ranks,
        host_replicas=host_replicas,
        deadline=deadline,
    )
    contract = driver.contract
    if not driver.runs_user_code and (section.setting.chooses_mode or local_steps):
        # A recipe may have callbacks on only some ranks, but the guard's collectives need all of them.
        (any_has_callbacks,) = max_over_ranks(session.control_group, [contract.runs_user_code])
        contract = ATTACH if any_has_callbacks else contract
    with detect_lost_peers():
        if local_steps is not None:
            sync = build_local_steps(
                model,
                optimizer,
                local_steps,
                options,
                group=group,
                bucket_mb=bucket_size_mb(trainable_elements(model), section.bucket_mb),
                replica=replica,
                contract=contract,
            )
        else:
            assert group is not None
            chooses_together = not replica.is_split or _chooses_together(model, config, session, replica)
            if replica.is_split and not trainable_elements(model):
                return SingleProcess(model)
            ddp = wrap_in_ddp(
                model, group, bucket_mb=section.bucket_mb, kind=StepDDP, bucket_views=not driver.keeps_gradients
            )
            auto = auto_settings(config, session, driver, ranks=group.size(), must_wait=must_wait, link=link)
            build = partial(build_sync, ddp, section.setting, options, auto=auto, contract=contract)
            sync = build(optimizer=optimizer, replica=replica) if chooses_together else build()
    facts = sync.describe()
    if "host_replicas" in facts or (session.world_size >= MIN_RANKS_FOR_ISLANDS and "islands" in facts):
        session.record_decision(0, "islands", facts["islands"], facts["islands_reason"])
    return sync


def _chooses_together(part: nn.Module, config: KitConfig, session: Session, replica: Replica) -> bool:
    """Return whether the ranks of a split replica share one policy of "auto", which local steps need."""
    setting = config.sync.setting
    if not setting.is_auto:
        return False
    if can_choose_together(part, replica):
        return True
    if setting.chooses_mode and session.rank == 0:
        print_line(notice(AUTO_STAYS_SYNCHRONOUS, {Feature.AUTO_CODEC, Feature.UNTRAINED_PART}))
    return False


def auto_settings(
    config: KitConfig, session: Session, driver: Driver, *, ranks: int, must_wait: bool, link: Link | None = None
) -> AutoSettings:
    """Return the settings of the codec "auto". See `make_sync` for the arguments."""
    section = config.sync
    may_overlap = not section.setting.synchronous
    return AutoSettings(
        max_ratio=section.max_ratio,
        min_density=section.min_density,
        max_every=section.max_every,
        replay=Path(section.replay) if section.replay else None,
        may_take_local_steps=may_overlap,
        may_hide=may_overlap and config.memory.budget is None and not (driver.runs_user_code or must_wait),
        balances=is_adaptive_split(config.balance),
        local_workers=session.place.local_world_size,
        link=link,
        finetuning=isinstance(config, Recipe) and config.model_section().is_pretrained(),
        pretraining=config.describe_pretraining(ranks) if isinstance(config, Recipe) else None,
    )


def agree_on_two_rank_exchange(session: Session, config: KitConfig) -> bool:
    """Return whether the run uses the sharded exchange even for two ranks. All ranks call this before restoring.

    A new run does so if a third host may join it and it has no journal. A resumed run keeps its choice whatever its
    hosts and its journal are now, because the two exchanges round differently and have different residuals.
    """
    rows = decisions.read(session.run.decisions, PAIR_CHOICE) if session.disks.is_leader else []
    choices = [row.get("value") for row in rows]
    stored = choices[-1:] == ["sharded"]
    own = bool(published_paths(session.run.snapshots)), stored, session.has_room_for_third_host
    with detect_lost_peers():
        resumes, was_sharded, has_room = map(any, zip(*all_gather_json(own, session.control_group), strict=True))
    is_sharded = was_sharded if resumes else has_room and config.journal.steps == JOURNAL_OFF
    if is_sharded != stored:
        reason = "a third host would catch up faster" if is_sharded else "it takes one collective less"
        session.record_decision(0, PAIR_CHOICE, "sharded" if is_sharded else "gather", reason)
    return is_sharded


def agree_on_muon_form(optimizer: torch.optim.Optimizer, session: Session, events: Dispatcher) -> None:
    """Resolve Muon's `ns_form = "auto"`, unless a snapshot stored the choice. All ranks call this after restoring."""
    if not isinstance(optimizer, MuonAdamW):
        return
    with detect_lost_peers():
        native = all_gather_json(muon_adamw.has_native_bf16(session.device), session.control_group)
    if all(native):
        form = "iterated"
        reason = "all devices support bf16 natively"
    else:
        form = "gram"
        reason = f"the device of rank {native.index(False)} would only emulate bf16"
    if optimizer.resolve_form(lambda _device: form):
        events.record_decision(0, "optimizer.ns_form", form, reason)
