"""Parse and format numbers, counts, sizes, durations, link rates and fractions.

Numbers are written as in Python, such as "1.5e9" or "7_000_000", and are parsed into exact decimals. A comma is
refused, because "1,024" has two readings. A "read as" notice tells the user how a loosely written value was
interpreted. The parsers that take a `field` raise a ConfigError that names it if the text is invalid.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from decimal import Decimal, InvalidOperation
from fractions import Fraction

from trainingkit.core.errors import ConfigError

_LISTENER: ContextVar[Callable[[str], None] | None] = ContextVar("readings", default=None)


def report_reading(typed: str, meaning: object) -> None:
    """Report that `typed` was interpreted as `meaning`. This does nothing without a listener."""
    listener = _LISTENER.get()
    if listener is not None:
        listener(f"{typed}: {int(meaning) if isinstance(meaning, float) and meaning.is_integer() else meaning}")


@contextlib.contextmanager
def listen_for_readings(listener: Callable[[str], None]) -> Iterator[None]:
    """Within this context, send each distinct notice from `report_reading` to `listener`."""
    known: set[str] = set()

    def once(line: str) -> None:
        if line not in known:
            known.add(line)
            listener(line)

    token = _LISTENER.set(once)
    try:
        yield
    finally:
        _LISTENER.reset(token)


MAX_NUMBER_CHARS = 60
"""Maximum length of a number, in characters."""

_NUMBER = re.compile(r"[+-]?[0-9._]+(?:[eE][+-]?[0-9]{1,2})?")
"""A short exponent keeps exact arithmetic fast."""
_QUANTITY = re.compile(rf"({_NUMBER.pattern})\s*([^0-9]*)")


def parse_number(text: str) -> Decimal | None:
    """Parse a number, or return None if `text` is not one."""
    text = text.strip()
    if len(text) > MAX_NUMBER_CHARS or not _NUMBER.fullmatch(text):
        return None
    try:
        return Decimal(text)
    except InvalidOperation:
        return None


def split_quantity(text: str) -> tuple[Decimal, str] | None:
    """Split '2.5 GB/s' into (2.5, 'GB/s'). Return None unless the text starts with its only number."""
    match = _QUANTITY.fullmatch(text.strip()) if len(text) <= 4 * MAX_NUMBER_CHARS else None
    number = parse_number(match[1]) if match else None
    return None if match is None or number is None else (number, match[2])


def comma_advice(value: object) -> str | None:
    """Return the next step for a refused value that starts with a number which has a comma, or else None."""
    if isinstance(value, str) and re.match(r"\s*[+-]?[0-9][0-9.]*,[0-9]", value):
        return "Write the number without a comma, as in 1024 or 2.5."
    return None


_SPELLED_PREFIXES = {"kilo": "k", "mega": "m", "giga": "g", "tera": "t"}
_COUNTS = {"": 1, "k": 10**3, "thousand": 10**3, "m": 10**6, "million": 10**6}
_COUNTS |= {"b": 10**9, "bn": 10**9, "g": 10**9, "billion": 10**9, "t": 10**12, "trillion": 10**12}
_COUNTED = re.compile(r"\s*(param(eter)?|token|sample|step)s?$", re.IGNORECASE)
_SECONDS = {
    **dict.fromkeys(("ns", "nsec", "nanosecond"), Fraction(1, 10**9)),
    **dict.fromkeys(("us", "\u00b5s", "\u03bcs", "usec", "microsecond"), Fraction(1, 10**6)),
    **dict.fromkeys(("ms", "msec", "millisecond"), Fraction(1, 10**3)),
    **dict.fromkeys(("", "s", "sec", "second"), Fraction(1)),
    **dict.fromkeys(("m", "min", "minute"), Fraction(60)),
    **dict.fromkeys(("h", "hr", "hour"), Fraction(3600)),
    **dict.fromkeys(("d", "day"), Fraction(86400)),
    **dict.fromkeys(("w", "week"), Fraction(604800)),
}
_CLOCK = re.compile(r"(?:([0-9]+)-)?([0-9]{1,3}):([0-5][0-9]):([0-5][0-9])")
_DURATION_PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([a-z]+)[\s,]*")
_DOCUMENTED = re.compile(r"[0-9.]+(e[+-]?[0-9]+)?\s*([kmgt]?i?b|us|ms|s|min|h|[kmg]?bit(/s)?)?", re.IGNORECASE)
_RATE = re.compile(
    r"(?P<prefix>[kmgt]i?|kilo|mega|giga|tera)?\s*(?P<what>bits?|bytes?|be|b(?=p?s?$|\W)|)\s*(?P<per>ps|/\s*s(ec(ond)?)?|"
    r"per\s+second|)(\s*ethernet)?",
    re.IGNORECASE,
)


def format_bytes(n_bytes: float) -> str:
    """Format a size in decimal units with three digits, such as '65.1 MB'."""
    scaled = _format_scaled(n_bytes, (("TB", 10**12), ("GB", 10**9), ("MB", 10**6), ("kB", 10**3)))
    return scaled or f"{n_bytes:.0f} B"


def format_seconds(seconds: float) -> str:
    """Format a duration, such as '350 us', '7.5 s' or '2 h 05 min'."""
    if _round_3_digits(seconds) < 60:
        return _format_scaled(seconds, (("s", 1.0), ("ms", 1e-3))) or f"{seconds * 1e6:.0f} us"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    return f"{minutes // 60} h {minutes % 60:02d} min"


def format_rate(bytes_per_s: float) -> str:
    """Format a rate in Mbit/s or Gbit/s.

    >>> format_rate(12.5e6), format_rate(5.8e9)
    ('100 Mbit/s', '46.4 Gbit/s')
    """
    rate = bytes_per_s * 8e-6
    return f"{rate:.3g} Mbit/s" if rate < 999.5 else f"{rate / 1000:.3g} Gbit/s"


def format_names(names: Sequence[str], shown: int) -> str:
    """List the first names and count the rest, as in "a, b and 3 more"."""
    return ", ".join(names[:shown]) + (f" and {len(names) - shown} more" if len(names) > shown else "")


def format_plural(count: int, noun: str) -> str:
    """Format a count with its noun, as in '1 worker' or '2 workers'."""
    return f"{count} {noun}{'s' * (count != 1)}"


def format_count(count: float) -> str:
    """Format a count, such as '5 M', '12.3 k' or '950'."""
    scaled = _format_scaled(count, (("T", 10**12), ("B", 10**9), ("M", 10**6), ("k", 10**3)))
    return scaled or f"{count:.3g}"


def _format_scaled(value: float, units: tuple[tuple[str, float], ...]) -> str | None:
    """Format `value` in the largest unit in which it rounds to at least 1, so that 999_999 becomes '1 M'."""
    for unit, size in units:
        shown = _round_3_digits(value / size)
        if abs(shown) >= 1:
            return f"{shown:.15g} {unit}"
    return None


def _round_3_digits(value: float) -> float:
    return float(f"{value:.3g}")


def parse_count(text: str, *, field: str) -> float:
    """Parse a count such as '7B', '1.5 billion' or '1e9 tokens'."""
    expected = "a number, for example '350M', '7B' or '7e9'"
    value = _parse_quantity(_COUNTED.sub("", text.strip()), _count_unit, field, expected, "k, M, B (billion), T")
    return value if re.fullmatch(r"[0-9.]+[kMT]", text) else _report_if_unusual(text, field, value, format_count)


def parse_bytes(text: str, *, field: str) -> int:
    """Parse a size such as '2 MB', '512KiB', '64M' or '100' into bytes."""
    units = "B, kB, MB, GB, TB, KiB, MiB, GiB, TiB"
    n_bytes = _parse_quantity(text, _byte_unit, field, "bytes, for example '2 MB'", units)
    return round(_report_if_unusual(text, field, n_bytes, format_bytes))


def parse_device_gib(text: str, *, field: str) -> float:
    """Parse GPU memory into GiB. '80GB' means 80 GiB, as it does in product names."""
    return parse_bytes(re.sub(r"(?i)([gmt])i?b?$", r"\1iB", text.strip()), field=field) / 2**30


def parse_seconds(text: str, *, field: str) -> float:
    """Parse a duration such as '20ms', '5 minutes', '1h30m' or SLURM's '2-12:00:00' into seconds."""
    duration_s = _parse_compound_duration(text.strip().lower())
    if duration_s is None:
        duration_s = float(
            _parse_quantity(text, _time_unit, field, "a time, for example '20ms' or '5min'", "us, ms, s, min, h, d")
        )
    return _report_if_unusual(text, field, duration_s, format_seconds)


