"""Decide whether a model's blocks can be compiled, and compile them without a trial."""

from __future__ import annotations

import os
import shutil
from functools import partial

import torch
from torch import nn

from trainingkit.config.compatibility import features_of
from trainingkit.config.recipe import KitConfig
from trainingkit.config.rules import NO_COMPILE, Feature
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.precision.device_formats import available_formats
from trainingkit.trainer.setup.session import Session
from trainingkit.trainer.tuning.compiled_forward import CompiledForward


def compile_blocks(model: nn.Module) -> None:
    """Compile each block in its first training pass.

    Shapes are dynamic from the start. Otherwise the code would depend on which batches a process has seen, and a
    resumed run would round differently.
    """
    disable_kv_cache(model)  # a cache is indexed by layer, which would give every block its own graph
    for block in model_blocks(model, outline_model(model)):
        CompiledForward(block, partial(torch.compile, dynamic=True)).on = True


def compile_obstacle(config: KitConfig, session: Session, model: nn.Module) -> str | None:
    """Return why this rank cannot compile the model, or None."""
    used = features_of(config, session.world_size) | format_features(config, session)
    if outline_model(model) is None:
        used.add(Feature.NO_BLOCKS)
    unsupported = [feature.value for feature in NO_COMPILE.others if feature in used]
    return "it does not support " + " or ".join(unsupported) if unsupported else missing_compiler(session.device)


def format_features(config: KitConfig, session: Session) -> set[Feature]:
    """Return `CHANGING_FORMATS` if layers are likely to change their number format after being compiled."""
    precision = config.precision
    changing = precision.compute == "loss-rate"
    if precision.compute == "auto":
        options = available_formats(session.device, session.compute, emulate=precision.emulate)
        changing = any(option.product is not None for option in options)
    return {Feature.CHANGING_FORMATS} if changing else set()


def missing_compiler(device: torch.device) -> str | None:
    """Return a reason if `torch.compile` lacks its compiler: C++ on a CPU, or C for Triton's launcher on a GPU."""
    language, variable, usual = ("C++", "CXX", "g++") if device.type == "cpu" else ("C", "CC", "gcc")
    compiler = (os.environ.get(variable, "").split() or [usual])[0]
    return None if shutil.which(compiler) else f"there is no {language} compiler ({compiler})"
