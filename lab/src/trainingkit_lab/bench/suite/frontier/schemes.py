"""The compression schemes of the frontier benchmark, including the baselines and those that perform badly.

Most combine a number format with two-sided error feedback. Presets follow published methods, but use four workers,
short runs and bf16 for exempt tensors. They also differ as follows:

    DGC                        AdamW instead of momentum SGD; two warm-up densities; finally 1.56 % instead of 0.1 %
    SparseLoCo, MuLoCo, DGC    the owner re-encodes the mean, whereas the papers all-gather
    DiLoCo                     syncs every 20 steps instead of 500; the outer step covers only compressed tensors
    1-bit Adam                 the second moment is not frozen

Each scheme is compared with the uncompressed baseline of the same optimizer and seed, to isolate the effect of
compression.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

from trainingkit.core.registry import unknown_name_error
from trainingkit_lab.bench.suite.frontier import forms
from trainingkit_lab.bench.suite.frontier.coders import AcpSGD, Coder, Exact, Normalised, Outer, PowerSGD, TwoSided
from trainingkit_lab.bench.suite.frontier.forms import Bf16, Centroids, FewLevels, Form, Integers, TopK

Side = Literal["gradient", "update"]
OptimizerName = Literal["adamw", "muon"]
ResidualName = Literal["fp32", "bf16", "int8"]

DECODER = ("decoder",)
DECODER_RESNET = ("decoder", "resnet")
TERNARY_256, FOUR_256, SIGN_256 = (FewLevels(levels, 256) for levels in (forms.TERNARY, forms.FOUR, forms.SIGN))
INT4 = Integers(4)
INT2 = "all|int2(block=256)"
DGC_DENSITIES = ((0.05, 0.25), (0.1, 0.0625))
"""DGC's warm-up as (fraction of the run, density) pairs. The final density is 1.56 %."""


@dataclass(frozen=True)
class Scheme:
    """A compression method under test: a simulated coder and the training settings with which it runs.

    Attributes:
        name: The unique name for `--schemes`.
        label: The name in tables and plots.
        side: Whether workers average gradients (before the optimizer) or updates (after it).
        coder: Creates the coder for one run.
        optimizer: The kind of optimizer. When updates are averaged, each worker has its own.
        every: The number of local steps between exchanges of updates.
        decay: The factor applied to the residual when it is stored.
        residual: The storage format of the residual.
        warmup: Ordered (fraction of the run, coder) pairs. Each coder is used until its fraction has elapsed.
        momentum_correction: The momentum that workers apply before compression (DGC), or 0.
        preset: Whether it follows a published method. The summary's notes list the differences.
        in_package: Whether it uses a real TrainingKit codec.
        spec: That codec's string.
        tasks: The tasks on which it runs by default.
        revision: Increase it to invalidate this scheme's cached runs.
    """

    name: str
    label: str
    side: Side
    coder: Callable[[], Coder]
    optimizer: OptimizerName = "adamw"
    every: int = 1
    decay: float = 1.0
    residual: ResidualName = "fp32"
    warmup: tuple[tuple[float, Callable[[], Coder]], ...] = ()
    momentum_correction: float = 0.0
    preset: bool = False
    in_package: bool = False
    spec: str = ""
    tasks: tuple[str, ...] = ("decoder", "resnet", "bert")
    revision: int = 0


def gradient(name: str, label: str, form: Form, **more: Any) -> Scheme:
    """Return a scheme that quantizes gradients with `form`."""
    return Scheme(name, label, "gradient", partial(TwoSided, form), **more)


def normalized(name: str, label: str, form: Form, **more: Any) -> Scheme:
    """Return a scheme that normalizes gradients by their second moment, then quantizes them with `form`."""
    return Scheme(name, f"{label}, normalised", "gradient", partial(Normalised, form), **more)


def adaptive(name: str, label: str, coder: type[TwoSided], spec: str) -> Scheme:
    """Return a scheme that chooses a codec per tensor, within the total bytes of `spec`."""
    return Scheme(name, label, "gradient", lambda: coder(forms.AdaptiveForm(spec)), tasks=DECODER_RESNET)


