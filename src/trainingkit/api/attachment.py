"""`attach`, which adds the trainer's services to a script's own training loop."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.config.recipe import ATTACH_DEFAULTS, KitConfig, load_kit_config
from trainingkit.config.script_settings import BEFORE_ATTACH, SETTINGS_VARIABLE, with_launcher_settings
from trainingkit.core import outcome, toml
from trainingkit.core.runfolder import RunFolder
from trainingkit.optim.check_optimizer import check_optimizer, check_steps_without_closure, describe_missing_parameters
from trainingkit.recovery.bucket import refresh
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.callbacks.dispatch import check_callbacks
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.setup.prepare_model import prepare_model

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from trainingkit.trainer.state.lr_schedule import LrSchedule

AUTOCAST_LIBRARIES = ("transformers", "timm", "torchvision")
"""Their models are written for autocast. Other models, such as a neural field, may need all bits of fp32."""


@cpu_default_device()
def attach(
    model: nn.Module,
    optimizer: Optimizer,
    config: str | Path | Mapping[str, Any] | KitConfig | None = None,
    *,
    scheduler: LrSchedule | None = None,
    callbacks: Iterable[Callback] = (),
) -> Kit:
    """Add compression, load balancing, snapshots (checkpoints), signal handling and reports to your own training loop.

    Run the script directly, or on several ranks with torchrun or srun. Each rank then needs its own part of the data,
    as from `DistributedSampler(data, kit.world_size, kit.rank)`. If `run.folder` holds snapshots, training resumes from
    the newest; use `kit.epochs` instead of `range`, so that the epoch count resumes too. At the end, the paths of the
    run folder and the HTML report are printed. Across the internet, start it with `trainingkit launch --invite`.

    Args:
        model: Any module, compiled or not. Use `kit.model` in the loss function.
        optimizer: A PyTorch optimizer or `trainingkit.muon(model)`. Trainable parameters that it lacks are reported.
        config: A TOML file, a mapping, or None for the defaults. See docs/reference/recipes.md.
        scheduler: A learning-rate scheduler. The kit steps it once per committed step.
        callbacks: Instances of `trainingkit.Callback`. See docs/reference/loops.md.

    Returns:
        The kit. Use it as a context manager, or call `kit.close()` at the end.

    Raises:
        ConfigError, ClusterError, RunFolderError, CheckpointError: If the run cannot start. Each names a next step.

    Example:
        with tk.attach(model, optimizer, {"run": {"steps": 100}}) as kit:
            for batch in kit.batches(loader):
                kit.step(lambda model, batch: loss(model(batch[0]), batch[1]), batch)
    """
    for hook in BEFORE_ATTACH:
        hook()
    check_optimizer(optimizer)
    check_steps_without_closure(optimizer)
    callbacks = check_callbacks(callbacks)
    defaults = _defaults_for(model)
    settings, notices = with_launcher_settings(load_kit_config(config, defaults), defaults)
    if settings.script.model_dump(exclude_defaults=True):
        notices.append("Note: the settings in [script] have no effect, because they apply only to a Trainer.")
    if "start_s" in settings.membership.model_dump(exclude_defaults=True):
        notices.append("Note: membership.start_s has no effect in a script. Pass --start-wait to `trainingkit launch`.")
    if settings.run.folder is not None:
        refresh(RunFolder(settings.run.folder.absolute()))
    session = open_session(settings, optimizer=optimizer, joins=SETTINGS_VARIABLE in os.environ)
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
            on_close=_write_report,
            notes=[("settings", notice) for notice in notices] + ([("optimizer", missing)] if missing else []),
        )
    except BaseException as error:
        outcome.write_setup_failure(session.run, session.rank, error)
        session.fail()
        raise


def _defaults_for(model: nn.Module) -> toml.Table:
    """Return the default settings, with mixed precision if the model is known to suit it."""
    trained = {parameter for parameter in model.parameters() if parameter.requires_grad}
    if any(parameter.dtype != torch.float32 for parameter in trained):
        return ATTACH_DEFAULTS  # A script that has cast its weights has chosen the precision itself.
    others = set(trained)
    for module in model.modules():
        if type(module).__module__.partition(".")[0] in AUTOCAST_LIBRARIES:
            others.difference_update(module.parameters())
    # A library's model may be only a helper, such as the frozen network of a perceptual loss.
    if 2 * sum(map(torch.numel, others)) >= sum(map(torch.numel, trained)):
        return ATTACH_DEFAULTS
    return toml.overlay(ATTACH_DEFAULTS, {"precision": {"compute": "auto"}})


def _write_report(run: RunFolder) -> None:
    """Write the HTML report, and print its path and that of the run folder."""
    from trainingkit.report.page import print_run_and_report

    print_run_and_report(run)
