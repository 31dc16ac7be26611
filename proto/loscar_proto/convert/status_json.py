"""Converts a run's status to and from JSON, for the `Status` call, `loscar status --json` and metrics.jsonl."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import msgspec

from loscar_core.errors import MalformedMessageError
from loscar_core.server import status
from loscar_core.server.status import RunStatus

_STATUS_TYPES = (
    RunStatus,
    status.MemberStatus,
    status.ShareStatus,
    status.DepartureStatus,
    status.RejectionStatus,
    status.AllReduceStatus,
)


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


def build_json_schema() -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of the output of `to_json`."""
    schema = msgspec.json.schema(RunStatus)
    for status_type in _STATUS_TYPES:
        definition = schema["$defs"][status_type.__name__]
        definition["required"] = list(definition["properties"])
        for field in fields(status_type):
            definition["properties"][field.name]["description"] = field.metadata["text"]
    return schema
