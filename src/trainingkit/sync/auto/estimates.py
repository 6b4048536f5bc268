"""Estimate what a step and its codec cost before any step has run, so that the first exchange already suits the link.

The estimates count FLOP at an assumed speed and batch size. Measurements replace them after the first steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.codec import parse
from trainingkit.codec.cost import cpu_seconds
from trainingkit.codec.size import matrix_bytes
from trainingkit.core.exchange_plan import plan_flat_exchange
from trainingkit.core.ring import ring_bytes
from trainingkit.device import is_gpu
from trainingkit.sync.auto.decision import Job
from trainingkit.sync.auto.forecast import ExchangeLoad, estimate_apply_s
from trainingkit.sync.auto.levels import PLAIN, Level, adapt_levels, all_levels
from trainingkit.sync.auto.traffic import count_messages
from trainingkit.sync.control import max_over_ranks
from trainingkit.sync.parameters import compressed_names, matrix_shapes, trainable_by_name, trainable_elements
from trainingkit.sync.replica import SINGLE_RANK, Replica

CPU_TOKENS, CORE_FLOPS = 1536, 60e9
GPU_TOKENS, GPU_FLOPS = 4096, 60e12
"""The assumed tokens per rank and step, and the FLOP per second that training achieves."""
MIN_COMPUTE_S = 1.0
"""A shorter estimate is raised to this, since a milder first exchange then wastes a second at most."""
GPU_CODEC_SHARE = 0.01
"""A codec's time on a GPU relative to one CPU core."""
ASSUMED_BUCKETS = 12
EXEMPT_BYTES = 2
"""The bytes per element of the parameters that codecs leave in bf16."""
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
        buffer_bytes: The bytes of buffers that DDP broadcasts in every step, even in a local one.
    """

    compute_s: float
    trial_s: float
    code_s: Callable[[Level], float]
    can_hide: bool = False
    finetuning: bool = False
    buffer_bytes: int = 0


def estimate_compute_s(model: nn.Module, device: torch.device) -> float:
    """Estimate the seconds of forward and backward on this rank."""
    flops_per_token = 4 * sum(each.numel() for each in model.parameters()) + 2 * trainable_elements(model)
    tokens, flops = (GPU_TOKENS, GPU_FLOPS) if is_gpu(device) else (CPU_TOKENS, CORE_FLOPS * torch.get_num_threads())
    return max(MIN_COMPUTE_S, tokens * flops_per_token / flops)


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
    replica: Replica = SINGLE_RANK,
) -> JobCosts:
    """Estimate the costs on the slowest rank. All ranks must call this.

    Args:
        control: A Gloo group of the ranks that exchange gradients.
        device, codec_device: Where the model and the codec run.
        embeddings: Whether embeddings and the output head are compressed.
        trial_s, can_hide, finetuning: This rank's values for `JobCosts`.
        replica: The other ranks of a split replica, which `control` does not include.
    """
    own = [estimate_compute_s(model, device), trial_s, GPU_CODEC_SHARE if is_gpu(codec_device) else 1.0, not can_hide]
    in_replica = replica.max([*own, finetuning])
    compute_s, trial_s, codec_share, cannot_hide, any_finetunes = max_over_ranks(control, in_replica)
    shapes = _list_compressed_shapes(model, embeddings=embeddings)
    code_s = cache(partial(_code_seconds, shapes, dist.get_world_size(control), codec_share))
    return JobCosts(compute_s, trial_s, code_s, not cannot_hide, bool(any_finetunes))


def describe_job(model: nn.Module, levels: Sequence[Level] | None = None, *, embeddings: bool = True) -> Job:
    """Return a model's traffic on direct links, without a process group. The other fields keep their defaults.

    Args:
        levels: The allowed levels of "auto", mildest first, or one named level. The default is all levels of "auto".
        embeddings: Whether embeddings and the output head are compressed.
    """
    levels = levels or all_levels(embeddings=embeddings)
    parameters = trainable_by_name(model).values()
    plain_bytes = sum(parameter.nbytes for parameter in parameters)
    on_gpu = any(is_gpu(parameter.device) for parameter in parameters)
    codec_share = GPU_CODEC_SHARE if on_gpu else 1.0
    elements = trainable_elements(model)
    shapes = _list_compressed_shapes(model, embeddings=embeddings)
    exempt_bytes = EXEMPT_BYTES * (elements - sum(rows * columns for rows, columns in shapes))

    @cache
    def message_bytes(codec: str) -> int:
        spec = parse(codec)
        return exempt_bytes + sum(matrix_bytes(spec, *shape) for shape in shapes)

    def load(level: Level, ranks: int) -> ExchangeLoad:
        plan = plan_flat_exchange(ranks, low_rank=level.low_rank)
        is_plain = level.codec == PLAIN
        sent = ring_bytes(plain_bytes, ranks) if is_plain else count_messages(level, ranks) * message_bytes(level.codec)
        buckets = (sent / ASSUMED_BUCKETS,) * ASSUMED_BUCKETS
        code_s = _code_seconds(shapes, ranks, codec_share, level)
        # On a CPU, a round's arithmetic is negligible beside the matmuls of its steps.
        apply_s = estimate_apply_s(level, elements, on_gpu=True) if on_gpu else 0.0
        return ExchangeLoad(buckets, plan.trips, code_s, every=level.every, lag=level.tau, apply_s=apply_s)

    @cache
    def loads(ranks: int) -> dict[Level, ExchangeLoad]:
        offered = levels if len(levels) == 1 else adapt_levels(levels, ranks)
        return {level: load(level, ranks) for level in offered}

    return Job(loads)


def _list_compressed_shapes(model: nn.Module, *, embeddings: bool) -> list[tuple[int, int]]:
    compressed = compressed_names(model, with_embeddings=embeddings) & trainable_by_name(model).keys()
    return [shape for name, shape in matrix_shapes(model).items() if name in compressed]


def _code_seconds(shapes: Sequence[tuple[int, int]], ranks: int, codec_share: float, level: Level) -> float:
    passes = EXTRA_PASS_FACTOR if level.normalise or level.density < 1.0 else 1.0
    return 0.0 if level.codec == PLAIN else passes * codec_share * cpu_seconds(level.codec, shapes, ranks)
