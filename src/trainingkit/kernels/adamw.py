"""GPU kernels for the AdamW update with 8-bit states. They match the CPU's Numba kernel bitwise on finite inputs."""

from __future__ import annotations

import functools
import math
from typing import TYPE_CHECKING, NamedTuple, Protocol

from trainingkit.kernels import triton_support
from trainingkit.kernels.self_check import PROBED_ELEMENTS, SelfCheck, sample_gradient

if TYPE_CHECKING:
    from torch import Tensor


class Coefficients(NamedTuple):
    """The scalars of one AdamW step. Kernels round them to fp32."""

    beta1: float
    one_minus_beta1: float
    beta2: float
    one_minus_beta2: float
    root_correction: float
    eps: float
    step_size: float
    decay: float

    @classmethod
    def at(cls, step: int, lr: float, betas: tuple[float, float], eps: float, weight_decay: float) -> Coefficients:
        """Compute the coefficients of the one-based `step`, including both bias corrections."""
        beta1, beta2 = map(float, betas)
        correction, step_size = 1 / math.sqrt(1 - beta2**step), lr / (1 - beta1**step)
        return cls(beta1, 1 - beta1, beta2, 1 - beta2, correction, float(eps), step_size, 1.0 - lr * weight_decay)


class AdamWKernel(Protocol):
    """Decodes both moments, updates them and the weights, and encodes them again."""

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run on this machine, or None."""
        ...

    @staticmethod
    def step(weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, scalars: Coefficients, step: int) -> None:
        """Update in place on the current stream, without synchronizing with the host.

        Args:
            weight: [n] contiguous fp32 or bf16. The update is computed in fp32 and rounded to nearest.
            gradient: [n] contiguous fp32 or bf16, not modified.
            mean: [encoded_bytes(n)] uint8, the first moment in the format of `reference.adamw`.
            square: [encoded_bytes(n)] uint8, the second moment.
            step: Seeds the stochastic rounding of the moments.
        """
        ...


class TritonAdamW:
    """Updates a parameter in one launch, without temporary memory."""

    @staticmethod
    def missing() -> str | None:
        """See `AdamWKernel.missing`."""
        return triton_support.unavailable_reason()

    @staticmethod
    def step(weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, scalars: Coefficients, step: int) -> None:
        """See `AdamWKernel.step`."""
        from trainingkit.kernels.triton.adamw import update

        update(weight, gradient, mean, square, scalars, step)


class TorchAdamW:
    """The reference implementation, and the fallback without Triton."""

    @staticmethod
    def missing() -> str | None:
        """Return None, because this kernel is always available."""
        return None

    @staticmethod
    def step(weight: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, scalars: Coefficients, step: int) -> None:
        """See `AdamWKernel.step`."""
        from trainingkit.kernels.reference.adamw import update

        update(weight, gradient, mean, square, scalars, step)


@functools.cache
def adamw_check(device: str) -> SelfCheck[type[AdamWKernel]]:
    """Return the self-check that compares the AdamW kernels with the reference on a GPU, such as "cuda:0"."""
    scalars = Coefficients.at(3, lr=0.01, betas=(0.9, 0.95), eps=1e-8, weight_decay=0.1)
    kernels: dict[str, type[AdamWKernel]] = {"triton": TritonAdamW, "torch": TorchAdamW}
    return SelfCheck("8-bit AdamW", kernels, functools.partial(probe_adamw, scalars), device)


def probe_adamw(scalars: Coefficients, kernel: type[AdamWKernel], device: str) -> dict[str, Tensor]:
    """Run two AdamW steps each on fp32 and bf16 test weights, and return the outputs for the self-check."""
    import torch

    from trainingkit.kernels.reference.adamw import encoded_bytes

    mean, square = (torch.zeros(encoded_bytes(PROBED_ELEMENTS), dtype=torch.uint8, device=device) for _ in range(2))
    fp32 = sample_gradient(PROBED_ELEMENTS, 0, device)
    bf16 = fp32.bfloat16()
    for step, weight in enumerate((fp32, fp32, bf16, bf16), start=1):
        gradient = sample_gradient(PROBED_ELEMENTS, step, device).to(weight.dtype)
        kernel.step(weight, gradient, mean, square, scalars, step)
    return {"fp32 weights": fp32, "bf16 weights": bf16, "first moment": mean, "second moment": square}
