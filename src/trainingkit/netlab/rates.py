"""Parse and format link rates such as "100mbit", "10Gbps", "1.25 GB/s" and "unshaped".

Rates are wire rates in decimal units: 1 Mbit/s = 1e6 bit/s. `None` stands for a link without a rate limit.
"""

from __future__ import annotations

from trainingkit.core import units
from trainingkit.core.errors import ConfigError

UNSHAPED = "unshaped"
LOWEST_BPS = 10_000
"""Below this a single frame takes longer than a second, and TCP does not start."""


def parse_rate(text: str, *, field: str) -> int | None:
    """Return the rate in bits per second, or None for "unshaped".

    Raises:
        ConfigError: If the text is not a rate, has an unknown unit, or is below `LOWEST_BPS`.
    """
    if text.strip().lower() == UNSHAPED:
        return None
    rate_bps = round(units.parse_rate(text, field=field))
    if rate_bps < LOWEST_BPS:
        raise ConfigError(
            "This link is too slow for TCP.",
            field=field,
            found=repr(text),
            expected="10kbit or more",
            next_step="Raise it.",
        )
    return rate_bps


def format_rate(rate_bps: float | None) -> str:
    """Format a rate, for example 25_000_000 as '25 Mbit/s' and None as 'unshaped'."""
    if rate_bps is None:
        return UNSHAPED
    for unit, size in (("Gbit/s", 10**9), ("Mbit/s", 10**6), ("kbit/s", 10**3)):
        if rate_bps >= size:
            return f"{rate_bps / size:.4g} {unit}"
    return f"{rate_bps:.0f} bit/s"
