"""The directory of one project on a host, and the values that the launcher, the agent and the job exchange."""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, Literal

from loscar_proto.formats.version import replace_synced

LEASE_S = 120
"""Without a message from the launcher for this many seconds, an agent exits, as does a job that is still preparing."""

REPLY_PREFIX = "loscar-reply:"

FULL_DISK_HINT = "free disk space, or choose another `directory` for the host in a hosts file"

PRIVATE_PREFIXES = ".loscar-", "join-url", "local-url", "dashboard-url"
"""The names of LOSCAR's own files begin like this. A server's key and join URLs may be in any directory."""

ADDRESSES_FILE = "addresses.json"

TUNNEL_PLACEHOLDER = "{tunnel}"
"""Stands for the address of a host's tunnel in the join URL that the launcher sends."""

FileStamp = list[int]
"""A file's size in bytes, and its modification time in nanoseconds."""


class HostError(Exception):
    """A host cannot take part in the run. The two arguments are the cause and the remedy."""


def is_full_disk(message: str) -> bool:
    """Return whether another program's error quotes the system's text for a full disk or an exhausted quota."""
    return any(os.strerror(number) in message for number in (errno.ENOSPC, errno.EDQUOT))


def describe_error(error: HostError | OSError) -> list[str]:
    """Return the cause and the remedy of an error."""
    if isinstance(error, HostError):
        return list(error.args)
    hint = "check this path's permissions, or choose another `directory` for the host in a hosts file"
    return [str(error), FULL_DISK_HINT if is_full_disk(str(error)) else hint]


@dataclass
class JobSpec:
    """What a job installs and runs.

    Attributes:
        loscar_wheel, pip_wheel: File names in `Workspace.wheels`.
        extras: The optional parts of LOSCAR to install, separated by commas.
        requirements, preferences, digest, archives_digest: The project's `Requirements`.
        torch_version: The preferred version of PyTorch.
        torch_index: The user's package index for PyTorch, or None to choose it by the host's GPUs.
        arguments: The options of `loscar join` or `loscar launch`, followed by `--` and the training command.
        run_dir: The run's directory on the launching machine. Its last component is the run's name.
        launched_ns: The launching machine's Unix time at the start of its command, in nanoseconds.
        is_main: Whether the job runs `loscar launch`, and the files that its script writes go back to the launcher.
    """

    loscar_wheel: str
    pip_wheel: str
    extras: str
    requirements: list[str]
    preferences: list[str]
    digest: str
    archives_digest: str
    torch_version: str
    torch_index: str | None
    variables: dict[str, str]
    arguments: list[str]
    run_dir: str
    launched_ns: int
    is_main: bool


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


class Workspace:
    """The paths of a project on a host. The launcher's processes delete nothing outside `root`.

    Attributes:
        project: The copy of the project, in which the script runs.
        runs: Has a directory for each run, under the run's name. On a main host, it is `--output` of `loscar launch`.
        job: Has the files of the latest job, which are deleted once the launcher has seen its end.
        lock: A job locks this file for as long as it lives.
        lease: The agent touches this file to keep the job preparing, and deletes it to stop the job.
        copied: Exists once the project and the wheels are complete. A job starts earlier, which saves time.
        baseline: Lists the project's files from before a main worker's script, until its results have been fetched.
        originals: For each file that the launching machine has had too, lists its `FileStamp` on that machine.
        copies: Lists the same stamps for the files that were copied or fetched. Only these may be deleted.
        last_launch: Has the `JobSpec` of the latest job, without its variables.
        addresses: Has the join URLs and the dashboard's address while a main host's server runs.
        outputs: The script's standard output and standard error, and the messages of the `loscar` command itself.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.project = root / "project"
        self.wheels = root / "wheels"
        self.lock = root / "lock"
        self.baseline = root / "baseline.json"
        self.originals = root / "originals.json"
        self.copies = root / "copies.json"
        self.last_launch = root / "last-launch.json"
        self.installation_log = root / "installation.log"
        self.runs = root / "runs"
        self.job = root / "job"
        self.lease = self.job / "lease"
        self.copied = self.job / "copied"
        self.state = self.job / "state.json"
        self.failure = self.job / "FailureRecord.json"
        self.join_url = self.job / "join-url.json"
        self.addresses = self.job / ADDRESSES_FILE
        self.tunnel_port = self.job / "tunnel-port.json"
        self.outputs = self.job / "stdout", self.job / "stderr", self.job / "messages"


def is_tool_file(path: Path) -> bool:
    """Return whether a path is a virtual environment or another tool's file, which is copied in neither direction."""
    if path.name.lower() in (".git", ".loscar", "__pycache__") or path.name.lower().startswith(PRIVATE_PREFIXES):
        return True
    return any(os.path.exists(path / marker) for marker in ("pyvenv.cfg", "conda-meta"))


def read_stamp(path: Path) -> FileStamp | None:
    """Return the stamp of a file or a symbolic link, or None if it does not exist."""
    with suppress(OSError):
        stat = path.lstat()
        return [stat.st_size, stat.st_mtime_ns]
    return None


def is_same_version(first: FileStamp | None, second: FileStamp | None) -> bool:
    """Return whether two stamps belong to copies of one file. Some versions of rsync preserve only whole seconds."""
    if first is None or second is None:
        return False
    return (first[0], first[1] // 10**9) == (second[0], second[1] // 10**9)


def find_unused_directory(parent: Path, prefix: str) -> Path:
    """Return the first of the paths PREFIX-1, PREFIX-2 and so on that does not exist in `parent`."""
    candidates = (parent / f"{prefix}-{number}" for number in count(1))
    return next(path for path in candidates if not os.path.lexists(path))


def list_files(root: Path) -> dict[str, FileStamp]:
    """Return the files and symbolic links below `root` by their relative paths, without following any link."""
    stamps: dict[str, FileStamp] = {}
    for entry in list(os.scandir(root)):
        if is_tool_file(Path(entry)):
            continue
        if entry.is_dir(follow_symlinks=False):
            stamps |= {f"{entry.name}/{path}": stamp for path, stamp in list_files(Path(entry)).items()}
        elif stamp := read_stamp(Path(entry)):
            stamps[entry.name] = stamp
    return stamps


def write_json(path: Path, value: object) -> None:
    """Replace a file atomically."""
    replace_synced(path, json.dumps(value).encode())


def read_json(path: Path, default: object = None) -> Any:
    """Return the contents of a file, or `default` if it is missing or empty. Raises HostError if it is damaged."""
    try:
        content = path.read_bytes()
        return json.loads(content) if content else default
    except FileNotFoundError:
        return default
    except ValueError as error:
        remedy = "restore the file, or copy your results from that workspace and rename the file"
        raise HostError(f"{path} is damaged: {error}", remedy) from None
