"""Answers the launcher's requests during one SSH session, on standard input and output."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import sys
import tempfile
import traceback
from contextlib import suppress
from dataclasses import is_dataclass
from functools import partial
from pathlib import Path
from typing import Any, get_type_hints
from urllib.parse import urlsplit

from loscar_cli.hosts.remote import messages
from loscar_cli.hosts.remote.installation import CHANGES_FILE
from loscar_cli.hosts.remote.job import Job, is_job_alive  # type: ignore[attr-defined,unused-ignore]  # Not on Windows.
from loscar_cli.hosts.remote.survey import remove_paths, require_idle_host, survey_host
from loscar_cli.hosts.remote.whole_files import copy_whole_files, probe_written_files
from loscar_cli.hosts.remote.workspace import (
    CONTACT_FILE,
    FULL_DISK_HINT,
    KEPT_PREFIX,
    LEASE_S,
    FileStamp,
    HostError,
    Workspace,
    describe_error,
    find_unused_directory,
    list_files,
    list_results,
    read_json,
    write_json,
)
from loscar_cli.launch.job_state import JobState
from loscar_core.project.trainings import REPLAY_MARKER, TRAININGS_FILE, has_launch_ended, read_last_statuses
from loscar_core.project.used_files import BACKUP_DIR
from loscar_proto.formats.version import FORMAT_FILE, find_format_problem
from loscar_proto.migration.workspaces import migrate_workspace

assert sys.platform != "win32"

MAX_OUTPUT_BYTES = 1 << 18
"""Size of the output in one reply, which must not occupy a slow connection for long."""

STAGING_PATIENCE_S = 3.0
"""Time for which a fetch waits for the files that the script is writing."""


class Agent:
    """The launcher's access to one `Workspace`."""

    _workspace: Workspace

    def answer(self, request: messages.Request[Any]) -> object:
        """Carry out a request, and return its reply. Raises HostError or OSError."""
        match request:
            case messages.Open(directory):
                return self._open(Workspace(Path(directory).expanduser().resolve()))
            case messages.ListProject(paths):
                manifest = self._workspace.read_manifest()
                return manifest, self._workspace.list_project([*paths, *manifest.originals])
            case messages.Rearrange():
                return self._rearrange(request)
            case messages.DescribeRun(name):
                return self._describe_run(self._workspace.runs / name)
            case messages.RemoveRunFiles(name, paths):
                _remove_run_files(self._workspace.runs / name, paths)
            case messages.FreeRunName(name):
                return self._free_run_name(name)
            case messages.StageResults(known):
                return self._stage_results(known)
            case messages.DescribeCopy(name):
                return self._describe_copy(name)
            case messages.AdoptCopy(name):
                self._adopt_copy(name)
            case messages.Survey(directory):
                return survey_host(Path(directory).expanduser().resolve())
            case messages.RequireIdleHost(name):
                require_idle_host(self._workspace, name)
            case messages.RemovePaths(directory, paths):
                remove_paths(Workspace(Path(directory).expanduser().resolve()), paths)
            case messages.StartJob(spec):
                self._start_job(spec)
            case messages.RemoveJob(keeps_files):
                return self._remove_job(keeps_files=keeps_files)
            case messages.PollJob():
                return self._poll(request)
            case messages.ReadJob(offsets):
                return self._describe_job(offsets)
        return None

    def _open(self, workspace: Workspace) -> messages.Inventory:
        if shutil.which("rsync") is None:
            raise HostError("rsync is not installed", "install it on the host, as with `sudo apt install rsync`")
        if problem := find_format_problem(workspace.root):
            raise HostError(problem, "use the release that has written it, or set another `directory` for the host")
        self._workspace = workspace
        workspace.root.mkdir(mode=0o700, parents=True, exist_ok=True)  # It gets the user's code and the run's token.
        migrate_workspace(workspace.root)
        for path in (workspace.project, workspace.wheels, workspace.runs):
            path.mkdir(exist_ok=True)
        last = read_json(workspace.last_launch, {})
        return messages.Inventory(
            root=str(workspace.root),
            python_version=sys.version.split()[0],
            wheels=os.listdir(workspace.wheels),
            last_run_dir=last.get("run_dir", ""),
            last_launched_ns=last.get("launched_ns", 0),
            job=messages.JobSpec(**last) if workspace.copied.exists() and "is_main" in last else None,
            is_job_alive=is_job_alive(self._workspace),
            has_lease=workspace.lease.exists(),
            copied_runs=[path.name for path in workspace.copies.glob("*")],
        )

    def _describe_run(self, run_dir: Path) -> messages.RunFiles:
        workspace = self._workspace
        is_going_on = workspace.read_last_run() == run_dir.name and is_job_alive(workspace)
        addresses = read_json(workspace.addresses) if is_going_on else None
        files = list_files(run_dir) if run_dir.exists() else {}
        return messages.RunFiles(
            paths=list(files),
            num_bytes=sum(stamp[0] for stamp in files.values()),
            statuses=list(read_last_statuses(run_dir).items()),
            trainings=read_json(run_dir / TRAININGS_FILE, {}),
            has_ended=has_launch_ended(run_dir),
            is_going_on=is_going_on,
            addresses=addresses if addresses and _is_listening(addresses["dashboard"]) else None,
        )

    def _stage_results(self, known: dict[str, FileStamp]) -> messages.StagedResults:
        workspace, manifest = self._workspace, self._workspace.read_manifest()
        files = workspace.list_project(manifest.originals)
        changed = [path for path in list_results(manifest, files, known) if files[path] != known.get(path)]
        if (workspace.runs / workspace.read_last_run() / BACKUP_DIR / REPLAY_MARKER).exists():
            raise HostError("its restarted command is skipping through the finished trainings", "try again later")
        directory = Path(tempfile.mkdtemp(prefix="staged-", dir=workspace.job))
        try:
            paths = [f"project/{path}" for path in changed]
            left_out = copy_whole_files(
                workspace.root, paths, directory, partial(probe_written_files, workspace), STAGING_PATIENCE_S
            )
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)
            raise
        staged = [path for path in changed if os.path.lexists(directory / "project" / path)]
        return messages.StagedResults(str(directory), staged, [path.removeprefix("project/") for path in left_out])

    def _describe_copy(self, name: str) -> messages.RunCopy | None:
        if (copy := self._workspace.find_copy(name)) is None:
            return None
        with tempfile.TemporaryFile(dir=copy.parent) as probe:  # A file server may have another clock.
            now_s = os.fstat(probe.fileno()).st_mtime
        contact = copy.with_name(CONTACT_FILE)
        status = list(read_last_statuses(copy / "run").values())[-1]
        silence_s = now_s - (contact if contact.exists() else copy).stat().st_mtime
        return messages.RunCopy(status, now_s - copy.stat().st_mtime, silence_s)

    def _adopt_copy(self, name: str) -> None:
        """The copy stays until the run has ended, so that an interrupted request can be repeated."""
        workspace, manifest = self._workspace, self._workspace.read_manifest()
        last_run = workspace.read_last_run()
        if last_run != name and (is_job_alive(workspace) or manifest.baseline is not None):
            raise HostError(f"it is busy with run {last_run}", f"first use `loscar pause {last_run}`")
        self._remove_job(keeps_files=False)
        copy = workspace.find_copy(name)
        assert copy is not None

        if manifest.baseline is None:
            manifest.baseline = workspace.list_project(manifest.originals)
            write_json(workspace.manifest, vars(manifest))
        for path in list_files(copy / "project"):
            (workspace.project / path).parent.mkdir(parents=True, exist_ok=True)
            (workspace.project / path).unlink(missing_ok=True)
            shutil.copy2(copy / "project" / path, workspace.project / path, follow_symlinks=False)
        self._free_run_name(name)  # The directory has the state of this host as a further worker.
        shutil.copytree(copy / "run", workspace.runs / name)

    def _free_run_name(self, name: str) -> str | None:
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

    def _rearrange(self, request: messages.Rearrange) -> str | None:
        workspace, project = self._workspace, self._workspace.project
        kept_dir = find_unused_directory(workspace.root, KEPT_PREFIX)
        for name in request.move_aside:
            if os.path.lexists(project / name):  # It may have moved with its directory.
                (kept_dir / name).parent.mkdir(parents=True, exist_ok=True)
                (project / name).rename(kept_dir / name)

        for path in map(Path, request.delete):
            # The installation of an editable package may have generated such a file, so pip must run again.
            if path.suffix in (".py", ".so"):
                (workspace.environment / "installed").unlink(missing_ok=True)
            with suppress(OSError):
                (project / path).unlink(missing_ok=True)
                for parent in path.parents[:-1]:
                    # Python would take a directory with only this cache for a namespace package.
                    shutil.rmtree(project / parent / "__pycache__", ignore_errors=True)
                    (project / parent).rmdir()
        write_json(workspace.manifest, vars(request.manifest))
        return str(kept_dir) if kept_dir.exists() else None

    def _start_job(self, spec: messages.JobSpec) -> None:
        workspace = self._workspace
        self._remove_job(keeps_files=False)
        workspace.job.mkdir()
        for file in (workspace.lease, *workspace.outputs):
            file.touch()
        write_json(workspace.last_launch, vars(spec) | {"variables": {}})
        for name in list_files(workspace.wheels).keys() - {spec.loscar_wheel, spec.pip_wheel}:
            (workspace.wheels / name).unlink()

        with workspace.lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # The child inherits the lock.
            agent_pid = os.getpid()
            if os.fork() == 0:
                self._become_job(spec, agent_pid)

    def _become_job(self, spec: messages.JobSpec, agent_pid: int) -> None:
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

    def _poll(self, request: messages.PollJob) -> messages.JobReport:
        workspace = self._workspace
        if request.route is not None and is_job_alive(self._workspace):
            write_json(workspace.tunnel_port, request.route[1])
            write_json(workspace.join_url, request.route[0])
        workspace.copied.touch()  # The launcher polls only after its copy.
        with suppress(FileNotFoundError):
            os.utime(workspace.lease)
            if request.stop:
                workspace.lease.unlink()

        # The server's command must create the run's directory, by which it tells a new run from a resumed one.
        report = self._describe_job(request.offsets)
        for path, state in request.host_states.items() if report.addresses else ():
            with suppress(OSError):
                Path(path).parent.mkdir(exist_ok=True)
                write_json(Path(path), state)
        return report

    def _describe_job(self, offsets: dict[str, int]) -> messages.JobReport:
        # A job that has exited without a final state was either killed, or could not write that state.
        workspace, is_alive = self._workspace, is_job_alive(self._workspace)
        state = JobState(**read_json(workspace.state, {}))
        state.failure = read_json(workspace.failure)
        if not is_alive and state.phase != "ended":
            if shutil.disk_usage(workspace.root).free < MAX_OUTPUT_BYTES:
                state.error = [f"the disk of {workspace.root} is full", FULL_DISK_HINT]
            state.phase = "ended" if state.error else "lost"

        parts = [_read_part(Path(path), offset) for path, offset in offsets.items()]
        return messages.JobReport(
            state=state,
            parts=parts,
            has_more=MAX_OUTPUT_BYTES in map(len, parts),
            addresses=read_json(workspace.addresses) if is_alive else None,
            changed_packages=read_json(workspace.root / CHANGES_FILE, []) if state.has_ignored_lock else [],
        )

    def _remove_job(self, *, keeps_files: bool) -> str | None:
        self._workspace.lease.unlink(missing_ok=True)
        with self._workspace.lock.open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if keeps_files:
                return self._keep(self._workspace.job)
            shutil.rmtree(self._workspace.job, ignore_errors=True)
            return None


