"""Build the synchronizer for local steps from a model, its optimizer and a codec string."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.groups import new_group
from trainingkit.cluster.islands import Islands
from trainingkit.codec import Codec
from trainingkit.compat.ddp import ddp_process_group
from trainingkit.core.errors import ConfigError
from trainingkit.exchange import EXCHANGES
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.queue import STAGES, OrderedQueue
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.alignment import align_model, skip_constant_buffers
from trainingkit.sync.contract import Sync
from trainingkit.sync.every import AUTO_EXCHANGE, EverySpec, Stream, parse_every, reply_codec
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.sync.host_replica import HostReplica
from trainingkit.sync.local_steps.fragment import assign_layers, build_fragments
from trainingkit.sync.local_steps.lr_correction import build_correction
from trainingkit.sync.loop_contract import COMPRESS, RECIPE, LoopContract
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.options import DEFAULT_OPTIONS, SyncOptions
from trainingkit.sync.parameters import (
    compressed_names,
    sparse_names,
    trainable_by_name,
    trainable_elements,
    unsupported_names,
)
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.synchronizer import Synchronizer
from trainingkit.sync.transport import (
    EXEMPT_CODEC,
    RoundTransport,
    StatePlacement,
    codec_device,
    compile_on_one_rank,
    connect_parts,
    model_device,
    set_up_exchange,
)

DENSE_CODEC = "all|fp32"


def build_local_steps(
    model: nn.Module,
    optimizer: Optimizer | None,
    text: str | EverySpec,
    options: SyncOptions = DEFAULT_OPTIONS,
    *,
    group: dist.ProcessGroup | None,
    bucket_mb: float | None = None,
    replica: Replica = SINGLE_RANK,
    contract: LoopContract = RECIPE,
    **overrides: Any,
) -> Sync:
    """Build a synchronizer for local steps, starting from rank 0's weights. All ranks must call this.

    Args:
        model: The model. If it is wrapped in DDP, DDP stops exchanging gradients.
        text: The codec string (see `sync.every`).
        options: Those for gradients are refused. The islands are ignored if the codec string names an exchange.
        group: The ranks to synchronize, or None for a single process.
        bucket_mb: Bucket size in MB of fp32. By default it depends on the model's size.
        replica: The ranks of a split replica, if `model` is only this rank's part.
        overrides: Replace single fields of `options`.

    Raises:
        ConfigError: If the optimizer is missing, the codec string or a dtype is unsupported, the model has fewer layers
            than fragments, or its shapes differ between ranks.
    """
    spec = parse_every(text)
    options = replace(options, **overrides)
    if options.embeddings:
        spec = replace(spec, every=spec.every.model_copy(update={"embeddings": True}))
    inner = model.module if isinstance(model, DistributedDataParallel) else model
    _check_arguments(inner, optimizer, spec, options)
    assert optimizer is not None
    named = trainable_by_name(inner)
    if not isinstance(spec.every, Stream) and (named or not replica.is_split):  # A part may train nothing.
        assign_layers(list(named), spec.every.fragments)
    ranks = dist.get_world_size(group) if group is not None else 1
    if ranks == 1 and spec.every.is_mean:
        return SingleProcess(model)
    wire = None
    correction = None
    if group is not None and ranks > 1:
        align_model(inner, group, buffers=True)
        if isinstance(model, DistributedDataParallel):
            skip_constant_buffers(model)
        wire = _build_transport(spec, inner, group, options, replica)
        replica = wire.replica or replica
        correction = build_correction(spec, [optimizer], named.values(), group, options.timeout_s, replica)
    bucket_bytes = round(1e6 * bucket_size_mb(trainable_elements(inner), bucket_mb))
    fragments = build_fragments(named, spec.every, wire, bucket_bytes=bucket_bytes, all_agree=replica.on_all_parts)
    local = LocalMode(model, [optimizer], spec, fragments, wire, ranks=ranks, correction=correction)
    return Synchronizer(local, [optimizer], replica=replica, contract=contract)


def build_for_script(
    model: nn.Module, optimizer: Optimizer | None, text: str | EverySpec, options: SyncOptions = DEFAULT_OPTIONS
) -> Sync:
    """Call `build_local_steps` for a user's training loop, whose steps are then detected automatically.

    A DDP model is synchronized over its process group, and an unwrapped model over all ranks of the job.
    """
    if isinstance(model, DistributedDataParallel):
        group = ddp_process_group(model)
    else:
        group = dist.group.WORLD if dist.is_initialized() else None
    sync = build_local_steps(model, optimizer, text, options, group=group, contract=COMPRESS)
    ranks = dist.get_process_group_ranks(group) if group is not None else [0]
    sync.follow_script(new_group(ranks, options.timeout_s) if len(ranks) > 1 else None)
    return sync


def exempt_codec(spec: EverySpec) -> str:
    """Return the codec for parameters that are exempt from compression: bf16, or fp32 if the spec has no codec."""
    return DENSE_CODEC if spec.codec is None else EXEMPT_CODEC


def _build_transport(
    spec: EverySpec, model: nn.Module, group: dist.ProcessGroup, options: SyncOptions, replica: Replica
) -> RoundTransport:
    matrices = Codec(spec.codec or DENSE_CODEC)
    exempt = Codec(exempt_codec(spec))
    codecs = [matrices, exempt]
    if reply := reply_codec(spec.every, spec.codec):
        codecs.append(Codec(reply))
    compile_on_one_rank(codecs, group, tuner=options.tuner, device=codec_device(model, options.residuals))
    exchange, communicators, network, host = _connect_ranks(spec.every.exchange, model, group, options, replica)
    queue = OrderedQueue("rounds", stages=max(STAGES, len(communicators) + 1), device=model_device(model))
    compressed = compressed_names(model, with_embeddings=spec.every.embeddings)
    placement = StatePlacement(model, options.residuals, exchange, communicators)
    device, offload = placement.choose_for_rounds()
    return RoundTransport(
        matrices,
        exempt,
        exchange,
        communicators,
        compressed,
        network,
        StageClock(),
        queue,
        device=device,
        notices=placement.take_notices(),
        offload=offload,
        replica=host,
        limits=placement.choose_limits(),
    )


def _connect_ranks(
    exchange: str, model: nn.Module, group: dist.ProcessGroup, options: SyncOptions, replica: Replica
) -> tuple[str, list[Communicator], dict[str, Any], HostReplica | None]:
    """Return the exchange's name, communicators, network details and host replica. Only "auto" uses islands."""
    if exchange == AUTO_EXCHANGE:
        connect = partial(
            set_up_exchange,
            group,
            timeout_s=options.timeout_s,
            meter=None,
            topology=options.topology,
            choose_owners=options.choose_owners,
            host_replicas=options.host_replicas and not sparse_names(model),
            device=model_device(model),
        )
        setup = connect_parts(connect, options.islands, replica)
        return setup.exchange, setup.communicators, dict(setup.describe()), setup.replica
    groups = flat_exchange_groups(exchange, dist.get_world_size(group))
    ranks = dist.get_process_group_ranks(group)
    return exchange, [Communicator(new_group(ranks, options.timeout_s)) for _ in range(groups)], {}, None


