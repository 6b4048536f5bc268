"""`compress`, which compresses the gradient exchange of a script's model.

It imports the synchronizers and nothing of the trainer, so that a script pays only for what it uses.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.config.rules import Feature, check_features
from trainingkit.core.errors import PeerLost
from trainingkit.core.logging import LOG
from trainingkit.optim.check_optimizer import unwrap_optimizer
from trainingkit.sync.build import build_sync, unused_codec_notice
from trainingkit.sync.build_local import build_for_script
from trainingkit.sync.codec_setting import AUTO_CODEC, parse_setting
from trainingkit.sync.contract import Sync
from trainingkit.sync.driver.speed import SpeedLog
from trainingkit.sync.hooks import keep_with_model
from trainingkit.sync.loop_contract import COMPRESS
from trainingkit.sync.options import SyncOptions
from trainingkit.sync.parameters import trainable_parameters
from trainingkit.sync.resume.checkpoints import add_replica_checkpoints
from trainingkit.sync.transport import check_residuals

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from trainingkit.parallel.sharded_script import Replicas

BEFORE_COMPRESS: list[Callable[[], None]] = []
"""Called by `compress`, so that a worker of `launch` removes its own compression."""
_SYNCHRONIZERS: weakref.WeakSet[Sync] = weakref.WeakSet()


@cpu_default_device()
def compress(
    model: nn.Module,
    codec: str = AUTO_CODEC,
    *,
    warmup_steps: int | None = None,
    timeout_s: float = 300.0,
    normalise: bool = False,
    optimizer: Optimizer | None = None,
    replicas: Replicas | None = None,
    embeddings: bool | None = None,
    residuals: str = "auto",
) -> Sync:
    """Compress the gradient exchange of a DDP or FSDP2 model. Call it once on every rank.

    Include the returned object in every rank's checkpoint (`state_dict`, `load_state_dict`). If you use a GradScaler,
    set `sync.scaler = scaler`. After local or hidden steps, call `sync.settle()` before you read the parameters
    directly. With FSDP2, the exchange between replicas is compressed. `trainingkit.integrations` has callbacks for
    transformers' Trainer, TRL and Lightning.

    A step that your loop skips, by zeroing the gradients without `optimizer.step()`, is detected. If you update the
    parameters without a PyTorch optimizer, call `sync.abort()` after the backward of a skipped step.

    Rank 0 logs what "auto" chooses and why; `logging.basicConfig(level="INFO")` shows it, and `sync.stats()["name"]` is
    the current choice. A warning is logged if the model has nothing to compress. On several hosts, rank 0 also logs
    the measured speed against the fastest host alone, as a warning so that it is shown.

    Args:
        model: A DistributedDataParallel, or a model after `fully_shard(model, mesh=mesh["shard"])`. It must not have
            run a forward yet.
        codec: "auto" uses plain DDP if the link keeps up, and otherwise the mildest codec whose exchange fits into a
            step. With `optimizer`, it takes local steps if none does. "auto+synchronous" always exchanges gradients, so
            all ranks hold the same weights after every step. Fixed choices include
            "all|int4+embeddings" (about 1/7 of the bytes), "lowrank(48)|int4+embeddings" (1/40 or less) and "none"
            (plain DDP). The flags "+embeddings" and "+normalise" turn on the arguments of those names. The prefix
            "hidden|" exchanges the gradients during the next step.
        warmup_steps: The number of initial steps sent in 8 bits. The default is 40 for a sparsifying codec, 10 for a
            normalized codec of at most 3 bits, and otherwise 0.
        timeout_s: The timeout of one collective, in seconds.
        normalise: Whether to divide matrices by the square root of a shared second moment before encoding. This makes
            coarse codecs more accurate and costs 12 bytes per parameter.
        optimizer: The model's optimizer, required for "hidden|" and for local steps. With "every(4)|all|int4", each
            rank trains independently, and every fourth `optimizer.step()` exchanges the parameter changes. With "auto",
            passing it allows local steps on a slow link. Evaluations and `state_dict()` include the latest steps. If
            ranks take unequal numbers of steps, call `sync.settle()` on all of them after the last one.
        replicas: For FSDP2, the ranks that hold the same shard as this one, as a process group or a 1-D mesh. The
            default is the mesh dimension over which the model is not sharded.
        embeddings: Whether to compress embeddings and the output head too. By default only "auto" does. Otherwise they
            are sent in bf16, which is most of the traffic of a small model with a large vocabulary.
        residuals: Where a model on a GPU keeps the error-feedback state, 10 or more bytes per parameter, and runs the
            codec: "device", "host", or "auto" for the GPU if the state fits. Only `lowrank` results depend on this.

    Returns:
        The synchronizer, with `state_dict`, `load_state_dict`, `detach` and `stats`.

    Raises:
        ConfigError: If the model or the codec is not supported.

    Example:
        model = DistributedDataParallel(model)
        sync = trainingkit.compress(model, "all|int4(block=64)")
    """
    for hook in BEFORE_COMPRESS:
        hook()
    if optimizer is not None:
        optimizer = unwrap_optimizer(optimizer)
    check_residuals(residuals)
    setting = parse_setting(codec)
    options = SyncOptions(
        warmup_steps=warmup_steps, timeout_s=timeout_s, normalise=normalise, embeddings=embeddings, residuals=residuals
    ).with_flags(setting)
    sharded = _is_sharded(model)
    if setting.hidden:
        check_features({Feature.HIDDEN, *[Feature.SHARD] * sharded, *[Feature.NO_OPTIMIZER] * (optimizer is None)})
    if sharded:
        from trainingkit.parallel.sharded_script import compress_sharded

        sync = compress_sharded(model, setting, options, replicas=replicas, optimizer=optimizer)
    elif setting.local_steps:
        sync = build_for_script(model, optimizer, setting.local_steps, options)
    else:
        sync = build_sync(model, setting, options, optimizer=optimizer, contract=COMPRESS)
    if not sharded:
        add_replica_checkpoints(sync, model, optimizer)
        if _may_span_hosts(sync):
            keep_with_model(model, "speed_log", SpeedLog(sync, list(trainable_parameters(model))))
    if setting.chooses_mode and sync.ranks > 1 and torch.distributed.get_rank() == 0:
        _report_limits_of_auto(sync, is_sharded=sharded, has_optimizer=optimizer is not None)
    if sync.ranks > 1 and optimizer is not None:
        _SYNCHRONIZERS.add(sync)
        atexit.unregister(wait_for_messages)
        atexit.register(wait_for_messages)
    unused_codec = unused_codec_notice(sync, model)
    if unused_codec and torch.distributed.get_rank() == 0:
        LOG.warning("%s", unused_codec)
    return sync


def wait_for_messages() -> None:
    """Deliver the messages in flight before this process exits. A slower rank needs them for its last steps."""
    if hasattr(sys, "last_value"):  # The script has failed.
        return
    for sync in list(_SYNCHRONIZERS):
        with contextlib.suppress(PeerLost, RuntimeError):  # A rank that has finished first does not wait in turn.
            sync.rest()


def _report_limits_of_auto(sync: Sync, *, is_sharded: bool, has_optimizer: bool) -> None:
    """Log why "auto" cannot take local steps, if there is a reason."""
    features = {Feature.COMPRESS, Feature.AUTO_CODEC}
    if not has_optimizer:
        features.add(Feature.NO_OPTIMIZER)
    elif is_sharded and sync.policy and not any(level.local_steps for level in sync.policy.levels):
        features.add(Feature.UNTRAINED_PART)
    for notice in check_features(features):
        # A script has no recipe, so the recipe's key for "auto" would mean nothing to its author.
        LOG.warning("%s", notice.replace(Feature.AUTO_CODEC.value, 'The codec "auto"'))


def _may_span_hosts(sync: Sync) -> bool:
    """Return whether every rank of the job holds a replica, and the launcher has not put all on this host."""
    is_whole_job = sync.ranks > 1 and sync.ranks == torch.distributed.get_world_size()
    return is_whole_job and os.environ.get("LOCAL_WORLD_SIZE") != str(sync.ranks)


def _is_sharded(model: nn.Module) -> bool:
    """Return whether `fully_shard` was applied to the model or a submodule. This does not import FSDP."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return fsdp is not None and any(isinstance(module, fsdp.FSDPModule) for module in model.modules())