def parse_rate(text: str, *, field: str) -> float:
    """Parse a link rate such as '100mbit', '10Gbps', '25GbE' or '1.25 GB/s' into bits per second."""
    rate_bps = _parse_quantity(
        text,
        _rate_unit,
        field,
        "a rate, for example '100mbit' or '2.5 gbit/s'",
        "",
        problem="This is not a valid link rate.",
        next_step="Use the unit kbit, mbit or gbit. (`mbps` is ambiguous: tc reads it as megabytes.)",
    )
    return _report_if_unusual(text, field, rate_bps, lambda value: f"{value / 1e6:,.15g} Mbit/s")


def parse_share(text: str, *, field: str) -> float:
    """Parse a fraction such as '1%', '0.01', '1 percent' or '1/100'."""
    numerator, slash, rest = text.partition("/")
    quantity = split_quantity(numerator)
    denominator = parse_number(rest) if slash else None
    if quantity is None or quantity[1].lower() not in ("", "%", "percent", "per cent") or (slash and not denominator):
        raise ConfigError(
            "This is not a valid fraction.",
            field=field,
            found=repr(text),
            expected="for example '1%' or '0.01'",
            next_step=comma_advice(text) or "Write a decimal number or a percentage.",
        )
    return float(quantity[0] / (denominator or 1) / (100 if quantity[1] else 1))


