"""Compare kernels with the reference implementation, to select a codec's kernel or to validate a GPU."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from trainingkit.codec.packings import PACKINGS
from trainingkit.codec.quantizers import QUANTIZERS
from trainingkit.codec.size import granule, runs
from trainingkit.codec.spec import Spec, parse
from trainingkit.core.errors import ConfigError
from trainingkit.kernels import KERNELS, Kernel, usable_kernels
from trainingkit.kernels.adamw import adamw_check
from trainingkit.kernels.choice import codec_check
from trainingkit.kernels.moments import moments_check
from trainingkit.kernels.self_check import REFERENCE, KernelCheck, device_name

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from trainingkit.tuning import Choice, Tuner


TIMED_VALUES = 1 << 16
"""Size of the timed tensor. Beyond this size, all kernels scale alike."""
SOURCES = ("trainingkit.kernels", "trainingkit.codec")


def fastest_kernel(spec: Spec, default: type[Kernel], device: str, tuner: Tuner) -> type[Kernel]:
    """Return the fastest kernel for this device type that matches the reference.

    Args:
        default: The kernel to use if nothing is measured.

    Raises:
        ConfigError: If no kernel matches the reference.
    """
    choice = kernel_choice(spec, default, device)
    chosen = tuner.choose(choice)
    if chosen is None:
        raise ConfigError(
            f"No kernel for {spec} matches the reference implementation on this {device} device.",
            field="sync.codec",
            found=", ".join(choice.candidates),
            expected="the same bytes as the reference implementation",
            next_step='Set sync.codec = "none", and update the driver and its compiler.',
        )
    return KERNELS.get(chosen)


def cached_kernel(spec: Spec, device: str, tuner: Tuner) -> type[Kernel] | None:
    """Return the result of an earlier `fastest_kernel`, or None. Unlike that function, this imports no compiler."""
    winner = tuner.find(_choice_among(KERNELS.names(), spec, KERNELS.get(REFERENCE), device))
    if winner is None or KERNELS.get(winner.taken).missing():
        return None
    tuner.record_winner(winner)
    return KERNELS.get(winner.taken)


def kernel_choice(spec: Spec, default: type[Kernel], device: str) -> Choice:
    """Build the autotuner's `Choice` among a codec's kernels, each timed on `TIMED_VALUES` values."""
    return _choice_among(usable_kernels(runs(spec, TIMED_VALUES)[0].plan, device), spec, default, device)


def _choice_among(names: Sequence[str], spec: Spec, default: type[Kernel], device: str) -> Choice:
    from trainingkit.tuning import Choice

    return Choice(
        f"codec {spec}",
        {name: functools.partial(_round_trip, spec, KERNELS.get(name), device) for name in names},
        usual=next(name for name in names if KERNELS.get(name) is default),
        device=device,
        case=f"{TIMED_VALUES} float32 values",
        reference=functools.partial(_round_trip, spec, KERNELS.get(REFERENCE), "cpu"),
        sources=SOURCES,
    )


def _round_trip(spec: Spec, kernel: type[Kernel], device: str) -> tuple[Tensor, ...]:
    """Encode and decode sample data. Return the message, the new residual and the sum of two decodings."""
    import torch

    x, old = _sample_input(device)
    new, out = torch.empty_like(x), torch.empty_like(x)
    row_runs = runs(spec, TIMED_VALUES)
    message = torch.zeros(row_runs[-1].end_byte, dtype=torch.uint8, device=device)
    for run in row_runs:
        part, code = slice(run.start, run.stop), message[run.first_byte : run.end_byte]
        kernel.encode(run.plan, x[part], old[part], code, new[part])
        kernel.decode(run.plan, code, out[part], 1.0, False)
        kernel.decode(run.plan, code, out[part], 0.5, True)
    return message, new, out


@functools.cache
def _sample_input(device: str) -> tuple[Tensor, Tensor]:
    """Generate gradient-like values and residuals, with a wide range of magnitudes and some zeros."""
    import torch

    generator = torch.Generator().manual_seed(0)
    x = torch.randn(TIMED_VALUES, generator=generator) * torch.logspace(-6, 1, TIMED_VALUES)
    x[::97] = 0.0
    return x.to(device), (torch.randn(TIMED_VALUES, generator=generator) * 1e-4).to(device)


def default_specs() -> list[str]:
    """Return codecs that cover every quantizer and index packing at its default settings."""
    return [*(f"all|{name}" for name in QUANTIZERS.names()), *(f"topk|int4|{name}" for name in PACKINGS.names())]


def check_kernels(device: torch.device | str, specs: Sequence[str] | None = None) -> list[KernelCheck]:
    """Check the Triton and PyTorch kernels of the codecs, the second moment and 8-bit AdamW on a GPU.

    A kernel that fails to compile or differs in any bit is reported in the result, and raises no exception.

    Args:
        specs: The codecs to check. Defaults to `default_specs()`.
    """
    name = device_name(device)
    plans = [runs(parse(spec), granule(spec))[0].plan for spec in (default_specs() if specs is None else specs)]
    checks = [*(codec_check(plan, name) for plan in plans), moments_check(name), adamw_check(name)]
    return [result for check in checks for result in check.results()]