def _is_listening(address: str) -> bool:
    url = urlsplit(f"//{address}")
    with suppress(OSError), socket.create_connection((url.hostname, url.port or 0), timeout=LEASE_S):
        return True
    return False


def _remove_run_files(run_dir: Path, paths: list[str]) -> None:
    for path in paths:
        (run_dir / path).unlink(missing_ok=True)
    for directory, _, _ in os.walk(run_dir, topdown=False):
        if set(os.listdir(directory)) <= {FORMAT_FILE}:
            shutil.rmtree(directory, ignore_errors=True)


def _read_part(path: Path, offset: int) -> str:
    """Return the next bytes of a file in Latin-1, or an empty string if the file does not exist yet."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(offset)
        return file.read(MAX_OUTPUT_BYTES).decode("latin-1")
    return ""


def _build(cls: Any, value: Any) -> Any:
    """Return a decoded value as an instance of `cls` if that is a dataclass. The host may not have msgspec."""
    if not is_dataclass(cls):
        return value
    return cls(**{name: _build(kind, value[name]) for name, kind in get_type_hints(cls).items()})  # type: ignore[operator]


def serve() -> None:
    """Answer requests until the launcher closes the session or falls silent."""
    agent = Agent()
    # sshd may not notice a broken connection for hours, so an alarm ends this process.
    signal.alarm(LEASE_S)
    for line in sys.stdin:
        signal.alarm(LEASE_S)
        if line.strip():  # A keepalive is an empty line.
            signal.alarm(0)  # Listing a large dataset may take long.
            name, fields = messages.decode(line)
            try:
                reply = [agent.answer(_build(getattr(messages, name), fields)), None]
            except (HostError, OSError) as error:
                reply = [None, describe_error(error)]
            signal.alarm(LEASE_S)
            print(messages.REPLY_PREFIX + messages.encode(reply), flush=True)
