"""Normalize spreadsheet cells such as "8,192", "6.6 s", "ZeRO-2" and "oom", and flag those that cannot be parsed."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping

from trainingkit.core.choices import match_choice
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import (
    parse_count,
    parse_device_gib,
    parse_number,
    parse_rate,
    parse_seconds,
    split_quantity,
)

UNREADABLE = "unreadable"
"""The extra column that describes a row's first unparsable cell."""
WHOLE = (
    *("layers", "hidden", "ffn_hidden", "heads", "kv_heads", "vocab", "seq_len", "n_gpus", "gpus_per_node"),
    *("tp", "pp", "dp", "cp", "ep", "virtual_pp", "micro_batch", "global_batch"),
)
NUMBERS = ("tflops_6nd", "tokens_per_s_per_gpu", "samples_per_s_per_gpu")
MISSING = {"", "-", "--", "?", "n/a", "na", "null", "unknown", "\u2013", "\u2014"}
_WITH_UNIT: dict[str, Callable[[str, str], float]] = {
    "params_b": lambda text, field: parse_count(text, field=field) / 1e9,
    "params_active_b": lambda text, field: parse_count(text, field=field) / 1e9,
    "inter_node_gbps": lambda text, field: parse_rate(text, field=field) / 1e9,
    "step_time_s": lambda text, field: parse_seconds(text, field=field),
    "peak_mem_gib": lambda text, field: parse_device_gib(text, field=field),
}
_NOTE = re.compile(r"\s*\([^()]*\)$")
_STAGE = re.compile(r"(?:zero|stage|deepspeed)[\s_-]*(?:stage[\s_-]*)?([0-3])\b")


def plain_cells(cells: Mapping[str, str], decimal: str) -> dict[str, str]:
    """Return a row's cells in canonical form. `decimal` is the decimal separator assumed for ambiguous numbers."""
    found = {column: (text or "").strip() for column, text in cells.items()}
    for column in (*WHOLE, *NUMBERS, *_WITH_UNIT):
        text = found.get(column, "")
        if text.lower() in MISSING:
            found[column] = ""
            continue
        number = _number(column, text, decimal)
        if number is None:
            found.setdefault(UNREADABLE, f"{column} is {text!r}, which cannot be read")
        else:
            found[column] = number
    for column in ("sequence_parallel", "tp_overlap", "fp8_scaling", "fused_loss"):
        if column in found and found[column].lower() in MISSING:
            found[column] = ""
    for column, word in _WORDS.items():
        if found.get(column):
            found[column] = word(found[column])
    return found


def _number(column: str, text: str, decimal: str) -> str | None:
    """Return a cell as text that `float` can parse, or None if it is not a number."""
    try:
        value = float("" if decimal == "," and "." in text else text)  # with decimal commas, "1.024" means 1024
    except ValueError:
        parsed = _quantity(column, _NOTE.sub("", text), decimal)
        if parsed is None:
            return None
        value, text = parsed, repr(parsed)
    if column in WHOLE and math.isfinite(value) and value != int(value):
        return None
    return text


def _quantity(column: str, text: str, decimal: str) -> float | None:
    whole = parse_number(text, decimal=decimal)
    if whole is not None:
        return float(whole)
    try:
        if column in _WITH_UNIT:
            return float(_WITH_UNIT[column](text, column))
        split = split_quantity(text)
        return float(parse_count(text, field=column)) if split and column in WHOLE else None
    except ConfigError:
        return None


def _sharding(text: str) -> str:
    """Normalize a sharding mode: 'ZeRO-2', 'stage 2' and '2' become 'zero2', and FSDP modes 'fsdp(MODE)'."""
    low = text.lower()
    if low in ("0", "1", "2", "3"):
        return f"zero{low}"
    stage = _STAGE.search(low)
    if stage:
        return low[: stage.start()] + f"zero{stage[1]}" + low[stage.end() :]
    mode = re.fullmatch(r"fsdp[\s:(_-]*(full[_ ]shard|shard[_ ]grad[_ ]op)\)?", low)
    return f"fsdp({mode[1].replace(' ', '_').upper()})" if mode else text if "(" in text else low


def _precision(text: str) -> str:
    return match_choice(text, ("fp8", "bf16", "fp16", "tf32", "fp32")) or text


def _outcome(text: str) -> str:
    word = re.sub(r"[^a-z]", "", text.lower())
    return "OOM" if word in ("oom", "outofmemory", "cudaoom", "cudaoutofmemory") else text


_WORDS: dict[str, Callable[[str], str]] = {
    "zero_or_fsdp": _sharding,
    "precision": _precision,
    "recompute": lambda text: text.lower(),
    "fp8_scaling": lambda text: "" if text.lower() == "none" else text,
    "outcome": _outcome,
}
