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
    list_files,
    read_json,
    write_json,
)

assert sys.platform != "win32"

MAX_OUTPUT_BYTES = 1 << 16
"""Size of the output in one reply, which must not occupy a slow connection for long."""


class Agent:
    """The launcher's access to one `Workspace`. Call `open` first."""

    _workspace: Workspace

    def open(self, directory: str, is_first: bool) -> dict[str, Any]:
        """Create the workspace, and describe it. The first session of a launch also ends any earlier launch's job."""
        if shutil.which("rsync") is None:
            raise HostError("rsync is not installed", "install it on the host, as with `sudo apt install rsync`")
        workspace = self._workspace = Workspace(Path(directory).expanduser().resolve())
        workspace.root.mkdir(mode=0o700, parents=True, exist_ok=True)  # It gets the user's code and the run's token.
        workspace.project.mkdir(exist_ok=True)
        workspace.wheels.mkdir(exist_ok=True)
        if is_first:
            self.remove_job()
        return {
            "root": str(workspace.root),
            "python": sys.version.split()[0],
            "wheels": os.listdir(workspace.wheels),
            "has_results": workspace.baseline.exists(),
            "last_run": read_json(workspace.root / "last-run.json"),
            "originals": read_json(workspace.originals, {}) if is_first else {},
        }

    def list_new_files(self) -> list[str]:
        """Return the project's files that are not among the `originals`."""
        return list(list_files(self._workspace.project).keys() - read_json(self._workspace.originals, {}))

    def record_originals(self, stamps: dict[str, FileStamp]) -> None:
        write_json(self._workspace.originals, read_json(self._workspace.originals, {}) | stamps)

    def ping(self) -> None:
        """Do nothing. The reply shows that the session is still open."""

    def remove_files(self, paths: list[str]) -> None:
        """Delete some of the `originals`, and the directories that this empties."""
        project, originals = self._workspace.project, read_json(self._workspace.originals, {})
        # The installation of an editable package may have generated such a file, so pip must run again.
        if any(path.endswith((".py", ".so")) for path in paths):
            (self._workspace.root / "environment/installed").unlink(missing_ok=True)

        # A directory may have become a symbolic link that leads out of the project, which the listing does not follow.
        for path in map(Path, list_files(project).keys() & paths):
            (project / path).unlink()
            with suppress(OSError):
                for parent in path.parents[:-1]:
                    # Python would take a directory with only this cache for a namespace package.
                    shutil.rmtree(project / parent / "__pycache__", ignore_errors=True)
                    (project / parent).rmdir()
        write_json(self._workspace.originals, {path: originals[path] for path in originals.keys() - paths})

    def list_results(self) -> dict[str, Any]:
        """Return the files that a main worker's script has written, each with its earlier `FileStamp` or None."""
        files = list_files(self._workspace.project)
        baseline = read_json(self._workspace.baseline, files)
        return {path: baseline.get(path) for path, stamp in files.items() if baseline.get(path) != stamp}

    def forget_results(self) -> None:
        self._workspace.baseline.unlink(missing_ok=True)

    def start_job(self, originals: dict[str, FileStamp], **fields: Any) -> None:
        """Record the files that the launcher copies, and replace any job by one with these fields of `JobSpec`."""
        workspace, spec = self._workspace, JobSpec(**fields)
        self.remove_job()
        self.record_originals(originals)
        workspace.job.mkdir()
        for file in (workspace.lease, *workspace.outputs):
            file.touch()
        write_json(workspace.root / "last-run.json", spec.run_dir)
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
            for descriptor, path in enumerate((Path(os.devnull), *self._workspace.outputs)):
                os.dup2(os.open(path, os.O_RDWR | os.O_APPEND), descriptor)
            Job(self._workspace, spec, agent_pid).run()
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)

    def poll(self, offsets: list[int], stop: bool, route: dict[str, Any] | None) -> dict[str, Any]:
        """Renew or end the job's lease, and return its state and its two outputs from `offsets` on, in Latin-1.

        Args:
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
        if not is_alive and state.phase != "ended":
            if shutil.disk_usage(workspace.root).free < MAX_OUTPUT_BYTES:
                state.error = [f"the disk of {workspace.root} is full", FULL_DISK_HINT]
            state.phase = "ended" if state.error else "lost"

        outputs = []
        for path, offset in zip(workspace.outputs, offsets, strict=True):
            with path.open("rb") as file:
                file.seek(offset)
                outputs.append(file.read(MAX_OUTPUT_BYTES).decode("latin-1"))
        return {"state": asdict(state), "outputs": outputs}

    def _is_job_alive(self) -> bool:
        with self._workspace.lock.open("w") as lock, suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return False
        return True

    def remove_job(self) -> None:
        """Stop the job if there is one, wait for its exit, and delete its files."""
        self._workspace.lease.unlink(missing_ok=True)
        with self._workspace.lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            shutil.rmtree(self._workspace.job, ignore_errors=True)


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
