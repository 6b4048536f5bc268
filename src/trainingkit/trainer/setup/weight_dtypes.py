"""Cast a model's weights to the dtypes of `precision.weights` and `precision.frozen`.

Ranks compare, copy and gather each other's weights, so all ranks of a run must store them in the same dtypes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import nn

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.cluster.transfer import combined_digest
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.device import find_cuda, is_gpu
from trainingkit.models.model_folder import read_config
from trainingkit.precision.compute import choose_compute
from trainingkit.precision.frozen_base import bf16_base, cast_frozen_base, trains_on_bf16_base
from trainingkit.precision.updates import cast_weights
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.pretrained import pretrained_digests

if TYPE_CHECKING:
    from trainingkit.trainer.setup.session import Session


def cast_for_training(model: nn.Module, config: KitConfig, session: Session) -> None:
    """Cast the weights for a run. Every rank must call this."""
    cast_weights(model, config.precision.weights)
    if not _has_frozen_base(config):
        return
    base = combined_digest([*pretrained_digests(model).values(), str(len(list(bf16_base(model))))])
    ranks = on_all_ranks(session.control_group, lambda: [session.compute, base], doing="choosing the weights' dtype")
    computes, on_gpu = {compute for compute, _ in ranks}, is_gpu(session.device)
    if session.is_elastic and not on_gpu:  # A CPU that joins later makes this choice alone, and may lack bf16.
        computes = {"fp32"}
    # Weights that differ between hosts are replaced by rank 0's, which need not be exact in bf16.
    same_base = all(digest == base for _, digest in ranks)
    if same_base and trains_on_bf16_base(config.precision, computes, on_gpu=on_gpu):
        cast_frozen_base(model, config.precision, computes)


def cast_for_evaluation(model: nn.Module, config: KitConfig, compute: str) -> None:
    """Cast the weights for a single process. A bf16 base stays in bf16 on any device, to fit as it did on a GPU."""
    cast_weights(model, config.precision.weights)
    if _has_frozen_base(config):
        cast_frozen_base(model, config.precision, [compute])


def cast_for_prediction(model: nn.Module, recipe: Recipe, *, on_gpu: bool) -> None:
    """Cast the weights as training would on CPUs like this one, or on GPUs that support bf16."""
    compute = predicted_compute(recipe, on_gpu=on_gpu)
    if trains_on_bf16_base(recipe.precision, [compute], on_gpu=on_gpu):
        cast_for_evaluation(model, recipe, compute)
    else:
        cast_weights(model, recipe.precision.weights)


def predicted_compute(recipe: Recipe, *, on_gpu: bool) -> str:
    """Return the default compute format on CPUs like this one, or on GPUs that support bf16."""
    return choose_compute(recipe.precision, torch.device("cpu"), cpu_has_bf16=on_gpu or has_fast_bf16())[0]


def keeps_bf16_base(recipe: Recipe) -> bool:
    """Return whether LoRA on this host holds its base in bf16 without `precision.weights`."""
    on_gpu, section = recipe.run.device != "cpu" and find_cuda().count > 0, recipe.precision
    if not recipe.lora.rank or section.weights is not None or not recipe.model_section().is_pretrained():
        return False
    folder = recipe.model_section().pretrained_folder()
    is_bf16 = folder is not None and read_config(folder).dtype == torch.bfloat16
    return is_bf16 and trains_on_bf16_base(section, [predicted_compute(recipe, on_gpu=on_gpu)], on_gpu=on_gpu)


def _has_frozen_base(config: KitConfig) -> bool:
    """Return whether snapshots omit the frozen weights, so that their dtype may change when the run resumes."""
    return isinstance(config, Recipe) and config.freezes_weights
