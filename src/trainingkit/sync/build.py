"""Build the synchronizer that exchanges the gradients of a DDP model, for a fixed codec or for "auto".

`sync.build_local` does the same for the codecs `every(H)`.
"""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.groups import new_group
from trainingkit.codec import Codec
from trainingkit.codec.size import is_low_rank
from trainingkit.compat.ddp import ddp_process_group, has_comm_hook
from trainingkit.compat.modules import compiled_source
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.exchange_plan import HIERARCHICAL
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_names
from trainingkit.device import is_gpu
from trainingkit.exchange.timing import StageClock, WireMeter
from trainingkit.kernels.moments import moments_check
from trainingkit.kernels.moments import warm as warm_moments
from trainingkit.kernels.self_check import REFERENCE, device_name, warn_once
from trainingkit.optim.trial_step import is_known_optimizer, trial_step_seconds
from trainingkit.sync.alignment import align_model, skip_constant_buffers
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.bucket_formats import CANDIDATES, BucketFormats, check_adaptive
from trainingkit.sync.auto.estimates import estimate_costs
from trainingkit.sync.auto.forecast import ExchangeLoad, PredictLoad
from trainingkit.sync.auto.levels import JOURNAL_CODECS, PLAIN, START_CODEC, Level, possible_levels
from trainingkit.sync.auto.link_probe import Network, RateProbe, probe_network
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.auto.policy import (
    AutoSettings,
    Policy,
    build_fixed_policy,
    build_replay_policy,
    check_auto_settings,
)
from trainingkit.sync.auto.shard_traffic import ShardTraffic
from trainingkit.sync.codec_setting import CodecSetting, parse_setting
from trainingkit.sync.contract import Sync
from trainingkit.sync.control import RowExchange, detect_lost_peers
from trainingkit.sync.every import (
    FINAL_CODEC,
    FP32_CODEC,
    STREAM,
    Hidden,
)
from trainingkit.sync.format_candidates import format_candidates
from trainingkit.sync.gradients.buckets import Buckets, BucketShape, Codecs
from trainingkit.sync.gradients.plain import PlainDDP, SingleProcess
from trainingkit.sync.gradients.resumed_buckets import REBUILD_STEPS, ResumedBuckets
from trainingkit.sync.gradients.step_ddp import StepDDP, VectorsLastDDP
from trainingkit.sync.loop.traits import Steps, find_obstacle, read_traits
from trainingkit.sync.loop_contract import RECIPE, LoopContract
from trainingkit.sync.modes.hidden import BATCH_NORMS, check_hiding, has_room_to_hide, has_stateful_buffers
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.options import DEFAULT_OPTIONS, SyncOptions
from trainingkit.sync.parameters import (
    MIN_COMPRESSED_ELEMENTS,
    compressed_names,
    matrix_shapes,
    parameter_names,
    sparse_names,
    trainable_by_name,
    trainable_elements,
    trainable_parameters,
    unsupported_names,
)
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.script.steps import ScriptModel
from trainingkit.sync.synchronizer import Synchronizer
from trainingkit.sync.transport import (
    AUTOMATIC_PLACES,
    EXEMPT_CODEC,
    ExchangeSetup,
    can_use_fabric,
    codec_device,
    compile_on_one_rank,
    connect_parts,
    model_device,
    set_up_exchange,
)

NOTHING_COMPRESSED = (
    "While compression is on, this model's gradients are sent in bf16 and not compressed further: outside embeddings "
    f"and the head it has no trainable matrix of {MIN_COMPRESSED_ELEMENTS} elements or more."
)
LARGE_EMBEDDINGS = 1_000_000
"""Embeddings with fewer trainable elements than this are not worth a notice."""


