"""Converts a run's status to and from JSON, for the `Status` call, `loscar status --json` and metrics.jsonl."""

from __future__ import annotations

import msgspec

from loscar_core.errors import MalformedMessageError
from loscar_core.server.status import RunStatus


def to_json(run_status: RunStatus) -> str:
    """Return the status as one line of JSON. NaN and infinity become null."""
    return msgspec.json.encode(run_status).decode()


def from_json(text: str | bytes) -> RunStatus:
    """Parse a status. Missing fields get defaults and unknown fields are ignored, since releases may differ.

    Raises:
        MalformedMessageError: The text is not a valid status.
    """
    try:
        return msgspec.json.decode(text, type=RunStatus)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"invalid status JSON: {error}") from None
