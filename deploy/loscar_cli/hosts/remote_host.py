"""The launcher's side of one host: copies the project, starts a job, follows it, and fetches its results."""

from __future__ import annotations

import asyncio
import logging
import sys
import textwrap
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from loscar_cli.hosts.config import HostConfig
from loscar_cli.hosts.project_files import adopt_results
from loscar_cli.hosts.remote.workspace import (
    FULL_DISK_HINT,
    LEASE_S,
    FileStamp,
    HostError,
    JobSpec,
    JobState,
    Workspace,
    describe_error,
    find_unused_directory,
    is_full_disk,
    read_stamp,
)
from loscar_cli.hosts.ssh import SessionEndedError, SshSession, open_session
from loscar_cli.launch.failure_cause import MAX_SEARCHED_BYTES, append_cause
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.writer import DISPLACED_PREFIX
from loscar_core.errors import ConnectError, WorkerFailedError
from loscar_core.server.status import HostStatus, RunStatus
from loscar_core.system.log_rotation import rotate_if_large
from loscar_core.system.script_report import FailureRecord
from loscar_core.system.used_files import RECORD_FILE, UsedFiles, parse_entries
from loscar_core.units import format_bytes

log = logging.getLogger("loscar")

START_POLL_INTERVAL_S, POLL_INTERVAL_S = 0.02, 0.2
PROGRESS_INTERVAL_S = 10.0
MAX_PROGRESS_LENGTH = 100
MIN_BACKOFF_S, MAX_BACKOFF_S = 1.0, 30.0

MAX_JOBS_PER_SESSION = 3
"""An outage also ends the session. If more jobs than this vanish within one, something else is killing them."""

NUM_QUOTED_LINES = 5

CONNECT_HINT = "set `AllowTcpForwarding yes` in its sshd_config, or name a reachable address with --advertise"


@dataclass
class SharedLaunch:
    """What all hosts of a launch have in common.

    Attributes:
        project_id: Distinguishes this project's directory on a host from those of other projects and machines.
        files: The project's paths to copy.
        used_files: The run's record of the files that its scripts have used.
        protected: Paths of this machine that a host's results must not change.
        server: HOST:PORT at which this machine reaches the server.
        is_untrained: Whether the run has no checkpoint, so that no script needs the files of an earlier start.
        join_url: The server's addresses and the secret part of its join URL, once it listens.
        is_stopping: Whether all jobs should end now.
    """

    project_id: str
    files: Collection[Path]
    used_files: UsedFiles
    protected: Collection[Path]
    wheel_dir: Path
    run_dir: Path
    server: str
    is_untrained: bool
    join_url: tuple[list[str], str] | None = None
    is_stopping: bool = False


class HostPhase(Enum):
    """How far a host has come. A new SSH session continues from there."""

    CONNECTING = "connecting"
    COPYING = "copying"
    STARTING = "starting"
    RUNNING = "running"
    ENDED = "ended"
    FAILED = "failed"