def build_sync(
    model: nn.Module,
    codec: str | CodecSetting,
    options: SyncOptions = DEFAULT_OPTIONS,
    *,
    optimizer: Optimizer | None = None,
    auto: AutoSettings | None = None,
    contract: LoopContract = RECIPE,
    replica: Replica = SINGLE_RANK,
    script_model: ScriptModel | None = None,
    **overrides: Any,
) -> Sync:
    """Build a synchronizer for a DDP model. All ranks must call this before the first forward pass.

    Weights that differ from rank 0's are overwritten. With one rank or the codec "none", no communication hook is
    registered and training is bitwise unchanged. The exception is an elastic CPU run, where "none" has a hook.

    Args:
        codec: A codec such as "all|int4(block=64)", or "auto" to choose one for the link.
        optimizer: Required for the prefix "hidden|". It also allows "auto" to switch to local steps.
        auto: Limits for the codec "auto".
        contract: What the loop guarantees. If it names no optimizers, hidden and local steps begin with synchronous
            ones that use the same codec, and the loop's driver starts them later.
        replica: The ranks of a split replica, if they choose the level of "auto" together. All must then call this.
        script_model: The model that a script calls, if `model` wraps only its local shards.
        overrides: Replace single fields of `options`.

    Raises:
        ConfigError: If the model is not wrapped in DDP, has sparse gradients or already has a communication hook, or if
            the codec is invalid.
    """
    if not isinstance(model, DistributedDataParallel):
        raise ConfigError(
            "Only a model in DistributedDataParallel can be compressed.",
            field="model",
            found=type(model).__name__,
            expected="torch.nn.parallel.DistributedDataParallel",
            next_step=_wrapping_advice(model),
        )
    setting = parse_setting(codec)
    options = replace(options, **overrides).with_flags(setting)
    auto = auto or AutoSettings()
    if setting.synchronous:
        auto = replace(auto, may_take_local_steps=False, may_hide=False)
    if contract.names_optimizers:
        _check_prefix(model, setting, optimizer, adaptive=options.adaptive)
    if not setting.is_plain:
        check_auto_settings(setting.message_codec, options.warmup_steps, normalise=options.normalise, auto=auto)
    if options.adaptive and not (setting.is_plain or setting.is_auto):
        setting = replace(setting, message_codec=check_adaptive(setting.message_codec, normalise=options.normalise))
    if _stays_plain(model, setting, auto):
        _align_weights(model, options.timeout_s)
        return PlainDDP(model)
    if dist.get_world_size(ddp_process_group(model)) == 1:
        return SingleProcess(model)
    _check_gradients_supported(model.module)
    _align_weights(model, options.timeout_s)
    if (
        _chooses_on_gpu(model, setting, auto)
        and options.residuals in AUTOMATIC_PLACES
        and not _has_working_kernels(model_device(model))
    ):
        options = replace(options, residuals="host")
    builder = _CompressionBuilder(model, setting, options, auto, contract, replica)
    mode = builder.build(optimizer)
    ranks = dist.get_process_group_ranks(ddp_process_group(model))
    may_hide = builder.always_hides or (setting.is_auto and builder.can_hide(optimizer))
    may_stream = optimizer is not None and any(level.streams for level in mode.policy.levels)
    # Hidden and local steps never run together, so they share one group for their small messages.
    group = new_group(ranks, options.timeout_s) if may_hide or may_stream else None
    optimizers = [] if optimizer is None else [optimizer]
    sync = Synchronizer(mode, optimizers, group, mode.replica or replica, contract=contract, deadline=options.deadline)
    if may_hide and group is not None:
        sync.allow_hiding(group, setting.hidden)
    if sync.may_switch and not contract.reports_steps:
        sync.follow_script(new_group(ranks, options.timeout_s), script_model)
    elif builder.hides_in_script or script_model is not None:
        sync.follow_script(None, script_model)
    return sync


def can_choose_together(part: nn.Module, replica: Replica) -> bool:
    """Return whether the ranks of a split replica can share one policy of "auto", which local steps need.

    All of them must call this, each with its own `part` of the model.
    """
    has_policy = trainable_elements(part) > 0 and not (sparse_names(part) or unsupported_names(part))
    return replica.on_all_parts(has_policy)


def can_hide(ddp: DistributedDataParallel, optimizer: Optimizer | None) -> bool:
    """Return whether "auto" can overlap the exchange, which needs the trainer's loop and a single known optimizer."""
    if not isinstance(ddp, StepDDP) or optimizer is None:
        return False
    return is_known_optimizer(optimizer) and not find_obstacle(read_traits(ddp, [optimizer]), Steps.HIDDEN)


def unused_codec_notice(sync: Sync, model: nn.Module) -> str | None:
    """Return a notice if the codec applies to no trainable parameter, or skips large embeddings."""
    if not sync.compresses or sync.describe()["name"].startswith(STREAM):  # `stream` compresses every parameter.
        return None
    sizes = {name: parameter.numel() for parameter, name in parameter_names(model).items() if parameter.requires_grad}

    def compressed_elements(embeddings: bool) -> int:
        return sum(sizes.get(name, 0) for name in compressed_names(model, with_embeddings=embeddings))

    compressed = compressed_elements(sync.describe().get("embeddings", False))
    exempt = compressed_elements(True) - compressed
    if exempt >= max(LARGE_EMBEDDINGS, compressed / 4):  # With a 4-bit codec, they are half of the traffic.
        return (
            f"Codecs leave embeddings and the output head ({exempt / sum(sizes.values()):.0%} of the trainable "
            "parameters) in bf16. "
            "To compress them too, set sync.embeddings = true, or pass embeddings=True to compress()."
        )
    return None if compressed else NOTHING_COMPRESSED


