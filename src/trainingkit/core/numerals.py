"""Parse numbers such as "7,000,000", "1.5e9", "2,5", "1'000" and "10 000" into exact decimals."""

from __future__ import annotations

import re
from decimal import Decimal

MAX_NUMBER_CHARS = 60
"""Maximum length of a number, in characters."""

_PLAIN = str.maketrans(
    {"\u2212": "-", "\u2019": "'", "\u00b5": "u", "\u03bc": "u"}
    | dict.fromkeys("\u00a0\u2007\u2009\u202f\t", " ")
    | {chr(0xFF10 + digit): str(digit) for digit in range(10)}
)
_PARTS = re.compile(r"([+-]?)([0-9.,' _]*[0-9][.,]?)(?:[eE]([+-]?[0-9]{1,2}))?")
_GROUPED = re.compile(r"[0-9]{1,3}(?:(?P<by>[,.' _])[0-9]{3})(?:(?P=by)[0-9]{3})*|[0-9]{1,2}(?:,[0-9]{2})+,[0-9]{3}")
_QUANTITY = re.compile(r"([+-]?[0-9.,'][0-9.,' _]*(?:[eE][+-]?[0-9]+)?)\s*([^0-9]*)")


def plain_text(text: str) -> str:
    """Replace typographic signs and spaces with ASCII, and collapse repeated spaces."""
    return re.sub("  +", " ", text.translate(_PLAIN)).strip()


def parse_number(text: str, *, decimal: str = ".") -> Decimal | None:
    """Parse a number, or return None if `text` is not one.

    Thousands may be separated by commas, dots, apostrophes, spaces or underscores. If both a comma and a dot occur, the
    last is the decimal separator. A single comma is a decimal separator unless exactly three digits follow it.

    Args:
        decimal: The decimal separator to assume for ambiguous numbers such as "1,024" and "1.024".
    """
    text = plain_text(text)
    match = _PARTS.fullmatch(text) if len(text) <= MAX_NUMBER_CHARS else None
    if match is None:
        return None
    sign, mantissa, exponent = match.groups(default="")
    whole, fraction = _split(mantissa, decimal)
    if whole and not whole.isdecimal():
        if _GROUPED.fullmatch(whole) is None:
            return None
        whole = re.sub(r"[^0-9]", "", whole)
    if not (whole or fraction) or (fraction and not fraction.isdecimal()):
        return None
    return Decimal(f"{sign}{whole or 0}.{fraction or 0}e{exponent or 0}")


def split_quantity(text: str) -> tuple[Decimal, str] | None:
    """Split '2,5 GB/s' into (2.5, 'GB/s'). Return None unless the text starts with its only number."""
    text = plain_text(text)
    match = _QUANTITY.fullmatch(text) if len(text) <= 4 * MAX_NUMBER_CHARS else None
    number = parse_number(match[1]) if match else None
    return None if match is None or number is None else (number, match[2].strip())


def _split(mantissa: str, decimal: str) -> tuple[str, str]:
    """Split a number at its decimal separator."""
    last = max(mantissa.rfind(","), mantissa.rfind("."))
    if last < 0:
        return mantissa, ""
    sign, before, after = mantissa[last], mantissa[:last], mantissa[last + 1 :]
    if sign in before:
        return mantissa, ""
    if {",", "."} <= set(mantissa) or sign == decimal:
        return before, after
    groups = decimal == "," or sign == ","
    ambiguous = len(after) == 3 and re.fullmatch(r"[1-9][0-9]{0,2}", before) is not None
    return (mantissa, "") if groups and ambiguous else (before, after)