def flat_exchange_groups(exchange: str, ranks: int) -> int:
    """Return how many process groups the named exchange uses. Raise ConfigError if it needs islands."""
    kind = EXCHANGES.get(exchange, field="every.exchange")
    flat = Islands.flat(ranks)
    if not kind.fits(flat):
        raise ConfigError(
            "This exchange needs islands.",
            field="every.exchange",
            found=exchange,
            expected=f"{AUTO_EXCHANGE!r}, which selects it if there are islands, or a flat exchange",
            next_step="Remove exchange= from the codec string.",
        )
    return len(kind.groups(flat))


def _check_arguments(model: nn.Module, optimizer: Optimizer | None, spec: EverySpec, options: SyncOptions) -> None:
    """Raise ConfigError if a gradient-only setting is given, the optimizer is missing, or a dtype is unsupported."""
    options.check_for_local_steps()
    if optimizer is None:
        raise ConfigError(
            "Local steps need the optimizer, and none was given.",
            field="optimizer",
            found=f"None, with {str(spec)!r}",
            expected="the optimizer over the model's parameters",
            next_step="Call trainingkit.compress(model, codec, optimizer=optimizer).",
        )
    if names := unsupported_names(model):
        raise ConfigError(
            "Local steps do not support parameters of this dtype.",
            field="model",
            found=", ".join(names[:3]),
            expected="float32, bfloat16 or float16 parameters",
            next_step="Convert the model, for example with model.float().",
        )