@dataclass
class _CompressionBuilder:
    """Builds a `SynchronousMode` from the validated arguments of `build_sync`."""

    ddp: DistributedDataParallel
    setting: CodecSetting
    options: SyncOptions
    auto: AutoSettings
    contract: LoopContract
    replica: Replica
    _codecs: dict[str, Codec] = field(default_factory=dict)
    _compiled: set[tuple[str, bool, float]] = field(default_factory=set)

    @property
    def always_hides(self) -> bool:
        """Whether the exchange is hidden from the first step on."""
        return self.setting.hidden is not None and self.contract.names_optimizers

    @property
    def _is_low_rank(self) -> bool:
        return not self.setting.is_auto and is_low_rank(self.setting.message_codec)

    @property
    def hides_in_script(self) -> bool:
        """Whether hooks hide the exchange, which lets one rank run a step ahead of another."""
        return self.always_hides and not isinstance(self.ddp, StepDDP)

    def can_hide(self, optimizer: Optimizer | None) -> bool:
        """Return whether "auto" can overlap the exchange. A trial step needs the whole model."""
        return not self.replica.is_split and can_hide(self.ddp, optimizer)

    def build(self, optimizer: Optimizer | None) -> SynchronousMode:
        """Build the policy, compile the codecs of its first steps, and register the communication hook."""
        policy = self._build_policy(optimizer)
        self._add_codecs(policy.levels)
        for level in policy.initial_levels:
            self._compile(level)
        return self._register_hook(policy)

    def _build_policy(self, optimizer: Optimizer | None) -> Policy:
        if not self.setting.is_auto:
            return build_fixed_policy(
                self.setting.message_codec, warmup_steps=self.options.warmup_steps, normalise=self.options.normalise
            )
        ddp = self.ddp
        gets_optimizer = optimizer is not None or not self.contract.names_optimizers
        local_steps = gets_optimizer and self.auto.may_take_local_steps
        hides = self.setting.chooses_mode and self.can_hide(optimizer) and not self.options.adaptive
        if self.auto.replay is not None:
            return build_replay_policy(
                self.auto.replay,
                self._compile,
                embeddings=self.options.embeddings,
                local_steps=local_steps,
                can_hide=hides,
            )
        levels = possible_levels(self.auto.max_every if local_steps else 1)
        group = ddp_process_group(ddp)
        self._add_codecs(levels)
        control = new_group(dist.get_process_group_ranks(group), self.options.timeout_s)
        with detect_lost_peers():
            traffic = ShardTraffic.survey(self.replica, ddp, control) if self.replica.is_split else None
            network = self._probe_network(control, traffic)
        costs = estimate_costs(
            ddp.module if traffic is None else traffic.model,
            control,
            device=model_device(ddp),
            codec_device=codec_device(ddp, self.options.residuals),
            embeddings=self.options.embeddings is not False,
            trial_s=0.0 if optimizer is None else trial_step_seconds(optimizer),
            can_hide=hides and self._is_safe_to_hide(optimizer),
            finetuning=self.auto.finetuning,
            replica=self.replica,
        )
        if self.contract.agrees_every_step and ddp.broadcast_buffers:
            norms = [module for module in ddp.modules() if isinstance(module, BATCH_NORMS)]
            costs = replace(costs, buffer_bytes=sum(buffer.nbytes for norm in norms for buffer in norm.buffers()))
        return AutoPolicy(
            levels,
            self.auto,
            network,
            costs,
            contract=self.contract,
            load=self._plan_loads(traffic),
            rows_exchange=RowExchange(control, Measurement.width(), self.options.deadline),
            probe=RateProbe(control, network.plan, self.options.deadline),
            prepare=self._compile,
            embeddings=self.options.embeddings,
            traffic=traffic,
        )

    def _probe_network(self, control: dist.ProcessGroup, traffic: ShardTraffic | None) -> Network:
        """Measure the link, and count the ranks that share it. All ranks must call this."""
        ddp = self.ddp
        setup = self._exchange
        plan = setup.plan
        gradient_bytes = sum(parameter.nbytes for parameter in trainable_parameters(ddp))
        group = ddp_process_group(ddp)
        probe = partial(probe_network, group, control, gradient_bytes, model_device(ddp), self.auto.link)
        network = probe(plan, setup.senders) if traffic is None else traffic.probe(probe)
        if plan.by_host:
            return replace(network, senders=tuple(ranks[0] for ranks in setup.islands.groups))
        if plan.algorithm == HIERARCHICAL:
            return replace(network, ranks_per_link=setup.islands.size)
        return network

    def _is_safe_to_hide(self, optimizer: Optimizer | None) -> bool:
        """Return whether "auto" may overlap the exchange with the next step, given this rank's buffers and memory."""
        if optimizer is None or not self.auto.may_hide or has_stateful_buffers(self.ddp.module):
            return False
        accumulates = bool(self.auto.pretraining and self.auto.pretraining.periods)
        return has_room_to_hide(self.ddp.module, optimizer, self.auto.local_workers, accumulates=accumulates)

    def _add_codecs(self, levels: Sequence[Level]) -> None:
        names = [*self._codec_names(levels), *(JOURNAL_CODECS if self.setting.is_auto else ())]
        self._codecs |= {name: Codec(name) for name in names if name not in self._codecs}

    def _compile(self, level: Level) -> None:
        """Compile the kernels that a level needs, unless that was done before. All ranks must call this."""
        if level.codec == PLAIN or (level.codec, level.normalise, level.reply) in self._compiled:
            return
        self._compiled.add((level.codec, level.normalise, level.reply))
        levels = [level, Level(START_CODEC)] if level.normalise and self.setting.is_auto else [level]  # its warm-up
        self._add_codecs(levels)  # A resumed run may begin at a level that the policy does not list.
        codecs = [self._codecs[name] for name in self._codec_names(levels)]
        if level.keep and level.density < 1.0:
            codecs.append(Codec(FINAL_CODEC))
        if level.reply:
            codecs.append(Codec(level.reply_codec))
        if trainable_by_name(self.ddp).keys() - compressed_names(
            self.ddp, with_embeddings=bool(self.options.embeddings)
        ):
            codecs.append(self._exempt_codec)
        group = ddp_process_group(self.ddp)
        device = codec_device(self.ddp, self.options.residuals)
        compile_on_one_rank(codecs, group, moments=level.normalise, tuner=self.options.tuner, device=device)

    def _plan_loads(self, traffic: ShardTraffic | None) -> PredictLoad:
        """Return the function that predicts a level's traffic without DDP's own buckets."""
        ranks = dist.get_world_size(ddp_process_group(self.ddp))

        @cache
        def expect_buckets() -> tuple[Buckets, list[BucketShape]]:
            if traffic is None:
                return self._expect_buckets(self.ddp.module, self.ddp.bucket_bytes_cap)
            return self._expect_buckets(traffic.model, traffic.bucket_bytes)

        @cache
        def predict(level: Level) -> ExchangeLoad:
            buckets, shapes = expect_buckets()
            return buckets.loads(shapes, [level], ranks)[0]

        return predict

    def _expect_buckets(self, model: nn.Module, bucket_bytes: float) -> tuple[Buckets, list[BucketShape]]:
        """Approximate DDP's gradient buckets for a model. No tensors are allocated."""
        setup = self._exchange
        sizes: list[dict[str, int]] = [{}]
        element_bytes = 4
        for name, parameter in reversed(trainable_by_name(model).items()):
            element_bytes = parameter.element_size()
            if element_bytes * sum(sizes[-1].values()) >= bucket_bytes:
                sizes.append({})
            sizes[-1][name] = parameter.numel()
        buckets = Buckets(
            Codecs(self._codecs, self._exempt_codec, setup.exchange),
            setup.communicators,
            compressed_names(model, with_embeddings=self.options.embeddings is not False),
            clock=StageClock(),
            weight=float,
            shapes=matrix_shapes(model),
            rounds_on_gpu=is_gpu(codec_device(model, self.options.residuals)),
        )
        return buckets, [BucketShape(tuple(each), each, element_bytes) for each in sizes]

    @cached_property
    def _exempt_codec(self) -> Codec:
        return Codec(EXEMPT_CODEC)

    @cached_property
    def _meter(self) -> WireMeter:
        return WireMeter(active=self.setting.is_auto and self.auto.replay is None)

    @cached_property
    def _exchange(self) -> ExchangeSetup:
        """The exchange and its communicators, which all ranks create together on first use."""
        options = self.options
        connect = partial(
            set_up_exchange,
            ddp_process_group(self.ddp),
            timeout_s=options.timeout_s,
            meter=self._meter,
            low_rank=self._is_low_rank,
            shard_two_ranks=options.shard_two_ranks,
            topology=options.topology,
            choose_owners=options.choose_owners,
            host_replicas=options.host_replicas,
            device=model_device(self.ddp),
            on_fabric=not self.always_hides and can_use_fabric(self.ddp, ddp_process_group(self.ddp)),
        )
        return connect_parts(connect, options.islands, self.replica)

    def _codec_names(self, levels: Sequence[Level]) -> list[str]:
        """Return the distinct codecs that buckets may use at these compression levels."""
        names = [level.codec for level in levels if level.codec != PLAIN]
        if self.options.adaptive:
            names += CANDIDATES
            names += [name for level in levels if level.normalise for name in format_candidates(level.codec)]
        return list(dict.fromkeys(names))

    def _register_hook(self, policy: Policy) -> SynchronousMode:
        """Set up the exchange as DDP's communication hook. Raise ConfigError if DDP already has one."""
        ddp = self.ddp
        meter = self._meter
        setup = self._exchange
        reorders_buckets = bool(ddp.static_graph) or not ddp.find_unused_parameters  # after the first backward pass
        starts_mode_later = self.setting.names_mode and not self.contract.names_optimizers
        always_compresses = self._is_low_rank or policy.slow_link or starts_mode_later
        is_lossless = self.setting.names_mode and FP32_CODEC in self._codecs
        exempt = self._codecs[FP32_CODEC] if is_lossless else self._exempt_codec
        has_script_buckets = not self.contract.reports_steps and not isinstance(ddp, StepDDP)
        resumes_buckets = has_script_buckets and not self.always_hides
        try:
            compressed = SynchronousMode(
                ddp,
                Codecs(self._codecs, exempt, setup.exchange),
                setup.communicators,
                embeddings=bool(self.options.embeddings if policy.embeddings is None else policy.embeddings),
                policy=policy,
                meter=meter,
                network=setup.describe(),
                formats=BucketFormats(active=self.options.adaptive),
                plain_steps=REBUILD_STEPS if reorders_buckets and not always_compresses else 0,
                residuals=self.options.residuals,
                resumed=ResumedBuckets(ddp_process_group(ddp)) if resumes_buckets else None,
                max_lead=int(self.hides_in_script),
                replica=setup.replica,
            )
        except RuntimeError as error:
            raise ConfigError(
                f"DDP rejected the communication hook: {error}",
                field="model",
                found="a DistributedDataParallel with a hook",
                expected="one that has none",
                next_step="Wrap the model in a new DDP object: each accepts only one hook.",
            ) from error
        # Comparing buffers waits for the GPU, which pays only on a link that is slow enough for compression.
        on_gpu = is_gpu(model_device(ddp))
        skip_constant_buffers(ddp, unless=lambda: on_gpu and compressed.level.codec == PLAIN)
        return compressed