def update(name: str, label: str, form: Form, every: int, *, decay: float = 1.0, **more: Any) -> Scheme:
    """Return a scheme that quantizes the weight change after each `every` local steps with `form`."""
    coder = partial(TwoSided, form, decay=decay)
    return Scheme(name, f"{label}, update every {every}", "update", coder, every=every, decay=decay, **more)


def package(name: str, label: str, spec: str, **more: Any) -> Scheme:
    """Return a scheme that compresses gradients with one of TrainingKit's own codecs, not a simulation."""
    return gradient(name, label, forms.PackageForm(spec), in_package=True, spec=spec, **more)


REFERENCES: dict[OptimizerName, Scheme] = {
    "adamw": Scheme("dense", "dense fp32", "gradient", Exact, tasks=()),
    "muon": Scheme("dense-muon", "dense fp32, Muon", "gradient", Exact, optimizer="muon", tasks=()),
}
"""The uncompressed baselines. They list no tasks, because a sweep adds them as needed."""


SCHEMES: tuple[Scheme, ...] = (
    # Quantized, sparsified and low-rank gradients.
    package("bf16", "bf16", "all|bf16", tasks=DECODER),
    package("int8", "int8", "all|int8(block=64)", tasks=DECODER),
    package("int4", "int4", "all|int4(block=64)"),
    package("int2", "int2", INT2, tasks=DECODER_RESNET, revision=1),
    package("topk5-int4", "top 5 % int4", "topk(density=0.05, chunk=4096)|int4(block=64)", tasks=DECODER_RESNET),
    gradient("fp8", "fp8 e4m3", forms.Fp8(), tasks=DECODER),
    gradient("int4-chance", "int4, stochastic", Integers(4, 64, stochastic=True), tasks=DECODER),
    gradient("int4-bf16res", "int4, residual in bf16", INT4, residual="bf16", tasks=DECODER, revision=1),
    gradient("int3", "int3", Integers(3), tasks=DECODER),
    gradient("ternary-max", "ternary of the maximum", FewLevels(forms.TERNARY_MAX), tasks=DECODER_RESNET),
    gradient("ternary", "ternary", TERNARY_256, tasks=DECODER),
    gradient("hadamard-four", "four levels, rotated", forms.Rotated(FOUR_256), tasks=DECODER),
    gradient("sign", "sign", SIGN_256, tasks=DECODER),
    gradient("blocks10-int4", "top 10 % of groups of 16, int4", TopK(0.1, INT4, 4096, 16), tasks=DECODER),
    gradient("random10-int8", "random 10 % int8", forms.RandomK(0.1, Integers(8)), tasks=DECODER),
    Scheme("powersgd-1", "PowerSGD rank 1", "gradient", partial(PowerSGD, 1), preset=True, tasks=DECODER),
    Scheme("powersgd-4", "PowerSGD rank 4", "gradient", partial(PowerSGD, 4), preset=True),
    Scheme(
        "powersgd-16-int4", "PowerSGD rank 16, int4 factors", "gradient", partial(PowerSGD, 16, INT4), tasks=DECODER
    ),
    Scheme("acp-4", "ACP-SGD rank 4", "gradient", partial(AcpSGD, 4), preset=True, tasks=DECODER),
    # Normalized gradients.
    normalized("level-int4", "int4", INT4, tasks=DECODER),
    normalized("level-int3", "int3", Integers(3), tasks=DECODER),
    normalized("level-int2", "int2", forms.PackageForm(INT2), in_package=True, spec=INT2, revision=1),
    normalized("level-four", "four levels", FOUR_256),
    normalized("level-four-64", "four levels in 64", FewLevels(forms.FOUR, 64), tasks=DECODER),
    normalized("level-ternary", "ternary", TERNARY_256),
    normalized("level-ternary-64", "ternary in 64", FewLevels(forms.TERNARY, 64), tasks=DECODER),
    normalized("level-sign", "sign", SIGN_256, tasks=DECODER),
    normalized("level-topk23-sign", "15 of 64, signs", TopK(15 / 64, SIGN_256, 64), tasks=DECODER),
    # Whether per-tensor bit allocation beats uniform int4 and int3.
    adaptive("adaptive-int4", "adaptive, in int4's bytes", TwoSided, "all|int4(block=64)"),
    adaptive("adaptive-int3", "adaptive, in int3's bytes", TwoSided, "all|int3(block=64)"),
    adaptive("level-adaptive-int3", "adaptive, in int3's bytes, normalised", Normalised, "all|int3(block=64)"),
    # Updates instead of gradients.
    update("u1-int4", "int4", INT4, 1, tasks=DECODER),
    update("u1-ternary", "ternary", TERNARY_256, 1, tasks=DECODER),
    update("u2-four", "four levels", FOUR_256, 2),
    update("u4-int4", "int4", INT4, 4),
    update("u8-int8", "int8", Integers(8), 8, tasks=DECODER_RESNET),
    update("u1-topk5-int4", "top 5 % int4", TopK(0.05, INT4), 1, tasks=DECODER_RESNET),
    update(
        "u1-topk2-four", "64 of 4096, two bits", TopK(1 / 64, Centroids()), 1, decay=0.99, tasks=DECODER, revision=1
    ),
    update("u1-sign", "sign", SIGN_256, 1, tasks=DECODER),
    # DGC's momentum correction, at a density that fits in 1/20 of the fp32 bytes.
    Scheme(
        "corrected-topk6-int4",
        "top 6.25 % int4, momentum on the workers",
        "gradient",
        partial(TwoSided, TopK(1 / 16, INT4)),
        warmup=((0.05, partial(TwoSided, TopK(0.25, INT4))),),
        momentum_correction=0.9,
    ),
    # Published methods.
    Scheme(
        "loco",
        "LoCo: int4, decay 0.8, residual in int8",
        "gradient",
        partial(TwoSided, INT4, decay=0.8),
        decay=0.8,
        residual="int8",
        preset=True,
        tasks=DECODER,
        revision=1,
    ),
    Scheme(
        "dgc",
        "DGC: warm-up to 1.56 %, momentum correction",
        "gradient",
        partial(TwoSided, TopK(1 / 64, Bf16())),
        warmup=tuple((until, partial(TwoSided, TopK(density, Bf16()))) for until, density in DGC_DENSITIES),
        momentum_correction=0.9,
        preset=True,
        revision=1,
    ),
    Scheme(
        "onebit-adam",
        "1-bit-Adam-like: int4, then signs, normalised",
        "gradient",
        partial(Normalised, SIGN_256),
        warmup=((0.2, partial(Normalised, INT4)),),
        preset=True,
        tasks=DECODER,
        revision=1,
    ),
    Scheme(
        "diloco",
        "DiLoCo with an outer step on what is carried, every 20",
        "update",
        lambda: Outer(Exact(), rate=0.7, momentum=0.9),
        every=20,
        preset=True,
        tasks=DECODER,
    ),
    Scheme(
        "sparseloco",
        "SparseLoCo, every 20",
        "update",
        partial(TwoSided, TopK(1 / 64, Centroids()), decay=0.95),
        every=20,
        decay=0.95,
        preset=True,
        revision=1,
    ),
    Scheme(
        "muloco",
        "MuLoCo, two bits, every 10",
        "update",
        lambda: Outer(TwoSided(Centroids(), decay=0.9), rate=0.7, momentum=0.6),
        optimizer="muon",
        every=10,
        decay=0.9,
        preset=True,
        tasks=DECODER,
        revision=1,
    ),
)
"""Every candidate, in the order of the tables. Names are unique."""
CATALOG = {scheme.name: scheme for scheme in (*REFERENCES.values(), *SCHEMES)}
"""All schemes by name, baselines first."""


def find_scheme(name: str) -> Scheme:
    """Return the named scheme, or raise a ConfigError that suggests the closest name."""
    if name not in CATALOG:
        raise unknown_name_error("scheme", name, list(CATALOG), "--schemes")
    return CATALOG[name]


def reference_of(scheme: Scheme) -> Scheme:
    """Return the uncompressed baseline with the same optimizer."""
    return REFERENCES[scheme.optimizer]
