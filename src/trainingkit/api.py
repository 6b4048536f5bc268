"""The public functions and classes that `import trainingkit` provides."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.codec.spec import split_flags
from trainingkit.config.recipe import KitConfig, load_kit_config
from trainingkit.config.rules import Feature, check_features
from trainingkit.core import outcome
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.optim.check_optimizer import check_optimizer, describe_missing_parameters, unwrap_optimizer
from trainingkit.optim.optimizers import muon
from trainingkit.optim.small_states import small_states
from trainingkit.parallel.sharded_script import compress_sharded, is_sharded
from trainingkit.planner import plan
from trainingkit.sync.build import AutoSettings, build_sync
from trainingkit.sync.contract import Sync
from trainingkit.sync.every import takes_local_steps
from trainingkit.sync.local_steps.build import build_for_script
from trainingkit.sync.section import AUTO_CODEC
from trainingkit.sync.transport import check_residuals
from trainingkit.trainer.callbacks.base import Callback, EarlyStopping
from trainingkit.trainer.callbacks.dispatch import check_callbacks
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop.notices import unused_codec_notice
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.setup.prepare_model import prepare_model
from trainingkit.trainer.trainer import Trainer

__all__ = ["Callback", "EarlyStopping", "Trainer", "attach", "compress", "muon", "plan", "small_states"]

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from trainingkit.parallel.sharded_script import Replicas
    from trainingkit.trainer.state.lr_schedule import LrSchedule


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

    The rest of the script stays unchanged. Include the returned object in your checkpoints (`state_dict`,
    `load_state_dict`). If you use a GradScaler, set `sync.scaler = scaler`. With FSDP2, the exchange between replicas
    is compressed.

    A step that your loop skips, by zeroing the gradients without `optimizer.step()`, is detected. If you update the
    parameters without a PyTorch optimizer, call `sync.abort()` after the backward of a skipped step.

    Rank 0 logs what "auto" chooses and why; `logging.basicConfig(level="INFO")` shows it, and `sync.stats()["name"]` is
    the current choice. A warning is logged if the model has nothing to compress.

    Args:
        model: A DistributedDataParallel, or a model after `fully_shard(model, mesh=mesh["shard"])`. It must not have
            run a forward yet.
        codec: "auto" chooses the bits, the density and, with `optimizer`, the local steps that should reach a loss
            soonest. It uses plain DDP if that is as fast. Fixed choices include
            "all|int4+embeddings" (about 1/7 of the bytes), "lowrank(48)|int4+embeddings" (1/40 or less) and "none"
            (plain DDP). The flags "+embeddings" and "+normalise" turn on the arguments of those names.
        warmup_steps: The number of initial steps sent in 8 bits. The default is 40 for a sparsifying codec, 10 for a
            normalized codec of at most 3 bits, and otherwise 0.
        timeout_s: The timeout of one collective, in seconds.
        normalise: Whether to divide matrices by the square root of a shared second moment before encoding. This makes
            coarse codecs more accurate and costs 8 bytes per parameter.
        optimizer: The model's optimizer, required for local steps. With "every(4)|all|int4", each rank trains
            independently, and every fourth `optimizer.step()` exchanges the parameter changes. With "auto", passing it
            allows local steps on a slow link. In both cases, call `sync.settle()` on all ranks after the last step.
        replicas: For FSDP2, the ranks that hold the same shard as this one, as a process group or a 1-D mesh. The
            default is the mesh dimension over which the model is not sharded.
        embeddings: Whether to compress embeddings and the output head too. By default only "auto" does. Otherwise they
            are sent in bf16, which is most of the traffic of a small model with a large vocabulary.
        residuals: Where a model on a GPU keeps the error-feedback state, 14 or more bytes per parameter, and runs the
            codec: "device", "host", or "auto" for the GPU if the state fits. The results are the same.

    Returns:
        The synchronizer, with `state_dict`, `load_state_dict`, `detach` and `stats`.

    Raises:
        ConfigError: If the model or the codec is not supported.

    Example:
        model = DistributedDataParallel(model)
        sync = trainingkit.compress(model, "all|int4(block=64)")
    """
    if optimizer is not None:
        optimizer = unwrap_optimizer(optimizer)
    check_residuals(residuals)
    codec, flags = split_flags(codec.lower())
    settings: dict[str, Any] = {
        "warmup_steps": warmup_steps,
        "timeout_s": timeout_s,
        "normalise": normalise or "normalise" in flags,
        "embeddings": True if "embeddings" in flags else embeddings,
        "residuals": residuals,
    }
    if is_sharded(model):
        sync = compress_sharded(model, codec, replicas=replicas, optimizer=optimizer, **settings)
    elif takes_local_steps(codec):
        sync = build_for_script(model, optimizer, codec, **settings)
    else:
        sync = build_sync(model, codec, optimizer=optimizer, auto=AutoSettings(for_script=True), **settings)
    if codec == AUTO_CODEC and sync.ranks > 1 and torch.distributed.get_rank() == 0:
        limit = {Feature.SHARD} if is_sharded(model) else {Feature.NO_OPTIMIZER} if optimizer is None else set()
        for notice in check_features({Feature.COMPRESS, Feature.AUTO_CODEC, *limit}):
            LOG.warning("%s", notice)
    nothing = unused_codec_notice(sync, model)
    if nothing and torch.distributed.get_rank() == 0:
        LOG.warning("%s", nothing)
    return sync


