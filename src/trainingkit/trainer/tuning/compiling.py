"""Decide whether a run compiles its blocks. `compiled_forward` compiles and runs them."""

from __future__ import annotations

import dataclasses
import os
import shutil

import torch
from torch import nn

from trainingkit.config.compatibility import features_of
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.rules import NO_COMPILE, Feature
from trainingkit.config.sections import NO_BALANCE
from trainingkit.models.forward_wrappers import Slot, frozen_matmul, get_wrapper
from trainingkit.models.fused import Fusion
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.gpu_split import gpu_split
from trainingkit.precision.matmuls import available_formats
from trainingkit.sync.auto.estimates import GPU_FLOPS
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.tuning.compiled_forward import CompiledForward

PLAIN, COMPILED = "not compiled", "compiled blocks"
MIN_REPAYING_RUN_S = 1200.0
"""In a run of this length, an assumed speedup of 10% repays a minute of compiling twice."""


def will_compile(recipe: Recipe, *, on_gpu: bool, flop_per_rank: float) -> bool:
    """Return whether a run compiles its blocks without a trial, in any layout. This needs no GPU and no model.

    On CPUs, and in shorter runs, a trial on the first batch may still choose to compile.

    Args:
        flop_per_rank: The FLOP of the whole run, divided by the number of ranks.
    """
    used = features_of(recipe, 1)
    if any(feature in used for feature in NO_COMPILE.others):
        return False
    # Inductor chooses among its GPU kernels by timing them, so two runs need not round alike.
    repays = on_gpu and flop_per_rank / GPU_FLOPS >= MIN_REPAYING_RUN_S and not recipe.run.deterministic
    return recipe.run.compile == "on" or (recipe.run.compile == "auto" and repays)


def dynamic_shapes(recipe: Recipe, session: Session, variable_length: bool) -> bool | None:
    """Return the `dynamic` argument of `torch.compile`. Code for one shape is faster, and compiles sooner.

    Shapes that are expected to change are dynamic from the start. Otherwise the code would depend on which batches a
    process has seen, and a resumed run would round differently.
    """
    has_other_replicas = session.training_ranks > recipe.parallel.replica_ranks
    elastic = session.membership.elastic if session.membership else None
    may_regroup = elastic is not None and (has_other_replicas or elastic.max_hosts != 1)
    is_balanced = has_other_replicas and recipe.balance != NO_BALANCE
    return True if variable_length or may_regroup or is_balanced else None


def compile_obstacle(config: KitConfig, session: Session, model: nn.Module) -> str | None:
    """Return why this rank cannot compile the model, or None."""
    if gpu_split(model) is not None:
        return "it does not support gpus_per_worker"
    used = features_of(config, session.world_size)
    if outline_model(model) is None:
        used.add(Feature.NO_BLOCKS)
    if any(map(frozen_matmul, model.modules())):
        used.add(Feature.INT8)
    unsupported = [feature.value for feature in NO_COMPILE.others if feature in used]
    return "it does not support " + " or ".join(unsupported) if unsupported else missing_compiler(session.device)


def format_features(config: KitConfig, session: Session) -> set[Feature]:
    """Return `CHANGING_FORMATS` if layers are likely to change their number format during the run."""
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


def install_fusion(model: nn.Module, fusion: Fusion, implementation: str) -> None:
    """Install fused layers. In a model with compiled blocks, leave that to each block, for its eager passes."""
    blocks = {each: wrapper for each in model.modules() if (wrapper := get_wrapper(each, Slot.COMPILE))}
    if not blocks:
        fusion.install(implementation)
    for block, wrapper in blocks.items():
        assert isinstance(wrapper, CompiledForward)
        layers = set(block.modules()) - {block}
        own = dataclasses.replace(fusion, modules=[each for each in fusion.modules if each in layers])
        wrapper.fusions += ((own, implementation),)
