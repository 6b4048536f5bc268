"""Build a contender for each compression level, without a warm-up codec."""

from __future__ import annotations

from functools import partial

from torch import nn

from trainingkit.bench.contenders import Builder, Contender, Setting, data_parallel, dense_ring_bytes, local_steps
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.build import build_sync
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.parameters import trainable_elements


def of_level(level: Level) -> Builder:
    """Return the function that builds a level's contender."""
    if level.local_steps:
        return partial(local_steps, codec=str(level))
    return _plain if level.codec == PLAIN else partial(_compressed, level=level)


def _plain(model: nn.Module, setting: Setting) -> Contender:
    """Build plain DDP with the same buckets as the compressed levels."""
    sent_bytes = dense_ring_bytes(model, setting.ranks)
    ddp = data_parallel(
        model, setting.group, bucket_cap_mb=bucket_size_mb(trainable_elements(model)), gradient_as_bucket_view=True
    )
    return Contender("plain DDP", ddp, finish=lambda: sent_bytes)


def _compressed(model: nn.Module, setting: Setting, *, level: Level) -> Contender:
    ddp = data_parallel(
        model, setting.group, bucket_cap_mb=bucket_size_mb(trainable_elements(model)), gradient_as_bucket_view=True
    )
    sync = build_sync(ddp, level.codec, timeout_s=setting.timeout_s, warmup_steps=0, normalise=level.normalise)
    return Contender(str(level), ddp, finish=lambda: sync.commit().wire_bytes, close=sync.close, sync=sync)
