"""The contender that compresses each step's gradients, as `trainingkit.compress` does for a DDP model."""

from __future__ import annotations

from functools import partial

from torch import nn

from trainingkit.bench.contender import CONTENDERS, Contender, Setting, data_parallel
from trainingkit.sync.build import AutoSettings, build_sync
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.gradients.plain import trainable_elements
from trainingkit.sync.section import AUTO_CODEC


@CONTENDERS.register("squeezed")
def build(model: nn.Module, setting: Setting) -> Contender:
    """Build the contender for `setting.codec`. DDP reorders its buckets during the warm-up."""
    auto = AutoSettings(max_every=setting.max_every) if setting.codec == AUTO_CODEC else None
    return compressed(model, setting, codec=setting.codec, normalise=False, auto=auto)


def compressed(
    model: nn.Module, setting: Setting, *, codec: str, normalise: bool, auto: AutoSettings | None = None
) -> Contender:
    """Wrap the model in DDP and compress its gradients with `codec`."""
    ddp = data_parallel(
        model, setting.group, bucket_cap_mb=bucket_size_mb(trainable_elements(model)), gradient_as_bucket_view=True
    )
    sync = build_sync(
        ddp, codec, timeout_s=setting.timeout_s, normalise=normalise, auto=auto, optimizer=setting.optimizer
    )
    label = f"TrainingKit {codec}" + (", normalised" if normalise else "")
    return Contender(
        label,
        ddp,
        finish=lambda: sync.commit().wire_bytes,
        close=sync.close,
        sync=sync,
        settled=lambda: bool(sync.describe().get("settled", True)),
        searches=codec == AUTO_CODEC,
        sync_period=sync.sync_period,
        rest=sync.rest,
        agreed=sync.global_weights,
        final_label=lambda: f"TrainingKit {sync.describe()['name']}" if codec == AUTO_CODEC else label,
    )


def of_codec(codec: str, *, normalise: bool) -> partial[Contender]:
    """Return a builder for a specific codec."""
    return partial(compressed, codec=codec, normalise=normalise)
