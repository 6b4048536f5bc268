"""Describe a measured run's software. Unreported features are inferred from the run's sharding, date and GPU.

Software explains more variation than hardware, but is rarely reported. Measured results are never used here.

Files without feature columns may name the features in `notes` or `precision`. Every feature inferred from a note is
reported to the user.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from trainingkit.core.choices import match_choice, parse_bool
from trainingkit.core.units import report_reading
from trainingkit.planner.cluster import Gpu
from trainingkit.planner.layout import FP8_SCALINGS, Fp8Scaling, Software, Stack
from trainingkit_lab.plan_score.rows import Row

FEATURE_PATTERNS = {
    "flash": "flash",
    "compile": "compile",
    "sequence_parallel": r"sequence[ _-]parallel",
    "tp_overlap": r"async[ _-]?tp|tp[ _-]overlap",
    "fused_loss": r"fused[ _-]loss",
}
"""The yes/no columns, with the pattern that names each feature in a note."""

_CLAUSE_END = re.compile(r"[,;+]|\.\s|\b(?:but|with|and)\b")
_NEGATED_BEFORE = re.compile(
    r"(?<![a-z])(no|not|non|never|neither|without|w/o|cannot|disabled?|failed)(?![a-z])|n't|un$"
)
_NEGATED_AFTER = re.compile(r"\b(off|disabled|false|no|not|none|unused|failed|fails|broken)\b|n't|[=:]\s*0\b")

EAGER_SHARDING = ("fsdp(FULL_SHARD)", "fsdp(SHARD_GRAD_OP)")
"""The sharding modes of FSDP1, which imply that the run was not compiled."""
COMPILED_LOSS_YEAR = 2025
"""The year since which PyTorch's reference recipes compile the loss together with the output head."""
EARLY_SHARE = 0.84
"""The throughput of early Hopper libraries relative to the best current ones."""

PRECISIONS = ("fp8", "bf16", "fp16", "tf32", "fp32")
"""The recognized prefixes of the precision column."""

CLASSIC = Software(
    flash=False,
    overlap=False,
    tp_overlap=0.0,
    blocking_p2p=True,
    host_us=58.0,
    fp32_grads=False,
    flat_gathers=True,
    double_grads=True,
    accumulate_passes=3.0,
    sequence_parallel=False,
)
"""Megatron-LM and DeepSpeed from 2019 to 2022: eager modules that save RNG state at each activation checkpoint."""

DEEPSPEED = replace(CLASSIC, accumulate_passes=6.0, scatter_sends=False, layer_wait_s=7e-3)
"""DeepSpeed's pipeline engine of 2021 and 2022. The delay comes from BLOOM's sweep, in which each layer takes an
unexplained extra 7 to 12 ms at any micro-batch size.
"""

FSDP2 = {"fsdp2": True, "sequence_parallel": True, "tp_overlap": 0.0, "fp8_scaling": "tensorwise"}
"""The defaults of PyTorch's own stack, in which async TP must be switched on."""


def uses_feature(row: Row, feature: str) -> bool | None:
    """Return whether the run used a feature, such as "compile", or None if the row does not say."""
    stated = parse_bool(row.text(feature))
    if stated is not None:
        return stated
    for clause in _CLAUSE_END.split(row.text("notes").lower()):
        if match := re.search(FEATURE_PATTERNS.get(feature, feature), clause):
            before, after = clause[: match.start()], clause[match.end() :]
            used = not (_NEGATED_BEFORE.search(before) or _NEGATED_AFTER.search(after))
            report_reading(f"note {clause.strip()[:60]!r}", f"{feature} = {'yes' if used else 'no'}")
            return used
    return None


def stated_stack(row: Row, precision: str) -> Stack:
    """Return the software features that a measured run reports, other than `compile` and `flash`."""
    sequence_parallel = uses_feature(row, "sequence_parallel")
    if parse_bool(row.text("tp_overlap")):
        sequence_parallel = True
    return Stack(
        sequence_parallel=sequence_parallel,
        tp_overlap=False if sequence_parallel is False else uses_feature(row, "tp_overlap"),
        fp8_scaling=_fp8_scaling(row) if precision == "fp8" else None,
        fused_loss=uses_feature(row, "fused_loss"),
    )


def with_stack(row: Row, stack: Stack) -> Row:
    """Return the row with the software features that it does not report filled in from `stack`."""
    return Row({**row.cells, **{name: row.text(name) or str(value) for name, value in stack.stated().items()}})


def invalid_feature(row: Row) -> str:
    """Describe the first feature column whose value is invalid, or return ""."""
    for column in ("sequence_parallel", "tp_overlap", "fused_loss"):
        if row.text(column) and parse_bool(row.text(column)) is None:
            return f"{column} is {row.text(column)!r}, not yes or no"
    if row.text("fp8_scaling") and not match_choice(row.text("fp8_scaling"), FP8_SCALINGS):
        return f"fp8_scaling is {row.text('fp8_scaling')!r}, not one of {', '.join(FP8_SCALINGS)}"
    if parse_bool(row.text("tp_overlap")) and parse_bool(row.text("sequence_parallel")) is False:
        return "tp_overlap needs sequence_parallel"
    return ""


