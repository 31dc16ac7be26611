"""Serves the launcher's calls during one SSH session.

A call is a line of JSON on standard input, with the name and the arguments of a method of `Agent`. The reply is a line
on standard output, with the result and the error.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import signal
import sys
import traceback
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from loscar_cli.hosts.remote.installation import CHANGES_FILE
from loscar_cli.hosts.remote.job import Job  # type: ignore[attr-defined,unused-ignore]  # Not on Windows.
from loscar_cli.hosts.remote.workspace import (
    FULL_DISK_HINT,
    LEASE_S,
    REPLY_PREFIX,
    FileStamp,
    HostError,
    JobSpec,
    JobState,
    Workspace,
    describe_error,
    find_unused_directory,
    is_same_version,
    list_files,
    read_json,
    read_stamp,
    write_json,
)
from loscar_proto.formats.version import FORMAT_FILE, find_format_problem
from loscar_proto.migration.workspaces import migrate_workspace

assert sys.platform != "win32"

MAX_OUTPUT_BYTES = 1 << 18
"""Size of the output in one reply, which must not occupy a slow connection for long."""

KEPT_PREFIX = "kept"
"""Numbered directories with this name get the files that are in a launch's way, and that only this host has."""


class Agent:
    """The launcher's access to one `Workspace`. Call `open` first."""

    _workspace: Workspace

    def open(self, directory: str) -> dict[str, Any]:
        """Create or migrate the workspace, and describe it and the job to which the launcher could attach."""
        if shutil.which("rsync") is None:
            raise HostError("rsync is not installed", "install it on the host, as with `sudo apt install rsync`")
        workspace = self._workspace = Workspace(Path(directory).expanduser().resolve())
        if problem := find_format_problem(workspace.root):
            raise HostError(problem, "use the release that has written it, or set another `directory` for the host")
        workspace.root.mkdir(mode=0o700, parents=True, exist_ok=True)  # It gets the user's code and the run's token.
        migrate_workspace(workspace.root)
        for path in (workspace.project, workspace.wheels, workspace.runs):
            path.mkdir(exist_ok=True)
        return {
            "root": str(workspace.root),
            "python": sys.version.split()[0],
            "job": read_json(workspace.last_launch) if workspace.copied.exists() else None,
        }

    def describe_job(self) -> dict[str, Any] | None:
        """Return the fields of `FoundJob`, or None if there is no job, or the job has never got its project."""
        workspace = self._workspace
        if not workspace.copied.exists() or (spec := read_json(workspace.last_launch)) is None:
            return None
        return {
            "run_name": Path(spec["run_dir"]).name,
            "launched_ns": spec["launched_ns"],
            "is_main": spec["is_main"],
            "is_alive": self._is_job_alive(),
            "lease": str(workspace.lease) if workspace.lease.exists() else None,
        }

    def describe_files(self) -> dict[str, Any]:
        """Describe the files that the workspace has before a copy."""
        workspace = self._workspace
        return {
            "wheels": os.listdir(workspace.wheels),
            "has_results": workspace.baseline.exists(),
            "last_launch": read_json(workspace.last_launch, {"run_dir": "", "launched_ns": 0}),
            "originals": read_json(workspace.originals, {}),
        }

    def describe_run(self, name: str) -> dict[str, Any]:
        """Describe a run whose server belongs to this host."""
        run_dir, is_job_alive = self._workspace.runs / name, self._is_job_alive()
        is_finished = (run_dir / "summary.json").exists()
        return {
            "addresses": read_json(self._workspace.addresses) if is_job_alive else None,
            "is_job_alive": is_job_alive,
            "is_finished": is_finished,
            "last_status": (run_dir / "metrics.jsonl").read_text().split("\n")[-2] if is_finished else "",
            "files": list(list_files(run_dir)) if run_dir.exists() else [],
        }

    def remove_run_files(self, name: str, paths: list[str]) -> None:
        """Delete these files of a run, and those of its directories that are then empty."""
        run_dir = self._workspace.runs / name
        for path in paths:
            (run_dir / path).unlink(missing_ok=True)
        for directory, _, _ in os.walk(run_dir, topdown=False):
            if set(os.listdir(directory)) <= {FORMAT_FILE}:
                shutil.rmtree(directory, ignore_errors=True)

    def free_run_name(self, name: str) -> str | None:
        """Let a new run have `name`, and return the new path of an earlier run with that name, if there is one."""
        kept_dir = self._keep(self._workspace.runs / name)
        history_file = self._workspace.runs / "launch.json"
        if (history := read_json(history_file)) is not None:
            history["runs"].pop(name, None)
            history["port"] = None  # No worker has the new run's join URL yet, and another project may use the port.
            write_json(history_file, history)
        return kept_dir

    def _keep(self, path: Path) -> str | None:
        """Move a directory of the workspace out of the way, and return its new path, or None if it does not exist."""
        if not path.exists():
            return None
        target = find_unused_directory(self._workspace.root, KEPT_PREFIX) / path.relative_to(self._workspace.root)
        target.parent.mkdir(parents=True)
        return str(path.rename(target))

    def write_host_states(self, directory: str, states: dict[str, Any]) -> None:
        """Give the server the states of the run's hosts, in a directory below `Workspace.runs`."""
        # The server's command must create the run's directory, by which it tells a new run from a resumed one.
        with suppress(OSError):
            (self._workspace.runs / directory).mkdir(exist_ok=True)
            for name, state in states.items():
                write_json(self._workspace.runs / directory / f"{name}.json", state)

    def list_new_files(self) -> list[str]:
        """Return the project's files that are not among the `originals`."""
        return list(list_files(self._workspace.project).keys() - read_json(self._workspace.originals, {}))

    def record_originals(self, stamps: dict[str, FileStamp], are_copies: bool) -> None:
        """Record files of the launching machine. Unless they `are_copies`, this host's files only share their paths."""
        write_json(self._workspace.originals, read_json(self._workspace.originals, {}) | stamps)
        if are_copies:
            write_json(self._workspace.copies, read_json(self._workspace.copies, {}) | stamps)

    def list_changed_packages(self) -> list[str]:
        """Return the name and the version of each package for which the installation could not follow the project."""
        return list(read_json(self._workspace.root / CHANGES_FILE, []))

    def ping(self) -> None:
        """Do nothing. The reply shows that the session is still open."""

    def make_room(self, outdated: list[str], files: dict[str, FileStamp], directories: list[str]) -> str | None:
        """Remove the `outdated` originals, and clear the paths of the next copy. Only copies are ever deleted.

        Args:
            files, directories: The paths that the launcher is about to copy. Symbolic links count as files.

        Returns:
            The new directory with the files that only this host has, or None if none were in the way.
        """
        workspace, project = self._workspace, self._workspace.project
        originals, copies = read_json(workspace.originals, {}), read_json(workspace.copies, {})
        kept_dir = find_unused_directory(workspace.root, KEPT_PREFIX)

        # rsync would replace a file that this host has written, or even delete a directory in the place of a file.
        for path in sorted({*outdated, *files, *directories}):
            if self._has_own_version(path, copies.get(path), may_be_directory=path not in files):
                (kept_dir / path).parent.mkdir(parents=True, exist_ok=True)
                (project / path).rename(kept_dir / path)

        for path in outdated:
            self._remove_copy(Path(path))
            originals.pop(path, None)
            copies.pop(path, None)
        write_json(workspace.originals, originals | files)
        write_json(workspace.copies, copies | files)
        return str(kept_dir) if kept_dir.exists() else None

    def _has_own_version(self, path: str, copy: FileStamp | None, *, may_be_directory: bool) -> bool:
        """Return whether the project has something at `path` that differs from the launching machine's `copy`."""
        file = self._workspace.project / path
        if _has_linked_parent(file) or (may_be_directory and file.is_dir() and not file.is_symlink()):
            return False
        return os.path.lexists(file) and not is_same_version(read_stamp(file), copy)

    def _remove_copy(self, path: Path) -> None:
        """Delete a file of the project if it exists, and the directories that this empties."""
        project = self._workspace.project
        # The installation of an editable package may have generated such a file, so pip must run again.
        if path.suffix in (".py", ".so"):
            (self._workspace.root / "environment/installed").unlink(missing_ok=True)
        if _has_linked_parent(project / path):
            return
        with suppress(OSError):
            (project / path).unlink(missing_ok=True)
            for parent in path.parents[:-1]:
                # Python would take a directory with only this cache for a namespace package.
                shutil.rmtree(project / parent / "__pycache__", ignore_errors=True)
                (project / parent).rmdir()

    def list_results(self) -> dict[str, Any]:
        """Return the files that a main worker's script has written, each with its earlier `FileStamp` or None."""
        files = list_files(self._workspace.project)
        baseline = read_json(self._workspace.baseline, {}) if self._workspace.baseline.exists() else files
        return {path: baseline.get(path) for path, stamp in files.items() if baseline.get(path) != stamp}

    def forget_results(self) -> None:
        self._workspace.baseline.unlink(missing_ok=True)

    def start_job(self, **fields: Any) -> None:
        """Replace any job by one with these fields of `JobSpec`."""
        workspace, spec = self._workspace, JobSpec(**fields)
        self.remove_job()
        workspace.job.mkdir()
        for file in (workspace.lease, *workspace.outputs):
            file.touch()
        write_json(workspace.last_launch, fields | {"variables": {}})
        for name in list_files(workspace.wheels).keys() - {spec.loscar_wheel, spec.pip_wheel}:
            (workspace.wheels / name).unlink()

        with workspace.lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # The child inherits the lock.
            agent_pid = os.getpid()
            if os.fork() == 0:
                self._become_job(spec, agent_pid)

    def _become_job(self, spec: JobSpec, agent_pid: int) -> None:
        """Detach this forked process from the SSH session, run the job, and exit."""
        try:
            os.setsid()
            signal.signal(signal.SIGINT, signal.default_int_handler)  # The script would inherit an ignored signal.
            for descriptor, path in enumerate((Path(os.devnull), *self._workspace.outputs[:2])):
                os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), descriptor)
            Job(self._workspace, spec, agent_pid).run()
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)

    def poll(self, offsets: list[int], record: list[Any], stop: bool, route: dict[str, Any] | None) -> dict[str, Any]:
        """Renew or end the job's lease, and return its state and the result of `read_outputs`.

        Args:
            record: The path in `Workspace.runs` of the record of used files, and the offset of its unread part.
            route: The `join_url` and the session's `tunnel_port`, if they are new.
        """
        workspace = self._workspace
        is_alive = self._is_job_alive()
        if route is not None and is_alive:
            write_json(workspace.tunnel_port, route["tunnel_port"])
            write_json(workspace.join_url, route["join_url"])
        workspace.copied.touch()  # The launcher polls only after its copy.
        with suppress(FileNotFoundError):
            os.utime(workspace.lease)
            if stop:
                workspace.lease.unlink()

        # A job that has exited without a final state was either killed, or could not write that state.
        state = JobState(**read_json(workspace.state, {}))
        state.failure = read_json(workspace.failure)
        if not is_alive and state.phase != "ended":
            if shutil.disk_usage(workspace.root).free < MAX_OUTPUT_BYTES:
                state.error = [f"the disk of {workspace.root} is full", FULL_DISK_HINT]
            state.phase = "ended" if state.error else "lost"

        reply = self.read_outputs(offsets)
        record_part = _read_part(workspace.runs / record[0], record[1])
        reply["has_more"] |= len(record_part) == MAX_OUTPUT_BYTES
        addresses = read_json(workspace.addresses) if is_alive else None
        return {**reply, "state": asdict(state), "record_part": record_part, "addresses": addresses}

    def read_outputs(self, offsets: list[int]) -> dict[str, Any]:
        """Return the next parts of the job's outputs from `offsets` on, in Latin-1."""
        is_alive = self._is_job_alive()
        outputs = [_read_part(path, offset) for path, offset in zip(self._workspace.outputs, offsets, strict=True)]
        return {"outputs": outputs, "has_more": MAX_OUTPUT_BYTES in map(len, outputs), "is_alive": is_alive}

    def _is_job_alive(self) -> bool:
        # On NFS, a shared lock needs a file that is open for reading.
        with self._workspace.lock.open("w+") as lock, suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)  # Another session may be checking too.
            return False
        return True

    def remove_job(self, keeps_files: bool = False) -> str | None:
        """Stop the job if there is one, and wait for its exit. Delete its files, or return where they are kept."""
        self._workspace.lease.unlink(missing_ok=True)
        with self._workspace.lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if keeps_files:
                return self._keep(self._workspace.job)
            shutil.rmtree(self._workspace.job, ignore_errors=True)
            return None


def _has_linked_parent(file: Path) -> bool:
    """Return whether a directory on an absolute path is a symbolic link, which may lead out of the project."""
    return os.path.realpath(file.parent) != str(file.parent)


def _read_part(path: Path, offset: int) -> str:
    """Return the next bytes of a file in Latin-1, or an empty string if the file does not exist yet."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(offset)
        return file.read(MAX_OUTPUT_BYTES).decode("latin-1")
    return ""


def serve() -> None:
    """Answer calls until the launcher closes the session or falls silent."""
    agent = Agent()
    # sshd may not notice a broken connection for hours, so an alarm ends this process.
    signal.alarm(LEASE_S)
    for line in sys.stdin:
        signal.alarm(0)  # Listing a large dataset may take long.
        reply = None
        if call := json.loads(line):  # A keepalive has no call.
            method, arguments = call
            try:
                reply = [getattr(agent, method)(**arguments), None]
            except (HostError, OSError) as error:
                reply = [None, describe_error(error)]

        signal.alarm(LEASE_S)
        if reply is not None:
            print(REPLY_PREFIX + json.dumps(reply), flush=True)
