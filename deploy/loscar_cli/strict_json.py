"""Writes standard-compliant JSON, which has no NaN or infinity (unlike the output of Python's `json`)."""

from __future__ import annotations

import json
import re
from typing import Any


def dumps(value: Any, indent: int = 0) -> str:
    """Serialize `value` to JSON, writing null for non-finite numbers."""
    import msgspec  # Imported here to keep `loscar --help` fast

    return msgspec.json.format(msgspec.json.encode(value, enc_hook=_to_builtin), indent=indent).decode()


def print_json(value: Any) -> None:
    print_json_text(dumps(value))


def print_json_text(text: str) -> None:
    """Print serialized JSON in ASCII, so that it is valid even if the stream is not UTF-8, like a pipe on Windows."""
    print(re.sub(r"[^\x00-\x7f]+", lambda match: json.dumps(match[0])[1:-1], text), flush=True)


def _to_builtin(value: Any) -> Any:
    """Convert a NumPy scalar to float, or a subclass of str (such as `options.DefaultOptionValue`) to str."""
    return str(value) if isinstance(value, str) else float(value)
