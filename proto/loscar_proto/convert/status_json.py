"""A run's status as JSON: the answer to a status call, what `loscar status --json` prints, a line of metrics.jsonl."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import msgspec

from loscar_core.errors import MalformedMessageError
from loscar_core.server import status
from loscar_core.server.status import RunStatus

_PARTS = (RunStatus, status.MemberStatus, status.DepartureStatus, status.RejectionStatus, status.AllReduceStatus)


def to_json(run_status: RunStatus) -> str:
    """One line; numbers that are not finite are null, since JSON does not have them."""
    return msgspec.json.encode(run_status).decode()


def from_json(text: str | bytes) -> RunStatus:
    """Fields that are missing have their defaults, and unknown ones are left out: the server may be of another release.

    Raises:
        MalformedMessageError: it is no status.
    """
    try:
        return msgspec.json.decode(text, type=RunStatus)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"a status cannot be read: {error}") from None


def build_json_schema() -> dict[str, Any]:
    """A JSON Schema, draft 2020-12, of what `to_json` writes."""
    found = msgspec.json.schema(RunStatus)
    for part in _PARTS:
        described = found["$defs"][part.__name__]
        described["required"] = list(described["properties"])
        for each in fields(part):
            described["properties"][each.name]["description"] = each.metadata["text"]
    return found