def _check_prefix(
    ddp: DistributedDataParallel, setting: CodecSetting, optimizer: Optimizer | None, *, adaptive: bool
) -> None:
    """Raise ConfigError if a gradient exchange cannot start in the mode that the setting names."""
    if setting.local_steps is not None:
        raise ConfigError(
            "A gradient exchange cannot use a codec of local steps.",
            field="codec",
            found=repr(setting.recipe_value),
            next_step="Name a codec without that prefix, such as 'all|int4'.",
        )
    if setting.hidden is None:
        return
    if setting.hidden != Hidden() and not isinstance(ddp, StepDDP):
        raise ConfigError(
            "The prefix 'hidden' takes settings only in a recipe or with trainingkit.attach.",
            field="codec",
            found=repr(setting.recipe_value),
            next_step="Use 'hidden|' alone. For a larger batch, accumulate gradients under DDP's no_sync.",
        )
    check_hiding(ddp.module, optimizer, adaptive=adaptive)


def _chooses_on_gpu(model: nn.Module, setting: CodecSetting, auto: AutoSettings) -> bool:
    """Return whether the model is on a GPU and uses the codec "auto", without replaying recorded decisions."""
    return is_gpu(model_device(model)) and setting.is_auto and auto.replay is None


def _stays_plain(model: DistributedDataParallel, setting: CodecSetting, auto: AutoSettings) -> bool:
    """Return whether to use DDP without a hook, by request or because "auto" cannot compress this model."""
    if not setting.is_auto:
        return setting.is_plain
    on_gpu = is_gpu(model_device(model))
    on_other_accelerator = not on_gpu and next(model.parameters()).device.type not in ("cpu", "cuda")
    return (_chooses_on_gpu(model, setting, auto) or on_other_accelerator) and not _can_compress(model)


