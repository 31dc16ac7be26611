"""Writes strict JSON: unlike Python's `json`, without NaN and infinities."""

from __future__ import annotations

from typing import Any


def dumps(value: Any, indent: int = 0) -> str:
    """Like `json.dumps`, but writes null for numbers that are not finite."""
    import msgspec  # imported late to keep `loscar --help` fast

    return msgspec.json.format(msgspec.json.encode(value, enc_hook=_plain), indent=indent).decode()


def print_json(value: Any) -> None:
    print(dumps(value), flush=True)


def _plain(value: Any) -> Any:
    """Convert NumPy's numbers, and subclasses of str such as an option's default."""
    return str(value) if isinstance(value, str) else float(value)
