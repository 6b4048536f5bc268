"""The [precision] section. It does not import torch, so that recipes can be validated without it."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from pydantic import Field, field_validator

from trainingkit.core.section import Section


class PrecisionSection(Section):
    """Mixed precision settings."""

    compute: Literal["auto", "bf16", "fp16", "fp32", "fp8", "loss-rate"] = Field(
        default="auto",
        description="precision of matmuls; 'auto' picks the fastest of the device's formats that is accurate enough "
        "for each hidden linear layer",
    )
    weights: Literal["fp32", "bf16"] | None = Field(
        default=None,
        description="parameter dtype; 'bf16' stores matrices in bf16 with stochastic rounding; default: the "
        "model's own",
    )
    frozen: Literal["auto", "checkpoint", "fp32", "exact", "int8"] = Field(
        default="auto",
        description="format of a frozen base; 'checkpoint' keeps 16-bit weights as is; 'exact' does so except in CPU "
        "runs that compute in fp32 or are elastic; 'int8' multiplies in int8 where the error is small; 'auto' may "
        "choose 'int8' for a large decoder on a CPU, and is otherwise 'exact'; `weights` overrides the dtype",
    )
    auto_fp16: bool = Field(
        default=True,
        description="with 'auto' on GPUs without bf16: start the whole model in fp16, if every step can be "
        "repeated; false, the default of `attach`, starts it in fp32 and moves single linear layers to fp16",
    )
    least_db: float = Field(
        default=27.0, gt=0, description="with 'auto': minimum signal-to-noise ratio of a layer's format, in dB"
    )
    fp8: bool = Field(
        default=False,
        description="with 'auto': allow fp8 through torchao on GPUs that support it; not yet tested on a GPU",
    )
    policy: Path | None = Field(
        default=None, strict=False, description="with 'auto': start from the formats in another run's precision.json"
    )
    loss_rate: float = Field(
        default=0.01,
        gt=0,
        lt=1,
        description="with 'loss-rate': use bf16 if the loss changes by more than this fraction in 20 steps, else fp16",
    )
    emulate: bool = Field(
        default=False,
        description="with 'auto' or 'fp8': emulate fp8, and a missing bf16, to test their effect on a model; slower",
    )

    @field_validator("policy")
    @classmethod
    def _make_absolute(cls, policy: Path | None) -> Path | None:
        return policy.expanduser().absolute() if policy is not None else None
