"""Describes the structures that the current code stores, so that a test can notice a change."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import safe_open

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.host_files import SavedHost
from loscar_cli.hosts.remote.messages import JobSpec
from loscar_cli.hosts.remote.workspace import Manifest, Workspace
from loscar_cli.launch.job_state import JobState
from loscar_cli.launch.run_history import StoredHistory
from loscar_cli.run_dir.training_records import TrainingRecord
from loscar_cli.runs.known_hosts import KnownHost
from loscar_core.project.script_report import FailureRecord
from loscar_core.server.status import RunStatus
from loscar_proto._generated import parameter_server_pb2 as pb

SUMMARY_SCHEMA = Path(__file__).parents[2] / "deploy/loscar_cli/schemas/summary.schema.json"


def describe_types() -> dict[str, Any]:
    """Return the fields and types of the JSON files and of a checkpoint's state, and the paths of a workspace."""
    types = StoredHistory, FleetRecord, SavedHost, RunStatus, JobSpec, JobState, Manifest, FailureRecord
    types += KnownHost, TrainingRecord
    schemas = msgspec.json.schema_components(types)[1] | {"summary.json": json.loads(SUMMARY_SCHEMA.read_bytes())}
    paths = sorted(str(path) for path in vars(Workspace(Path())).values() if isinstance(path, Path))
    return {**_without_prose(schemas), **_describe_message(pb.SavedState.DESCRIPTOR), "workspace": paths}


def _without_prose(schema: Any) -> Any:
    if isinstance(schema, list):
        return list(map(_without_prose, schema))
    if not isinstance(schema, dict):
        return schema
    is_prose = {key: key in ("title", "description") and isinstance(value, str) for key, value in schema.items()}
    return {key: _without_prose(value) for key, value in schema.items() if not is_prose[key]}


def _describe_message(message: Any) -> dict[str, Any]:
    described = {message.full_name: [f"{field.number} {field.name} {field.type}" for field in message.fields]}
    for field in message.fields:
        if field.message_type is not None:
            described |= _describe_message(field.message_type)
    return described


def describe_paused_run(run_dir: Path) -> list[str]:
    """Return the names of the files from which a run continues, and the parts of those that have no declared type."""
    parts = set()
    for path in run_dir.rglob("*"):
        name = re.sub(r"(?<=-)(before-)?[0-9a-f]+\b", "N", path.relative_to(run_dir).as_posix())
        if path.suffix == ".pt":
            value = torch.load(path)
            parts.add(f"{name}: {[*value] if isinstance(value, dict) else [type(part).__name__ for part in value]}")
        elif path.suffix == ".safetensors":
            with safe_open(path, "numpy") as file:
                parts.add(f"{name}: {sorted({*file.keys(), *file.metadata()} - {'residual'})}")
        elif path.name == "used-files.jsonl":
            parts |= {f"{name}: {entry}" for entry in re.findall(r'.*"(?:train|epoch-0)\..*', path.read_text())}
        # The other files depend on the timing, or are only for the user.
        elif not re.search(r"^logs|report\.html|/(alive-|stopped-|files/)", name):
            parts.add(name)
    return sorted(parts)