@cpu_default_device()
def attach(
    model: nn.Module,
    optimizer: Optimizer,
    config: str | Path | Mapping[str, Any] | KitConfig | None = None,
    *,
    scheduler: LrSchedule | None = None,
    callbacks: Iterable[Callback] = (),
) -> Kit:
    """Add gradient synchronization, snapshots (checkpoints), signal handling and reports to your own training loop.

    Run the script directly, or on several ranks with torchrun or srun. Each rank then needs its own part of the data,
    as from `DistributedSampler(data, kit.world_size, kit.rank)`. If `run.folder` holds snapshots, training resumes from
    the newest; use `kit.epochs` instead of `range`, so that the epoch count resumes too. At the end, the paths of the
    run folder and the HTML report are printed.

    Args:
        model: Any module, compiled or not. Use `kit.model` in the loss function.
        optimizer: A PyTorch optimizer or `trainingkit.muon(model)`. Trainable parameters that it lacks are reported.
        config: A TOML file, a mapping, or None for the defaults. See docs/recipes.md.
        scheduler: A learning-rate scheduler. The kit steps it once per committed step.
        callbacks: Instances of `trainingkit.Callback`. See docs/callbacks.md.

    Returns:
        The kit. Use it as a context manager, or call `kit.close()` at the end.

    Raises:
        ConfigError, ClusterError, RunFolderError, CheckpointError: If the run cannot start. Each names a next step.

    Example:
        with tk.attach(model, optimizer, {"run": {"steps": 100}}) as kit:
            for batch in kit.batches(loader):
                kit.step(lambda model, batch: loss(model(batch[0]), batch[1]), batch)
    """
    check_optimizer(optimizer)
    callbacks = check_callbacks(callbacks)
    settings = load_kit_config(config)
    session = open_session(settings, optimizer=optimizer)
    try:
        missing = describe_missing_parameters(model, optimizer)
        session = prepare_model(model, settings, session).session
        return Kit(
            session,
            model,
            optimizer,
            settings,
            rate=scheduler,
            callbacks=callbacks,
            on_close=_conclude,
            notes=[("optimizer", missing)] if missing else [],
        )
    except BaseException as error:
        outcome.leave_failure(session.run, session.rank, 0, error)
        session.fail()
        raise


def _conclude(run: RunFolder) -> None:
    """Write the HTML report, and print its path and that of the run folder."""
    from trainingkit.report.page import print_where

    print_where(run)