def _wrapping_advice(model: nn.Module) -> str:
    """Return a hint for a model that is not wrapped in DDP, specific to the training framework in use."""
    kinds = {kind.__module__.partition(".")[0] + "." + kind.__name__ for kind in type(model).__mro__}
    if any(name.endswith("FullyShardedDataParallel") for name in kinds):
        return "Shard it with fully_shard (FSDP2) in place of FullyShardedDataParallel, or train it without compress."
    if kinds & {"lightning.LightningModule", "pytorch_lightning.LightningModule"}:
        return "Lightning wraps it later: add the callback trainingkit.integrations.lightning.Compress instead."
    if "transformers.PreTrainedModel" in kinds:
        return (
            "Under transformers' Trainer add the callback trainingkit.integrations.transformers.Compress instead. In "
            "a loop of your own wrap it first: model = DistributedDataParallel(model)."
        )
    if isinstance(compiled_source(model), DistributedDataParallel):
        return "Call compress before torch.compile: compress(ddp), then model = torch.compile(ddp)."
    return "Wrap it first: model = DistributedDataParallel(model)."


def _align_weights(ddp: DistributedDataParallel, timeout_s: float) -> None:
    """Give all ranks the weights of rank 0, so that a script can construct DDP with `init_sync=False`."""
    if isinstance(ddp, VectorsLastDDP):  # `wrap_in_ddp` has aligned that one
        return
    group = ddp_process_group(ddp)
    try:
        if dist.get_backend(group) == "gloo":  # only Gloo can tell that a rank is missing
            dist.monitored_barrier(group, datetime.timedelta(seconds=timeout_s), wait_all_ranks=True)
    except RuntimeError as error:
        raise ClusterError(
            "Not all ranks have called compress.",
            field="timeout_s",
            found=str(error).splitlines()[0][:200],
            expected=f"every rank within {timeout_s:g} s",
            next_step="Call trainingkit.compress on every rank, not on rank 0 alone.",
        ) from error
    align_model(ddp.module, group, buffers=ddp.broadcast_buffers)


