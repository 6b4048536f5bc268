"""Normalize alternative spellings and units in a cluster file, such as `hosts`, "400 Gbit/s" and BF16."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from trainingkit.core.choices import match_choice, nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import (
    parse_count,
    parse_device_gib,
    parse_number,
    parse_rate,
    parse_seconds,
    report_reading,
)
from trainingkit.planner.cluster.gpu import WIDER

SAME_KEY = {"hosts": "nodes", "num_nodes": "nodes", "n_nodes": "nodes", "machines": "nodes", "gpu_type": "gpu"}
SAME_KEY |= dict.fromkeys(("gpus_per_node", "devices_per_node", "gpus_per_host", "devices_per_host"), "per_node")
PRECISIONS = (*WIDER, "fp32")
_CURRENCY = re.compile(r"[$\u20ac\u00a3]|\b(?:usd|eur|gbp)\b|/\s*h(?:our|r)?\b|per hour", re.IGNORECASE)

Reader = Callable[[str, str], float]


def _rate(scale: float) -> Reader:
    return lambda text, field: parse_rate(text, field=field) / scale


def _price(text: str, field: str) -> float:
    return parse_count(_CURRENCY.sub(" ", text), field=field)


READERS: dict[str, Reader] = {
    "node_gbit": _rate(1e9),
    "far_gbit": _rate(1e9),
    "near_gbps": _rate(8e9),
    "memory_gbps": _rate(8e9),
    "memory_gib": lambda text, field: parse_device_gib(text, field=field),
    "latency_us": lambda text, field: 1e6 * parse_seconds(text, field=field),
    "near_latency_us": lambda text, field: 1e6 * parse_seconds(text, field=field),
    "host_us": lambda text, field: 1e6 * parse_seconds(text, field=field),
    "price_per_gpu_hour": _price,
    **dict.fromkeys(("nodes", "per_node", "island", "units"), lambda text, field: parse_count(text, field=field)),
}
"""For each key, a parser that converts a quantity with a unit to the key's own unit."""


def plain_values(table: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return the table with canonical keys and with quantities converted to numbers.

    Raises:
        ConfigError: If a quantity cannot be parsed or a key is given twice.
    """
    found: dict[str, Any] = {}
    for typed, value in table.items():
        plain = re.sub(r"[\s-]", "_", typed.strip().lower())
        key = SAME_KEY.get(plain, plain)
        if key in found:
            raise ConfigError(
                "A setting is given twice.",
                field=f"{field}.{key}",
                found=repr(typed),
                expected="each setting once",
                next_step="Remove one of them.",
            )
        if key != plain:
            report_reading(typed, key)
        found[key] = _value(key, value, f"{field}.{typed}")
    return found


def _value(key: str, value: Any, field: str) -> Any:
    if isinstance(value, str) and key in READERS:
        number = parse_number(value)
        read = float(number) if number is not None else READERS[key](value, field)
        if number is None:
            report_reading(f'{key} = "{value}"', f"{read:g}")
        return int(read) if read == int(read) and key in ("nodes", "per_node", "island", "units") else read
    if isinstance(value, Mapping) and key in ("peak", "achievable"):
        return {_precision(name, field): _teraflops(rate, f"{field}.{name}") for name, rate in value.items()}
    return value


def _precision(name: str, field: str) -> str:
    """Normalize a precision name. Unknown names are rejected because they would otherwise be ignored."""
    found = match_choice(name, PRECISIONS)
    if found is None:
        close = nearest(name.lower(), PRECISIONS)
        raise ConfigError(
            f"There is no precision called {name!r}.",
            field=field,
            found=repr(name),
            expected="one of " + ", ".join(PRECISIONS),
            next_step=f"Did you mean {close!r}?" if close else "Choose one of these.",
        )
    return found


def _teraflops(rate: Any, field: str) -> Any:
    """Parse a TFLOP/s value given as a number or a string."""
    if not isinstance(rate, str):
        return rate
    return parse_count(re.sub(r"(?i)\s*t(?:era)?flops?(?:/s)?$", "", rate), field=field)