def _fp8_scaling(row: Row) -> Fp8Scaling | None:
    stated = match_choice(row.text("fp8_scaling"), FP8_SCALINGS) or row.text("precision").lower()
    for scaling in FP8_SCALINGS:
        if scaling in stated.replace("current scaling", "tensorwise"):
            return scaling
    return next((scaling for scaling in FP8_SCALINGS if uses_feature(row, scaling)), None)


def row_precision(row: Row) -> str:
    """Return the precision of the run's matmuls."""
    text = row.text("precision").lower()
    text = text.removeprefix("mx")
    return next((kind for kind in PRECISIONS if text.startswith(kind)), "bf16")


def is_classic(row: Row, gpu: Gpu) -> bool:
    """Return whether the run suggests a 2019-2022 framework: fp16, tf32 or fp32 on a pre-Hopper GPU."""
    recent = gpu.has("fp8") or uses_feature(row, "flash") or _is_fsdp2(row)
    return row_precision(row) in ("fp16", "tf32", "fp32") and not recent


def _is_fsdp2(row: Row) -> bool:
    return "fsdp2" in row.text("zero_or_fsdp").lower()


def _year(row: Row) -> int:
    match = re.search(r"\b(20[12][0-9])\b", row.source)
    return int(match[1]) if match else 0


def software_profiles(row: Row, gpu: Gpu) -> list[tuple[Software, float]]:
    """Return weighted, plausible framework profiles, each with the features that the row states."""
    precision = row_precision(row)
    stack = stated_stack(row, precision)
    defaults: dict[str, Any] = dict(FSDP2) if _is_fsdp2(row) else {}
    for column, name in (("flash", "flash"), ("compile", "fused")):
        stated = uses_feature(row, column)
        defaults |= {} if stated is None else {name: stated}
    return [(stack.software(precision, replace(base, **defaults)), weight) for base, weight in _base_profiles(row, gpu)]


def _base_profiles(row: Row, gpu: Gpu) -> list[tuple[Software, float]]:
    if gpu.has("fp8"):
        return [(_hopper_era_profile(row), 1.0)]
    fp32_grads = "fp32 grad" in row.text("precision")
    deepspeed = bool(row_sharding(row)[0]) or not row.text("zero_or_fsdp")
    kind = DEEPSPEED if deepspeed and (row.whole("pp") or 1) > 1 else CLASSIC
    old = replace(kind, fp32_grads=fp32_grads, fused="amp" not in row.text("precision"))
    if is_classic(row, gpu) or fp32_grads:
        return [(old, 1.0)]
    fp32_grads = "pure" not in row.text("precision")
    new = Software(fused=False, tp_overlap=0.0, host_us=12.0, fp32_grads=fp32_grads, attention_share=0.75)
    new = replace(new, logit_bytes=_logit_bytes(row), sequence_parallel="dist-opt" in row.text("zero_or_fsdp"))
    if uses_feature(row, "flash") or _is_fsdp2(row):
        return [(new, 1.0)]
    was_old = 0.8 if row.text("recompute") == "full" and (row.whole("pp") or 1) > 1 else 0.2
    half = (1 - was_old) / 2
    return [(new, half), (replace(new, fp32_grads=False), half), (replace(old, fp32_grads=True), was_old)]


def _hopper_era_profile(row: Row) -> Software:
    """Return the profile of a Hopper-era framework: Megatron, or eager or compiled PyTorch.

    NVIDIA's 8-bit recipes reduce gradients in 16 bits.
    """
    sharding, compiled = row.text("zero_or_fsdp"), uses_feature(row, "compile")
    early = sharding in EAGER_SHARDING
    plain = early or sharding in ("zero1", "zero2", "none")
    if compiled is None:
        eager = uses_feature(row, "eager") or (plain and row.text("schedule") != "DualPipe")
    else:
        eager = not compiled
    native = "fsdp" in sharding and "megatron" not in sharding
    has_16_bit_grads = "pure" in row.text("precision") or (row_precision(row) == "fp8" and "dist-opt" in sharding)
    return Software(
        fused=not eager,
        fp32_grads=not has_16_bit_grads,
        host_us=12.0 if eager else 6.0,
        wide_norms=eager,
        logit_bytes=_logit_bytes(row),
        attention_share=(0.5 if eager else 0.65) if native else 1.0,
        gemm_share=EARLY_SHARE if early else 0.92,
        expert_overlap=0.85 if row.text("schedule") == "DualPipe" else 0.4,
    )


def _logit_bytes(row: Row) -> float:
    """Return the bytes per logit for the loss implementation that the run's framework uses."""
    sharding = row.text("zero_or_fsdp")
    if sharding in EAGER_SHARDING:
        return 6.0
    if "fsdp2" in sharding:
        return 12.0 if _year(row) < COMPILED_LOSS_YEAR else 4.0
    return 8.0


def row_sharding(row: Row) -> tuple[int, int]:
    """Return the ZeRO stage and group size. In a pipeline, FSDP2 keeps parameters gathered and shards only states."""
    text = row.text("zero_or_fsdp").lower()
    within = re.search(r"within (\d+)", text)
    group = int(within[1]) if within else 0
    if "fsdp2" in text and (row.whole("pp") or 1) > 1:
        return 1, group
    if "zero3" in text or ("fsdp" in text and "grad_op" not in text):
        return 3, group
    if "zero2" in text or "grad_op" in text:
        return 2, group
    return (1, group) if "zero1" in text else (0, 0)