def _can_compress(ddp: DistributedDataParallel) -> bool:
    """Return whether "auto" can compress a model on an accelerator. If not, log a warning."""
    names = sparse_names(ddp.module) + unsupported_names(ddp.module)
    if not is_gpu(model_device(ddp)):
        reason = "codec 'auto' supports only CPU and CUDA devices"
    elif names:
        reason = f"codecs do not support the gradient of {names[0]}"
    elif has_comm_hook(ddp):
        reason = "DDP already has a communication hook"
    else:
        return True
    if dist.get_rank(ddp_process_group(ddp)) == 0:
        LOG.warning("Gradients are not compressed, because %s.", reason)
    return False


def _has_working_kernels(device: torch.device) -> bool:
    """Return whether the GPU kernels of the initial "auto" codec pass their self-check, and warn if not."""
    with contextlib.suppress(ConfigError):  # PyTorch's kernels are the fallback, and checking them compiles nothing.
        for name in (START_CODEC, EXEMPT_CODEC):
            Codec(name, kernel=REFERENCE).warm(None, device)
        if moments_check(device_name(device)).result(REFERENCE).status == "ok":
            return True
    try:
        for name in (START_CODEC, EXEMPT_CODEC):
            Codec(name).warm(None, device)
        warm_moments(device)
    except ConfigError:
        warn_once(f"Compression runs on the CPU, which is slower, because its kernels are disabled on {device}.")
        return False
    return True


def _check_gradients_supported(model: nn.Module) -> None:
    """Raise ConfigError if a parameter has gradients that codecs do not support."""
    if names := sparse_names(model):
        problem = "Sparse gradients cannot be compressed."
        expected = "dense gradients"
        remedy = "Build the embedding with sparse=False"
    elif names := unsupported_names(model):
        problem = "Gradients of this dtype cannot be compressed."
        expected = "float32, bfloat16 or float16 parameters"
        remedy = "Convert the model, for example with model.float()"
    else:
        return
    next_step = f"{remedy}, or use codec 'none'."
    raise ConfigError(problem, field="model", found=format_names(names, 3), expected=expected, next_step=next_step)
