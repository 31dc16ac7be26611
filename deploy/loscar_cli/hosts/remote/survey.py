"""Describes what all projects keep on this host, and removes parts of it. It creates and migrates no workspace."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path

from loscar_cli.hosts.remote.installation import list_gpus
from loscar_cli.hosts.remote.job import is_job_alive  # type: ignore[attr-defined,unused-ignore]  # Not on Windows.
from loscar_cli.hosts.remote.messages import HostUse, WorkspaceUse
from loscar_cli.hosts.remote.workspace import HostError, Workspace, measure_size, read_json
from loscar_proto.formats.version import find_format_problem


def survey_host(directory: Path) -> HostUse:
    """Describe the workspaces in `directory`, which need not exist."""
    workspaces = [Workspace(root) for root in sorted(directory.glob("*")) if (root / "project").is_dir()]
    device = f"{len(gpus)} x NVIDIA GPU" if (gpus := list_gpus()) else f"CPU, {os.cpu_count()} cores"
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    return HostUse(device, shutil.disk_usage(existing).free, list(map(_describe, workspaces)))


def _describe(workspace: Workspace) -> WorkspaceUse:
    root, device = workspace.root, ""
    with suppress(HostError):
        device = read_json(workspace.environment / "device.json", [""])[0]
    runs = list(filter(Path.is_dir, [*workspace.runs.glob("*"), *workspace.copies.glob("*")]))
    parts = [path for path in root.iterdir() if path not in (workspace.runs, workspace.copies)]
    checkpoints = [*workspace.runs.glob("*/checkpoints"), *workspace.runs.glob("*/[0-9]*/checkpoints")]
    return WorkspaceUse(
        name=root.name,
        job_run=_read_job_run(workspace),
        is_job_alive=is_job_alive(workspace),
        device=device,
        sizes={str(path.relative_to(root)): measure_size(path) for path in (*parts, *runs)},
        checkpoints={str(path.relative_to(root)): measure_size(path) for path in checkpoints},
    )


def _read_job_run(workspace: Workspace) -> str:
    with suppress(HostError):
        return workspace.read_last_run() if workspace.job.exists() else ""
    return ""


def require_idle_host(own: Workspace, host_name: str) -> None:
    """Raise HostError if another workspace has a running job. Hosts may share their home, so the name must match."""
    pattern = re.compile(rf"(\w*)-[0-9a-f]{{8}}-{re.escape(host_name)}")
    for other in map(Workspace, sorted(own.root.parent.iterdir())):
        project = pattern.fullmatch(other.root.name)
        if project and other.root != own.root and other.lease.exists() and is_job_alive(other):
            run = _read_job_run(other)
            raise HostError(
                f"run {run} of the project {project[1]} is still going on there",
                f"use `loscar pause {run}` where it was launched, or take the host out of it with "
                f"`unlink {shlex.quote(str(other.lease))}` there. To share the host, give it another `directory` "
                "in a hosts file",
            )


def remove_paths(workspace: Workspace, paths: list[str]) -> None:
    """Delete files or directories of a workspace. Raises HostError if its job needs one, or a newer release has it."""
    if problem := find_format_problem(workspace.root):
        raise HostError(problem, "use the release that has written it")
    targets = [workspace.root / path for path in paths]
    if workspace.root.exists() and is_job_alive(workspace):
        run = _read_job_run(workspace)
        needed = workspace.environment, workspace.wheels, workspace.runs / run, workspace.copies / run
        if any(target.is_relative_to(path) for target in targets for path in needed):
            raise HostError(f"run {run} is going on there", f"first use `loscar pause {run}`")
    for target in filter(os.path.lexists, targets):
        if target == workspace.environment:  # The next job must not trust what an interrupted removal leaves.
            (target / "installed").unlink(missing_ok=True)
        if target.is_dir() and not target.is_symlink():
            shutil.rmtree(target)
        else:
            target.unlink()
