"""Find rows that cannot be predicted because values are missing, impossible or not modeled."""

from __future__ import annotations

import math

from trainingkit.core.errors import ConfigError
from trainingkit.planner.cluster import gpu_named
from trainingkit.planner.score.cells import UNREADABLE
from trainingkit.planner.score.features import invalid_feature
from trainingkit.planner.score.rows import Row
from trainingkit.planner.score.software import PRECISIONS, precision_of

SCHEDULE_NAMES = {"": "1f1b", "none": "1f1b", "1f1b": "1f1b", "interleaved-1f1b": "interleaved", "dualpipe": "zb-h1"}
SCHEDULE_NAMES |= {"zero-bubble": "zb-h1", "zero-bubble-1p (zbb)": "zb-h1", "zb-v": "zb-v"}
POSITIVE = (
    *("n_gpus", "gpus_per_node", "seq_len", "global_batch", "micro_batch", "tp", "pp", "dp", "cp", "ep"),
    *("virtual_pp", "step_time_s", "tokens_per_s_per_gpu", "samples_per_s_per_gpu", "inter_node_gbps"),
)
"""Columns that are empty or hold a number above zero."""
RECOMPUTES = ("", "none", "selective", "full")


def exclusion_reason(row: Row) -> str:
    """Return the reason for excluding a row, or "" if it is usable."""
    return (
        row.text(UNREADABLE)
        or _invalid_number(row)
        or _unsupported_setting(row)
        or invalid_feature(row)
        or _missing_value(row)
        or _contradiction(row)
    )


def replicas(row: Row) -> int:
    """Return the data-parallel degree, as stated or derived from the other degrees, or 0 if it is unknown."""
    stated = row.whole("dp")
    if stated:
        return stated
    others = math.prod(row.whole(column) or 1 for column in ("tp", "pp", "cp"))
    devices = row.whole("n_gpus") or 0
    return devices // others if devices % others == 0 else 0


def _invalid_number(row: Row) -> str:
    for column in POSITIVE:
        value = row.number(column)
        if row.text(column) and (value is None or value <= 0):
            return f"{column} is {row.text(column)!r}, not a positive number"
    return ""


def _unsupported_setting(row: Row) -> str:
    if "offload" in row.text("zero_or_fsdp"):
        return "CPU offloading is not modelled"
    precision = row.text("precision").lower().removeprefix("mx")
    if precision and not precision.startswith(PRECISIONS):
        return f"precision {row.text('precision')} is not known"
    if row.text("recompute").rstrip("?") not in RECOMPUTES:
        return f"recompute {row.text('recompute')} is not known"
    if row.text("schedule").lower().rstrip("?") not in SCHEDULE_NAMES:
        return f"schedule {row.text('schedule')} is not modelled"
    return ""


def _missing_value(row: Row) -> str:
    if not (row.whole("tp") and row.whole("pp") and replicas(row)):
        return "parallel degrees are missing"
    return "" if row.whole("global_batch") else "global batch is missing"


def _contradiction(row: Row) -> str:
    devices, degrees = row.whole("n_gpus"), [row.whole(column) or 1 for column in ("tp", "pp", "cp")]
    if devices and math.prod((*degrees, replicas(row))) != devices:
        return f"its degrees do not multiply to {devices} devices"
    return "its measured rate is above the device's data sheet" if _exceeds_peak_flops(row) else ""


def _exceeds_peak_flops(row: Row) -> bool:
    """Return whether the row implies more than the GPU's peak FLOP/s, which means that one of its values is wrong."""
    rate = row.number("tflops_6nd")
    try:
        return rate is not None and rate * 1e12 > gpu_named(row.text("gpu")).peak_rate(precision_of(row))
    except ConfigError:
        return False
