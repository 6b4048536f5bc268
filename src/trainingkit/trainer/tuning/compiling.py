"""Decide whether a model's blocks can be compiled, and run them compiled for ordinary training steps."""

from __future__ import annotations

import dataclasses
import os
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.compat.tensors import compile_failure, raising_at_recompile_limit
from trainingkit.config.compatibility import features_of
from trainingkit.config.recipe import KitConfig
from trainingkit.config.rules import NO_COMPILE, Feature
from trainingkit.core.logging import LOG
from trainingkit.models.forward_wrappers import (
    Forward,
    Slot,
    frozen_matmul,
    get_wrapper,
    is_wrapped,
    original_forward,
    unwrap_forward,
    wrap_forward,
    wrapped_slots,
)
from trainingkit.models.fused import REFERENCE, Fusion
from trainingkit.models.speedups import COMPILE, TALLY
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.gpu_split import gpu_split
from trainingkit.precision.matmuls import available_formats
from trainingkit.trainer.session.session import Session

_FUSED_SLOTS = frozenset((Slot.FUSED_KERNEL, Slot.MERGED_PROJECTIONS))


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
    if gpu_split(model) is not None:
        return "it does not support gpus_per_worker"
    used = features_of(config, session.world_size) | format_features(config, session)
    if outline_model(model) is None:
        used.add(Feature.NO_BLOCKS)
    if any(map(frozen_matmul, model.modules())):
        used.add(Feature.INT8)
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


class CompiledForward:
    """Wraps a module's forward with a compiled version, and fuses its layers in the passes that cannot use that.

    Those are evaluation, fp32 retries, and passes with activation checkpointing, streamed weights, or a layer whose
    precision is measured or overridden. A batch that fails a guard is compiled again, up to Dynamo's limit.

    Args:
        compiler: `torch.compile`, optionally with bound arguments.

    Attributes:
        on: Whether to use the compiled code.
        settled: Whether recompilation is disabled, as it is after the compiler has failed or reached its limit.
        in_trial: Whether such a failure raises.
        fusions: The fused layers inside the module, each with its implementation.
    """

    in_trial = _is_fused = False  # A pickled model may lack these.
    fusions: tuple[tuple[Fusion, str], ...] = ()

    def __init__(self, module: nn.Module, compiler: Callable[..., Any] = torch.compile) -> None:
        self.on = self.settled = False
        self._module = module
        self._compiled = compiler(original_forward(module))
        self._autocast: list[bool] | None = None
        self._failure = ""
        wrap_forward(module, Slot.COMPILE, self)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run the compiled code if it is valid for this call, and `forward` with fused layers otherwise."""
        if self.on and torch.is_grad_enabled():
            if (reason := self._obstacle(forward)) is None:
                try:
                    return self._run_compiled(args, kwargs)
                except Exception as error:
                    if self.in_trial or (failure := compile_failure(error)) is None:
                        raise
                    if not self._failure:
                        LOG.info("A block is not compiled: %s", str(error))
                    self.settled, self._failure = True, self._failure or failure
            TALLY.miss(COMPILE, (reason or self._failure) + ", so those passes use fused kernels" * bool(self.fusions))
        self._set_fused(fused=True)
        return forward(*args, **kwargs)

    def remove(self) -> None:
        """Remove the wrapper from the module."""
        unwrap_forward(self._module, Slot.COMPILE)

    def __getstate__(self) -> dict[str, Any]:
        """Drop the compiled code from copies, because it refers to the original module's weights."""
        return self.__dict__ | {"on": False, "_compiled": None, "fusions": ()}

    def _run_compiled(self, args: Any, kwargs: dict[str, Any]) -> Any:
        self._set_fused(fused=False)
        with torch.compiler.set_stance("fail_on_recompile") if self.settled else raising_at_recompile_limit():
            output = self._compiled(*args, **kwargs)
        if TALLY.is_counting:
            TALLY.hit(COMPILE)
        return output

    def _obstacle(self, forward: Forward) -> str | None:
        """Return why this pass cannot run the compiled code, or None."""
        if forward is not original_forward(self._module):
            is_pinned = is_wrapped(self._module, Slot.PRECISION)
            return "a block runs in fp32" if is_pinned else "blocks are checkpointed or streamed to save memory"
        layers = (each for each in self._module.modules() if each is not self._module and "forward" in each.__dict__)
        if any(wrapped_slots(each) - _FUSED_SLOTS for each in layers):
            return "a layer has its own number format or another wrapper"
        autocast = [torch.is_autocast_enabled(device) for device in ("cpu", "cuda")]
        self._autocast = self._autocast or autocast
        return None if autocast == self._autocast else "the model runs in fp32"

    def _set_fused(self, *, fused: bool) -> None:
        if fused != self._is_fused:
            for fusion, implementation in self.fusions:
                fusion.install(implementation if fused else REFERENCE)
            self._is_fused = fused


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
