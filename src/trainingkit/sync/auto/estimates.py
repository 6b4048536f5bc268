"""Estimate what a step and its codec cost before any step has run, so that the first exchange already suits the link.

The estimates count FLOP at an assumed speed and batch size. Measurements replace them after the first steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.codec.cost import cpu_seconds
from trainingkit.device import is_gpu
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.control import max_over_ranks
from trainingkit.sync.parameters import compressed_names, matrix_shapes, trainable_by_name, trainable_elements

CPU_TOKENS, CORE_FLOPS = 1536, 60e9
GPU_TOKENS, GPU_FLOPS = 4096, 60e12
"""The assumed tokens per rank and step, and the FLOP per second that training achieves."""
MIN_COMPUTE_S = 1.0
"""A shorter estimate is raised to this, since a milder first exchange then wastes a second at most."""
GPU_CODEC_SHARE = 0.01
"""A codec's time on a GPU relative to one CPU core."""
EXTRA_PASS_FACTOR = 2.0
"""The cost of a codec with normalization or top-k selection, relative to one without."""


@dataclass(frozen=True)
class JobCosts:
    """Estimates of a step's compute and codec time, made before training. They are equal on all ranks.

    Args:
        compute_s: The seconds of forward and backward.
        trial_s: The seconds of a trial step, which is about as long as the optimizer's step.
        code_s: Returns a level's seconds of encoding and decoding per exchange.
        can_hide: Whether this training loop can hide its exchange.
        finetuning: Whether the run starts from pretrained weights. On a resume, only some hosts may know that.
    """

    compute_s: float
    trial_s: float
    code_s: Callable[[Level], float]
    can_hide: bool = False
    finetuning: bool = False


def estimate_costs(
    model: nn.Module,
    control: dist.ProcessGroup,
    *,
    device: torch.device,
    codec_device: torch.device,
    embeddings: bool,
    trial_s: float,
    can_hide: bool,
    finetuning: bool = False,
) -> JobCosts:
    """Estimate the costs on the slowest rank. All ranks must call this.

    Args:
        control: A Gloo group of the ranks that exchange gradients.
        device, codec_device: Where the model and the codec run.
        embeddings: Whether embeddings and the output head are compressed.
        trial_s, can_hide, finetuning: This rank's values for `JobCosts`.
    """
    flops_per_token = 4 * sum(each.numel() for each in model.parameters()) + 2 * trainable_elements(model)
    tokens, flops = (GPU_TOKENS, GPU_FLOPS) if is_gpu(device) else (CPU_TOKENS, CORE_FLOPS * torch.get_num_threads())
    own = [tokens * flops_per_token / flops, trial_s, GPU_CODEC_SHARE if is_gpu(codec_device) else 1.0, not can_hide]
    compute_s, trial_s, codec_share, cannot_hide, any_finetunes = max_over_ranks(control, [*own, finetuning])
    compressed = compressed_names(model, with_embeddings=embeddings) & trainable_by_name(model).keys()
    ranks = dist.get_world_size(control)
    shapes = [shape for name, shape in matrix_shapes(model).items() if name in compressed]

    @cache
    def code_s(level: Level) -> float:
        passes = EXTRA_PASS_FACTOR if level.normalise or level.density < 1.0 else 1.0
        return 0.0 if level.codec == PLAIN else passes * codec_share * cpu_seconds(level.codec, shapes, ranks)

    return JobCosts(max(MIN_COMPUTE_S, compute_s), trial_s, code_s, not cannot_hide, bool(any_finetunes))