def _parse_quantity(
    text: str,
    unit_of: Callable[[str], Fraction | int | None],
    field: str,
    expected: str,
    units: str,
    *,
    problem: str = "This is not a valid quantity.",
    next_step: str | None = None,
) -> float:
    """Multiply the number in `text` by its unit. Integer results are exact."""
    quantity = split_quantity(text)
    size = unit_of(quantity[1]) if quantity else None
    if quantity is None or size is None or quantity[0] < 0:
        next_step = comma_advice(text) or next_step or f"Use a number and one of these units: {units}."
        raise ConfigError(problem, field=field, found=repr(text), expected=expected, next_step=next_step)
    value = Fraction(quantity[0]) * size
    return int(value) if value.denominator == 1 else float(value)


def _report_if_unusual(text: str, field: str, value: float, format_value: Callable[[float], str]) -> float:
    """Return the value, with a "Read as" notice if the option used an undocumented spelling."""
    if field.startswith("--") and not _DOCUMENTED.fullmatch(text.strip()):
        report_reading(f"{field} {text!r}", format_value(value))
    return value


def _count_unit(unit: str) -> int | None:
    unit = unit.lower()
    return _COUNTS.get(unit, _COUNTS.get(unit.removesuffix("s")) if len(unit) > 3 else None)


def _time_unit(unit: str) -> Fraction | None:
    unit = unit.lower().rstrip(".")
    return _SECONDS.get(unit, _SECONDS.get(unit.removesuffix("s")) if len(unit) > 2 else None)


def _byte_unit(unit: str) -> int | None:
    """Return the bytes in a unit such as 'MB', 'MiB' or 'M'.

    `ByteSize` gets only the unit, because it reads '1,5GB' as 1, and rounds '8.2GB' down.
    """
    from pydantic import ByteSize, TypeAdapter, ValidationError  # Commands that only format start faster without it.

    if not re.fullmatch(r"[A-Za-z]*", unit):
        return None
    try:
        return TypeAdapter(ByteSize).validate_python(f"1 {unit.lower().removesuffix('b')}b")
    except ValidationError:
        return None


def _parse_compound_duration(text: str) -> float | None:
    """Parse a compound duration such as '1h30m' or '1-12:00:00' into seconds, or return None."""
    clock = _CLOCK.fullmatch(text)
    if clock:
        days, hours, minutes, seconds = (int(part or 0) for part in clock.groups())
        return float(((days * 24 + hours) * 60 + minutes) * 60 + seconds)
    parts = _DURATION_PART.findall(text) if len(text) <= MAX_NUMBER_CHARS else []
    if len(parts) < 2 or _DURATION_PART.sub("", text):
        return None
    sizes = [_time_unit(unit) or Fraction(0) for _, unit in parts]
    if 0 in sizes or sorted(set(sizes), reverse=True) != sizes:
        return None
    return float(sum(Fraction(parse_number(part[0]) or 0) * size for part, size in zip(parts, sizes, strict=True)))


def _rate_unit(unit: str) -> int | None:
    """Return the bits per second of a unit such as 'Gbps', or None if it could mean bits or bytes."""
    match = _RATE.fullmatch(unit)
    if match is None or not unit:
        return None
    prefix = (match["prefix"] or "").lower()
    prefix = _SPELLED_PREFIXES.get(prefix, prefix)
    size = _byte_unit(prefix)
    assert size is not None
    what, per = match["what"], match["per"]
    if what == "b" and prefix and unit == unit.lower() and unit != "gbps":
        return None
    if what.lower() in ("byte", "bytes") or what == "B":
        return 8 * size if per else None
    return size if what or prefix else None
