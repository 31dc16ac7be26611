"""The JSON Schema of a run's status, derived from its dataclasses."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import msgspec

from loscar_core.server import status
from loscar_core.server.status import RunStatus

_STATUS_TYPES = (
    RunStatus,
    status.MemberStatus,
    status.ShareStatus,
    status.HostStatus,
    status.DepartureStatus,
    status.RejectionStatus,
)


def build_json_schema() -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of the output of `to_json`."""
    schema = msgspec.json.schema(RunStatus)
    for status_type in _STATUS_TYPES:
        definition = schema["$defs"][status_type.__name__]
        definition["required"] = list(definition["properties"])
        for field in fields(status_type):
            definition["properties"][field.name]["description"] = field.metadata["text"]
    return schema
