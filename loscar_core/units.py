"""Parses and formats durations, counts, sizes and rates, such as `15ms`, `124M`, `20GB` and `20mbit`."""

from __future__ import annotations

import math
import re
from decimal import Decimal

from loscar_core.errors import ConfigError

MIN_BANDWIDTH_LIMIT = 4000.0
"""Lowest `--max-bandwidth` in bytes per second. Below it, single messages would outlast the timeouts."""

_NUMBER = re.compile(r"([-+]?(?:\d[\d_]*\.?\d*|\.\d+)(?:e[-+]?\d{1,3})?)\s*([a-z/]*)", re.ASCII | re.IGNORECASE)

# Units are matched case-insensitively.
_PREFIXES = {letter: Decimal(1000) ** i for i, letter in enumerate(("", "k", "m", "g", "t"))}
_MINUTE, _HOUR = Decimal(60), Decimal(3600)
_DURATIONS = {"": Decimal(1), "s": Decimal(1), "ms": Decimal("1e-3"), "us": Decimal("1e-6")}
_DURATIONS |= {"m": _MINUTE, "min": _MINUTE, "h": _HOUR, "d": 24 * _HOUR}
_COUNTS = {**_PREFIXES, "b": Decimal(10**9)}
_SIZES = {f"{prefix}{unit}": factor for prefix, factor in _PREFIXES.items() for unit in ("", "b")}
_SIZES |= {f"{prefix}ib": Decimal(1024) ** i for i, prefix in enumerate("kmgt", 1)}
_RATES = {f"{prefix}bit{per_s}": factor / 8 for prefix, factor in _PREFIXES.items() for per_s in ("", "/s")}
# `mb/s` and `mbps` are rejected, because they mean bits in some tools and bytes in others.
_RATES |= {f"{prefix}B/s": _PREFIXES[prefix.lower()] for prefix in ("", "k", "K", "M", "G")}


def _parse_quantity(what: str, text: str, units: dict[str, Decimal], expected: str) -> Decimal:
    match = _NUMBER.fullmatch(text.strip())
    if not match or not (unit := units.get(match[2], units.get(match[2].lower()))):
        raise ConfigError(f"{what} must be {expected}, got {text!r}")
    return Decimal(match[1]) * unit


def read_duration(what: str, text: str) -> float:
    """Parse a duration such as `15ms` into seconds, the default unit. Raise ConfigError, naming `what`, if invalid."""
    return float(_parse_quantity(what, text, _DURATIONS, "a duration such as 15ms (units: us, ms, s, m, h or d)"))


def read_count(what: str, text: str) -> Decimal:
    """Parse a count such as `1e6`, `124M` or `7B`. The caller must check that the result is an integer."""
    return _parse_quantity(what, text, _COUNTS, "an integer")


def read_size(what: str, text: str) -> Decimal:
    """Parse a size such as `20GB` or `16MiB` into bytes. Raise ConfigError, naming `what`, if it is invalid."""
    return _parse_quantity(what, text, _SIZES, "a number of bytes such as 20GB")


def read_rate(what: str, text: str) -> float:
    """Parse a rate such as `20mbit` or `2MB/s` into bytes per second. Raise ConfigError, naming `what`, if invalid."""
    units = "bit, kbit, mbit or gbit, or B/s, kB/s, MB/s or GB/s"
    return float(_parse_quantity(what, text, _RATES, f"a rate such as 20mbit (units: {units})"))


def parse_bandwidth_limit(limit: str | float) -> float:
    """Convert a rate such as `20mbit`, or a number of bytes per second, into bytes per second.

    Raises:
        ConfigError: If the text is not a rate, or the limit is not finite or is below `MIN_BANDWIDTH_LIMIT`.
    """
    if isinstance(limit, str):
        bytes_per_s, given = read_rate("a bandwidth limit", limit), repr(limit)
    else:
        bytes_per_s, given = float(limit), f"{limit} bytes per second"
    if not MIN_BANDWIDTH_LIMIT <= bytes_per_s < math.inf:
        raise ConfigError(
            f"a bandwidth limit must be finite and at least {write_rate(MIN_BANDWIDTH_LIMIT)}, got {given}"
        )
    return bytes_per_s


def _format_exactly(amount: float, units: dict[str, Decimal], names: tuple[str, ...]) -> str:
    """Format an amount without rounding, in the first of the units `names` in which it is at least 1."""
    exact = Decimal(repr(abs(float(amount))))
    unit = next((name for name in names if exact >= units[name]), names[-1] if exact else names[0])
    return f"{(exact / units[unit]).normalize():f}{unit}"


def write_duration(seconds: float) -> str:
    """Format a duration without rounding, so that `read_duration` parses it back."""
    return _format_exactly(seconds, _DURATIONS, ("s", "ms", "us"))


def write_count(number: int) -> str:
    """Format a count without rounding, with a decimal prefix if it is a multiple of one: `64G`, but `4096`."""
    name = next((n for n in "GMk" if number and number % int(_PREFIXES[n.lower()]) == 0), "")
    return f"{number // int(_PREFIXES[name.lower()])}{name}"


def write_rate(bytes_per_s: float) -> str:
    """Format a rate in bits per second without rounding, so that `read_rate` parses it back."""
    return _format_exactly(bytes_per_s, _RATES, ("gbit", "mbit", "kbit", "bit"))


def format_duration(seconds: float) -> str:
    """Format a duration for display, rounded to about three digits: `1.5 s`."""
    scales = ((1.0, "ms", 1e-3), (120.0, "s", 1.0), (7200.0, "min", 60.0), (math.inf, "h", 3600.0))
    unit, value = next((unit, seconds / unit_s) for limit_s, unit, unit_s in scales if seconds < limit_s)
    return f"{value:.3g} {unit}" if value < 100 else f"{value:.0f} {unit}"


def format_estimate(seconds: float) -> str:
    """Format a duration without the digits that an estimate cannot support."""
    if seconds < 120:
        return f"{seconds:.0f} s" if seconds >= 1 else f"{seconds:.1f} s"
    return f"{seconds / 60:.{int(seconds < 600)}f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def format_bytes(count: float) -> str:
    """Format a number of bytes for display: `1.2 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 1000:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def format_rate(bytes_per_s: float) -> str:
    """Format a rate for display, in bits per second: `40.8 Mbit/s`."""
    rate = 8 * bytes_per_s
    return f"{rate / 1e6:.3g} Mbit/s" if rate >= 1e5 else f"{rate / 1e3:.3g} kbit/s"


def ceil_div(numerator: int, denominator: int) -> int:
    """Divide two integers and round up."""
    return -(-numerator // denominator)
