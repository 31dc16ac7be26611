"""The state of a host's job. This module also runs on the host, so it imports only the standard library."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal


@dataclass
class JobState:
    """What a job reports.

    Attributes:
        phase: A job is "running" from the end of its installation until its command exits. It is "lost" if its
            lease has expired before that command, or it was killed, as by a restart of the host.
        progress: The latest step of the installation.
        has_ignored_lock: Whether the installation has changed a version that the project or the launcher has.
        uses_tunnel: Whether a worker has reached the server through the SSH connection.
        exit_status: The exit status of the command, or 1 if the job has ended before it. It may be the script's own.
        was_stopped: Whether the job has interrupted its work, because the launcher no longer wanted it.
        failure: The fields of the `FailureRecord` that the command has written, if any.
        error: The cause and the remedy, if the job has failed before its command.
    """

    phase: Literal["installing", "running", "ended", "lost"] = "installing"
    progress: str = ""
    device: str = ""
    torch_version: str = ""
    has_ignored_lock: bool = False
    uses_tunnel: bool = False
    exit_status: int = 1
    was_stopped: bool = False
    failure: dict[str, Any] | None = None
    error: list[str] | None = None