class RemoteHost:
    """One host of a launch.

    Attributes:
        name: The name of its first worker in the run.
        status: Its state for the user, which `update_status` sets.
        has_trained: Whether one of its workers has trained during this launch.
        job: The latest state of its job.
        python_version: The version of its interpreter, or an empty string before the first session.
        outage: Why its SSH connection is down, or an empty string.
        project: Its copy of the project.
    """

    def __init__(self, name: str, config: HostConfig, spec: JobSpec, launch: SharedLaunch) -> None:
        self.name = name
        self.phase = HostPhase.CONNECTING
        self.status = HostStatus(name=name, state="installing")
        self.has_trained = False
        self.job = JobState()
        self.python_version = ""
        self.outage = ""
        self.project = Path()
        self._config = config
        self._spec = spec
        self._launch = launch
        self._log_file = launch.run_dir / "logs" / f"worker-{name}.log"
        self._offsets = [0, 0, 0]  # Of `Workspace.outputs`.
        self._record_offset = 0
        self._script_output = b""
        self._failure_reason = ""
        self._state_at_end = "installing"  # The last state before the run has ended.
        self._progress_due_s = 0.0
        self._backoff_s = MIN_BACKOFF_S

    @property
    def failure(self) -> FailureRecord | None:
        """The `ScriptWorkers.failure` of its `loscar join`."""
        return None if self.job.failure is None else FailureRecord(**self.job.failure)

    @property
    def is_preparing(self) -> bool:
        return not self.job.device and self.phase not in (HostPhase.ENDED, HostPhase.FAILED)

    @property
    def exit_status(self) -> int:
        return self.job.exit_status if self.phase is HostPhase.ENDED else WorkerFailedError.exit_code

    async def run(self) -> None:
        """Prepare the host and follow its job to the end. A failure is reported to the user, and not raised."""
        try:
            while self.phase is not HostPhase.ENDED:
                try:
                    async with open_session(self._config) as session:
                        await self._run_session(session)
                    self.phase = HostPhase.ENDED
                except SessionEndedError as error:
                    await self._on_session_ended(error)
            if self.job.error is not None:
                raise HostError(*self.job.error)
        except (HostError, OSError) as error:
            self.phase = HostPhase.FAILED
            cause, remedy = describe_error(error)
            first, _, output = cause.partition("\n")
            self._failure_reason = append_cause(first.removesuffix(":"), output)
            self._report(first, [*output.splitlines(), remedy])
        except Exception as error:
            self.phase = HostPhase.FAILED
            self._failure_reason = f"the launcher has failed: {error!r}"
            log.exception("%s: the launcher has failed", self.name)

    def update_status(self, run: RunStatus, *, has_ended: bool) -> None:
        """Set `status` from the host's job and the server's view. `has_ended` is whether the method `run` has ended."""
        is_member = any(find_machine(member.name) == self.name for member in run.members)
        has_left = any(find_machine(departure.name) == self.name for departure in run.departures)
        has_share = any(find_machine(share.name) == self.name for share in run.shares)
        self.has_trained |= has_share and (is_member or has_left)  # A share may also be from an earlier launch.

        state = "training" if self.has_trained else "starting"
        if not self.job.device:
            state = "installing"
        if not (self._launch.is_stopping or run.phase == "finished"):
            self._state_at_end = state

        reason = self._failure_reason
        if self.outage and not (reason or is_member):
            reason = f"it is unreachable: {self.outage}"
        if reason:
            state = "failed"
        elif has_ended and has_share:
            state = "finished" if run.phase == "finished" else "stopped"
        elif has_ended:
            state = "never trained"
            event = "the run finished" if run.phase == "finished" else "the launch ended"
            reason = self.failure.message if self.failure else f"it was still {self._state_at_end} when {event}"
        self.status = HostStatus(name=self.name, state=state, reason=reason)

    async def _on_session_ended(self, error: SessionEndedError) -> None:
        """Wait before the next attempt, or raise HostError if there should be none."""
        if self.phase is HostPhase.CONNECTING:
            raise error
        if self._launch.is_stopping:
            raise HostError(error.args[0], f"its processes stop by themselves after {LEASE_S} s")

        cause, remedy = error.args
        if not self.outage:
            log.warning("%s: the SSH connection was lost (%s); opening it again", self.name, cause)
            self._backoff_s = MIN_BACKOFF_S
        elif cause != self.outage:
            log.warning("%s: cannot connect yet (%s); %s", self.name, cause, remedy)
        self.outage = cause
        await asyncio.sleep(self._backoff_s)
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    async def _run_session(self, session: SshSession) -> None:
        # Hosts may share their home directory, so the workspace has the host's name too.
        directory = f"{self._config.directory}/loscar-hosts/{self._launch.project_id}-{self.name}"
        needs_copy = self.phase in (HostPhase.CONNECTING, HostPhase.COPYING)
        facts = await session.call("open", directory=directory, is_first=needs_copy)
        self.python_version = facts["python"]
        workspace = Workspace(Path(facts["root"]))
        self.project = workspace.project
        if self.outage:
            log.warning("%s: the SSH connection is open again", self.name)
            self.outage = ""

        if needs_copy:
            self.phase = HostPhase.COPYING
            # A killed launcher has left results on the host, which the copy would replace.
            if facts["has_results"]:
                await self._fetch_results(session, workspace, facts["last_launch"]["launched_ns"])
                facts = await session.call("open", directory=directory, is_first=True)
            await self._make_room(session, facts)
            await self._start_job(session)
            await self._copy_project(session, workspace, facts)
            self.phase = HostPhase.RUNNING

        async with session.forwarding(self._launch.server) as tunnel_port:
            for _ in range(MAX_JOBS_PER_SESSION):
                await self._follow_job(session, tunnel_port)
                if self.job.phase == "ended" or self._launch.is_stopping:
                    break
                log.warning("%s: its worker was stopped by an outage; starting it again", self.name)
                self.phase = HostPhase.STARTING
            else:
                raise HostError("its processes keep being killed", f"check its memory, and see {self._log_file}")

        if self._spec.is_main:
            await self._fetch_results(session, workspace, self._spec.launched_ns)
        with suppress(HostError):  # The job's outcome is known, and does not depend on this cleanup.
            await session.call("remove_job")
            namesakes = _read_stamps(await session.call("list_new_files"))
            await session.call("record_originals", stamps=namesakes, are_copies=False)

    # --- Files ----------------------------------------------------------------------------------------------

    async def _make_room(self, session: SshSession, facts: dict[str, Any]) -> None:
        launch = self._launch
        # The script of a new run must not find a module or a checkpoint that the user has deleted here, or an old
        # version of an ignored file. Files that only the host has ever had, such as its downloads, stay.
        is_new_run = launch.is_untrained or facts["last_launch"]["run_dir"] != self._spec.run_dir
        changed = (path for path, stamp in facts["originals"].items() if read_stamp(Path(path)) != stamp)
        outdated = [path for path in changed if Path(path) not in launch.files] if is_new_run else []
        directories = [str(path) for path in launch.files if path.is_dir() and not path.is_symlink()]
        files = _read_stamps(set(map(str, launch.files)).difference(directories))
        if kept_dir := await session.call("make_room", outdated=outdated, files=files, directories=directories):
            announce(f"{self.name}: files that only this host has were in the way, and are now in {kept_dir} there")

    async def _copy_project(self, session: SshSession, workspace: Workspace, facts: dict[str, Any]) -> None:
        launch = self._launch
        copied = _Transfer(lambda text: self._show_progress(f"copying, {text} so far"))
        self._progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S
        await session.upload(Path(), launch.files, str(workspace.project), copied.add)
        announce(f"{self.name}: copied {copied}")
        self._progress_due_s = 0.0

        wheels = {self._spec.loscar_wheel, self._spec.pip_wheel}
        if wheels != set(facts["wheels"]):
            await session.upload(launch.wheel_dir, map(Path, wheels), str(workspace.wheels), lambda _: None)

    async def _fetch_results(self, session: SshSession, workspace: Workspace, launched_ns: int) -> None:
        """Copy the files that the script has written into the project. Its launch began at `launched_ns`."""
        launch = self._launch
        if results := await session.call("list_results"):
            fetched = _Transfer(lambda text: self._show_progress(f"fetching its results, {text} so far"))
            self._progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S
            download = launch.run_dir.parent / ".loscar-downloads" / self.name
            download.mkdir(parents=True, exist_ok=True)
            await session.download(str(workspace.project), map(Path, results), download, fetched.add)
            names = ", ".join(sorted({Path(path).parts[0] for path in results}))
            announce(f"{self.name}: fetched {fetched} into the project: {textwrap.shorten(names, MAX_PROGRESS_LENGTH)}")

            backup_dir = find_unused_directory(launch.run_dir, DISPLACED_PREFIX)
            conflicts = await asyncio.to_thread(
                adopt_results, download, results, launched_ns, backup_dir / "local", launch.protected
            )
            if backup_dir.exists():
                announce(f"The earlier versions of the replaced files are in {backup_dir / 'local'}.")
            if conflicts:
                backup_dir.mkdir(parents=True, exist_ok=True)
                kept_dir = download.replace(backup_dir / f"from-{self.name}")
                for path, reason in conflicts.items():
                    text = "%s: %s was not replaced (%s). The script's version is %s"
                    log.warning(text, self.name, path, reason, kept_dir / path)
            await session.call("record_originals", stamps=_read_stamps(results.keys() - conflicts), are_copies=True)
        await session.call("forget_results")

    # --- The job --------------------------------------------------------------------------------------------

    async def _start_job(self, session: SshSession) -> None:
        await session.call("start_job", **asdict(self._spec))
        self._offsets = [0, 0, 0]
        self._failure_reason = ""

    async def _follow_job(self, session: SshSession, tunnel_port: int) -> None:
        """Start the job unless it runs already, and show its progress and output until it has ended."""
        launch = self._launch
        if self.phase is HostPhase.STARTING:
            await self._start_job(session)
            self.phase = HostPhase.RUNNING

        has_route = False
        while True:
            route = None
            if launch.join_url is not None and not has_route:
                route = {"join_url": launch.join_url, "tunnel_port": tunnel_port}
                has_route = True
            record = f"{launch.run_dir.name}/{RECORD_FILE}", self._record_offset
            stop = launch.is_stopping
            reply = await session.call("poll", offsets=self._offsets, record=record, stop=stop, route=route)
            self._on_state(JobState(**reply["state"]))

            self._on_record_part(reply["record_part"].encode("latin-1"))
            if any(reply["outputs"]):
                self._on_output([text.encode("latin-1") for text in reply["outputs"]])
            if reply["has_more"]:
                continue

            # The output is up to date, so it includes the cause of a failure. The host's other workers may train on.
            if not self._failure_reason:
                self._check_workers()
            if self.job.phase in ("ended", "lost"):
                return
            await asyncio.sleep(POLL_INTERVAL_S if has_route else START_POLL_INTERVAL_S)

    def _on_state(self, job: JobState) -> None:
        if job.phase == "installing" and job.progress:
            self._show_progress(f"installing: {textwrap.shorten(job.progress, MAX_PROGRESS_LENGTH)}")
        if job.uses_tunnel and not self.job.uses_tunnel:
            announce(f"{self.name} reaches the server through a tunnel in its SSH connection")
        self.job = job

    def _on_record_part(self, part: bytes) -> None:
        """Add the copied files that the host's script has used to this machine's record, which selects the next run."""
        lines = part.rpartition(b"\n")[0]  # The next part begins with the incomplete line.
        self._record_offset += len(lines)
        record = self._launch.used_files
        for name, value in parse_entries(lines):
            is_copied = Path(name) in self._launch.files
            if isinstance(value, str) and is_copied:
                record.add_input(name, value)
            elif isinstance(value, int) and (is_copied or self._spec.is_main):
                record.add_output(name, value)

    def _on_output(self, outputs: list[bytes]) -> None:
        """Append the new parts of `Workspace.outputs` to the host's log, and show those of the main worker."""
        self._script_output = b"".join([self._script_output, *outputs[:2]])[-MAX_SEARCHED_BYTES:]
        with suppress(OSError), self._log_file.open("ab") as file:  # A full disk must not end the run.
            rotate_if_large(self._log_file)
            file.writelines(outputs)

        for index, stream in enumerate((sys.stdout, sys.stderr, sys.stderr)):
            self._offsets[index] += len(outputs[index])
            if self._spec.is_main:
                with suppress(OSError):  # Neither must a closed terminal.
                    stream.buffer.write(outputs[index])
                    stream.flush()

    def _check_workers(self) -> None:
        """If one of the host's workers has failed, record the reason and tell the user."""
        job, failure = self.job, self.failure
        has_exited = job.phase == "ended" and not (job.was_stopped or job.error)
        if failure is None and has_exited and job.exit_status:  # It was killed, or has crashed.
            message = f"`loscar join` exited with status {job.exit_status}"
            failure = FailureRecord(WorkerFailedError.exit_code, message, lacks_cause=True)
        if failure is None or failure.is_unneeded:
            return

        output = self._script_output.decode(errors="replace")
        self._failure_reason = append_cause(failure.message, output) if failure.lacks_cause else failure.message
        if failure.exit_code == ConnectError.exit_code:
            self._report("it reaches the server neither directly nor through SSH", [CONNECT_HINT])
        elif not self._spec.is_main:  # The user has seen the main worker's output.
            remedy = f"see {self._log_file}. A host has only the project's requirements, and no ignored files"
            quoted = output.splitlines()[-NUM_QUOTED_LINES:]
            self._report(failure.message, [*quoted, FULL_DISK_HINT if is_full_disk(output) else remedy])

    def _report(self, cause: str, details: Iterable[str]) -> None:
        log.error("%s: %s", self.name, cause)
        announce(*(WarningLine(f"  {line}") for line in details))

    def _show_progress(self, text: str) -> None:
        if time.monotonic() >= self._progress_due_s:
            self._progress_due_s = time.monotonic() + PROGRESS_INTERVAL_S
            announce(f"{self.name}: {text}")


def _read_stamps(paths: Iterable[str | Path]) -> dict[str, FileStamp]:
    return {str(path): stamp for path in paths if (stamp := read_stamp(Path(path)))}


@dataclass
class _Transfer:
    """Counts the files of one run of rsync, and passes the totals to `on_progress`."""

    on_progress: Callable[[str], None]
    num_files: int = 0
    num_bytes: int = 0

    def add(self, num_bytes: int) -> None:
        self.num_files += 1
        self.num_bytes += num_bytes
        self.on_progress(str(self))

    def __str__(self) -> str:
        return f"{self.num_files:,} file{'s' * (self.num_files != 1)} ({format_bytes(self.num_bytes)})"
