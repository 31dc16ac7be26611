"""The directory of one project on a host."""

from __future__ import annotations

import errno
import json
import os
import stat
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from loscar_proto.formats.version import replace_synced
from loscar_proto.migration.workspaces import migrate_manifest

LEASE_S = 120
"""Without a message from the launcher for this many seconds, an agent exits, as does a job that is still preparing."""

FULL_DISK_HINT = "free disk space, or choose another `directory` for the host in a hosts file"
FORWARDING_HINT = "set `AllowTcpForwarding yes` in its sshd_config"

PRIVATE_PREFIXES = ".loscar-", "join-url", "local-url", "dashboard-url"
"""The names of LOSCAR's own files begin like this. A server's key and join URLs may be in any directory."""

ADDRESSES_FILE = "addresses.json"

KEPT_PREFIX = "kept"
"""Numbered directories with this name get the files that are in a launch's way, and that only this host has."""

COPY_KEY_VARIABLE = "_LOSCAR_COPY_KEY"
"""The secret with which one host may copy the run from its main host. A join URL gives no access to the project."""

CONTACT_FILE = "contact"
"""The host with a run's copy touches this file beside it for as long as the run's server answers."""

TUNNEL_PLACEHOLDER = "{tunnel}"
"""Stands for the address of a host's tunnel in the join URL that the launcher sends."""

FileStamp = list[int]
"""A file's size in bytes, and its modification time in nanoseconds. The stamp of a directory is empty."""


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
class Manifest:
    """What a workspace knows about the files of its project, by their relative paths.

    Attributes:
        originals: The stamp on the launching machine of each file that this machine has had too.
        copies: The versions of each file that were copied or fetched. Only these may be deleted. There are two
            versions if a copy may have been interrupted.
        baseline: The files from before a main worker's script, until its results have been fetched.
    """

    originals: dict[str, FileStamp] = field(default_factory=dict)
    copies: dict[str, list[FileStamp]] = field(default_factory=dict)
    baseline: dict[str, FileStamp] | None = None


class Workspace:
    """The paths of a project on a host. The launcher's processes delete nothing outside `root`.

    Attributes:
        project: The copy of the project, in which the script runs.
        runs: Has a directory for each run, under the run's name. On a main host, it is `--output` of `loscar launch`.
        copies: Has a directory for each run that this host backs up, with numbered versions of `project` and `run`.
        job: Has the files of the latest job, which are deleted once the launcher has seen its end.
        lock: A job locks this file for as long as it lives.
        lease: The agent touches this file to keep the job preparing, and deletes it to stop the job.
        copied: Exists once the project and the wheels are complete. A job starts earlier, which saves time.
        last_launch: Has the `JobSpec` of the latest job, without its variables.
        addresses: Has the join URLs and the dashboard's address while a main host's server runs.
        outputs: The script's standard output and standard error, and the messages of the `loscar` command itself.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.project = root / "project"
        self.wheels = root / "wheels"
        self.lock = root / "lock"
        self.manifest = root / "manifest.json"
        self.last_launch = root / "last-launch.json"
        self.installation_log = root / "installation.log"
        self.runs = root / "runs"
        self.copies = root / "copies"
        self.environment = root / "environment"
        self.job = root / "job"
        self.lease = self.job / "lease"
        self.copied = self.job / "copied"
        self.state = self.job / "state.json"
        self.failure = self.job / "FailureRecord.json"
        self.join_url = self.job / "join-url.json"
        self.addresses = self.job / ADDRESSES_FILE
        self.tunnel_port = self.job / "tunnel-port.json"
        self.outputs = self.job / "stdout", self.job / "stderr", self.job / "messages"

    def read_manifest(self) -> Manifest:
        migrate_manifest(self.root)
        return Manifest(**read_json(self.manifest, {}))

    def list_project(self, paths: Iterable[str]) -> dict[str, FileStamp]:
        """Return the project's files, and those of the further `paths` that exist and do not pass a symbolic link."""
        files = list_files(self.project)
        further = read_stamps(set(paths) - files.keys(), self.project)
        parents = {path: (self.project / path).parent for path in further}
        return files | {path: further[path] for path, parent in parents.items() if parent.resolve() == parent}

    def read_last_run(self) -> str:
        """Return the name of the run that was launched here last, or an empty string. Raises HostError."""
        return Path(read_json(self.last_launch, {}).get("run_dir", "")).name

    def find_copy(self, run_name: str) -> Path | None:
        """Return the latest complete copy of another host's run, or None."""
        versions = (path for path in (self.copies / run_name).glob("*") if path.name.isdecimal())
        return max(versions, key=lambda path: int(path.name), default=None)


def list_results(manifest: Manifest, files: Mapping[str, FileStamp], previews: Collection[str] = ()) -> list[str]:
    """Return those of a project's `files` that a main worker's script has written, and that are not fetched yet.

    `previews` were fetched during the job. They count even if a restarted script has put their first version back.
    """
    if (baseline := manifest.baseline) is None:
        return []
    return sorted(path for path, stamp in files.items() if stamp and (stamp != baseline.get(path) or path in previews))


def measure_size(path: Path) -> int:
    """Return the bytes of a file, or of all files below a directory, without following any link."""
    with suppress(OSError):
        status = os.lstat(path)
        return sum(map(measure_size, path.iterdir())) if stat.S_ISDIR(status.st_mode) else status.st_size
    return 0


def is_tool_file(path: Path) -> bool:
    """Return whether a path is a virtual environment or another tool's file, which is copied in neither direction."""
    if path.name.lower() in (".git", ".loscar", "__pycache__") or path.name.lower().startswith(PRIVATE_PREFIXES):
        return True
    return any(os.path.exists(path / marker) for marker in ("pyvenv.cfg", "conda-meta"))


def read_stamps(paths: Iterable[str], root: Path = Path()) -> dict[str, FileStamp]:
    """Return the stamps of the existing `paths` in `root`, without following a final symbolic link."""
    stamps = {}
    for path in paths:
        with suppress(OSError):
            status = os.lstat(os.path.join(root, path))
            stamps[path] = [] if stat.S_ISDIR(status.st_mode) else [status.st_size, status.st_mtime_ns]
    return stamps


def is_same_version(first: FileStamp | None, second: FileStamp | None) -> bool:
    """Return whether two stamps belong to copies of one file. Some versions of rsync preserve only whole seconds."""
    if not (first and second):
        return False
    return (first[0], first[1] // 10**9) == (second[0], second[1] // 10**9)


def find_unused_directory(parent: Path, prefix: str) -> Path:
    """Return the first of the paths PREFIX-1, PREFIX-2 and so on that does not exist in `parent`."""
    candidates = (parent / f"{prefix}-{number}" for number in count(1))
    return next(path for path in candidates if not os.path.lexists(path))


def list_files(root: Path) -> dict[str, FileStamp]:
    """Return the files and symbolic links below `root` by their relative paths, without following any link."""
    paths, directories = list[str](), [""]
    for directory in directories:
        for entry in list(os.scandir(root / directory)):
            if not is_tool_file(Path(entry)):
                is_directory = entry.is_dir(follow_symlinks=False)
                (directories if is_directory else paths).append(directory + entry.name + "/" * is_directory)
    return read_stamps(paths, root)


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
