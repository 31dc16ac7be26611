"""The launcher's side of one host: starts a job, follows it across SSH sessions, and reports its failures."""

from __future__ import annotations

import asyncio
import logging
import sys
import textwrap
from collections.abc import Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from enum import Enum
from pathlib import Path
from typing import Any

from loscar_cli.hosts.host_files import HostFiles, SavedHost, claim_host
from loscar_cli.hosts.remote.workspace import (
    FULL_DISK_HINT,
    HostError,
    JobSpec,
    JobState,
    Workspace,
    describe_error,
    is_full_disk,
)
from loscar_cli.hosts.shared_launch import SharedLaunch
from loscar_cli.hosts.ssh import SessionEndedError, SshSession, open_session
from loscar_cli.hosts.transfers import Transfers
from loscar_cli.launch.failure_cause import MAX_SEARCHED_BYTES, append_cause
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.reader import HOSTS_DIR, read_hosts
from loscar_core.errors import ConnectError, ServerLostError, WorkerFailedError
from loscar_core.project.script_report import FailureRecord
from loscar_core.project.used_files import RECORD_FILE, parse_entries
from loscar_core.server.status import DepartureStatus, HostStatus, MemberStatus, RunStatus, ShareStatus
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.join_url import JoinUrl

log = logging.getLogger("loscar")

START_POLL_INTERVAL_S, POLL_INTERVAL_S = 0.02, 0.2
MAX_PROGRESS_LENGTH = 100
MIN_BACKOFF_S, MAX_BACKOFF_S = 1.0, 30.0

MAX_JOBS_PER_SESSION = 3
"""An outage also ends the session. If more jobs than this vanish within one, something else is killing them."""

NUM_QUOTED_LINES = 5

CONNECT_HINT = "set `AllowTcpForwarding yes` in its sshd_config, or name a reachable address with --advertise"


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
        is_main: Whether it is the main worker, and has the server.
        status: Its state for the user, which `update_status` sets.
        has_joined: Whether one of its workers has been a member of the run during this command.
        has_trained: Whether one of its workers has trained during this command.
        job: The latest state of its job.
        progress: The latest step of its preparation.
        python_version: The version of its interpreter, or an empty string before the first session.
        outage: Why its SSH connection is down, or an empty string.
        project: Its copy of the project.
        sent_states: On a main host, the states of the hosts that its server has received.
    """

    def __init__(self, name: str, spec: JobSpec, launch: SharedLaunch) -> None:
        self._files = HostFiles(launch.run_dir, name)
        saved = self._files.read_saved()
        self.name = name
        self.is_main = spec.is_main
        self.phase = HostPhase.CONNECTING
        self.status = HostStatus(name=name, state="installing")
        self.has_joined = False
        self.has_trained = False
        self.job = JobState()
        self.progress = "connecting"
        self.python_version = ""
        self.outage = ""
        self.project = Path()
        self.sent_states: tuple[HostStatus, ...] = ()
        self._new_spec = spec
        self._spec = spec  # Of the host's job, which an earlier command may have started.
        self._launch = launch
        self._has_job = saved.has_job
        self._offsets = saved.offsets
        self._record_offset = 0
        self._script_output = b""
        self._failure_reason = saved.reason if launch.attaches and not saved.has_job else ""
        self._state_at_end = "installing"  # The last state before the run has ended.
        self._has_shown_dashboard = False
        self._backoff_s = MIN_BACKOFF_S

    @property
    def failure(self) -> FailureRecord | None:
        """The `ScriptWorkers.failure` of its command."""
        return None if self.job.failure is None else FailureRecord(**self.job.failure)

    @property
    def is_preparing(self) -> bool:
        return not self.job.device and self.phase not in (HostPhase.ENDED, HostPhase.FAILED)

    @property
    def exit_status(self) -> int:
        return self.job.exit_status if self.phase is HostPhase.ENDED else WorkerFailedError.exit_code

    async def run(self) -> None:
        """Prepare the host and follow its job to the end. A failure is reported to the user, and not raised."""
        with claim_host(self._launch.run_dir, self.name):
            self._save()
            await self._run_sessions()

    async def _run_sessions(self) -> None:
        try:
            while self.phase is not HostPhase.ENDED:
                try:
                    async with open_session(self._launch.record.config.hosts[self.name]) as session:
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
        is_member = self._is_among(run.members)
        has_left = self._is_among(run.departures)
        has_share = self._is_among(run.shares)
        self.has_joined |= is_member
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
        previous, self.status = self.status, HostStatus(name=self.name, state=state, reason=reason)
        if self.status != previous:  # Once the host has failed, another command may be following it.
            self._save()

    def _is_among(self, workers: Iterable[MemberStatus | DepartureStatus | ShareStatus]) -> bool:
        return any(find_machine(worker.name) == self.name for worker in workers)

    def _save(self) -> None:
        self._files.save(SavedHost(**asdict(self.status), has_job=self._has_job, offsets=self._offsets))

    async def _on_session_ended(self, error: SessionEndedError) -> None:
        """Wait before the next attempt, or raise HostError if there should be none."""
        if self.phase is HostPhase.CONNECTING:
            raise error
        if self._launch.is_stopping:
            raise HostError(error.args[0], "its processes stop by themselves when the run has ended")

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
        launch = self._launch
        facts = await session.call("open", directory=launch.record.find_workspace(self.name))
        self.python_version = facts["python"]
        workspace = Workspace(Path(facts["root"]))
        self.project = workspace.project
        transfers = Transfers(self.name, launch, session, workspace)
        if self.outage:
            log.warning("%s: the SSH connection is open again", self.name)
            self.outage = ""
        job = facts["job"]
        is_own_job = job is not None and Path(job["run_dir"]).name == launch.run_dir.name
        if self.phase is HostPhase.CONNECTING and launch.attaches:
            await self._attach(job if is_own_job and job["is_main"] == self.is_main else None)
        elif self.phase in (HostPhase.STARTING, HostPhase.RUNNING) and job is not None and not is_own_job:
            cause = f"run {Path(job['run_dir']).name} has begun to use it while the connection was down"
            raise HostError(cause, "add the host again when that run has ended")

        for _ in range(MAX_JOBS_PER_SESSION):
            if self.phase in (HostPhase.CONNECTING, HostPhase.COPYING) and not launch.is_stopping:
                await self._copy_and_start(session, transfers)
            if self.phase is HostPhase.STARTING:
                await self._start_job(session)
            if self.phase is not HostPhase.RUNNING:
                return
            if not await self._prepare_restart(was_watched=await self._follow_job(session)):
                break
        else:
            raise HostError("its processes keep being killed", f"check its memory, and see {self._files.log}")

        if self.is_main:
            await transfers.fetch_results(self._spec.launched_ns)
            await transfers.fetch_run(self._spec)
        self._has_job = False
        self._save()
        with suppress(HostError):  # The job's outcome is known, and does not depend on this cleanup.
            await session.call("remove_job")
            await transfers.record_namesakes()

    async def _attach(self, job: dict[str, Any] | None) -> None:
        """Continue with the host's `job` of this run, or without one, wait until the run can use a new job."""
        if job is not None:
            fields: dict[str, Any] = job | {"variables": self._spec.variables}
            self._spec = JobSpec(**fields)
            self.phase = HostPhase.RUNNING
        elif self.is_main:
            self._launch.record_main_job(is_active=False)
            raise HostError("it no longer has the run's processes", "repeat the command to start them again")
        elif not await self._wait_for_server():
            self.phase = HostPhase.ENDED

    async def _wait_for_server(self) -> bool:
        """Wait until the run can use a worker, and return False if it or this command ends first."""
        launch = self._launch
        while not (launch.accepts_workers or launch.is_stopping or launch.is_finished):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        return launch.accepts_workers and not launch.is_stopping

    async def _prepare_restart(self, *, was_watched: bool) -> bool:
        """After a job's end, set the phase in which the next one begins, or return False if there should be none.

        Args:
            was_watched: Whether this session has seen the job alive.
        """
        is_lost = self.job.phase == "lost" or (self.failure and self.failure.exit_code == ServerLostError.exit_code)
        is_retried = not (was_watched or self.is_main) and bool(self._failure_reason or self.job.error)
        if self._launch.is_stopping or not (is_lost or is_retried):
            return False
        if not (self.is_main or await self._wait_for_server()):
            return False
        log.warning(
            "%s: its worker %s; starting it again", self.name, "was stopped by an outage" if is_lost else "had failed"
        )
        self.phase = HostPhase.STARTING if is_lost else HostPhase.COPYING
        return True

    async def _copy_and_start(self, session: SshSession, transfers: Transfers) -> None:
        launch = self._launch
        if launch.changed_files is not None:
            remedy = "undo that, or pause the run and continue it with --run-name, which updates all hosts"
            raise HostError(f"it would train with other files than the run, because {launch.changed_files}", remedy)
        self.phase, self._spec = HostPhase.COPYING, self._new_spec
        wheels = await transfers.prepare_workspace(self._spec)
        await self._start_job(session)
        self.phase = HostPhase.COPYING
        await transfers.copy_project(lambda text: setattr(self, "progress", f"copying, {text} so far"))
        await transfers.copy_wheels(self._spec, wheels)
        self.phase = HostPhase.RUNNING

    async def _start_job(self, session: SshSession) -> None:
        if problem := self._launch.record.config.find_unset_variable():
            raise HostError(*problem)
        await session.call("start_job", **asdict(self._spec))
        self.phase = HostPhase.RUNNING
        self._has_job, self._offsets, self._failure_reason = True, [0, 0, 0], ""
        self._save()

    async def _follow_job(self, session: SshSession) -> bool:
        """Show the job's progress and output until it has ended, and return whether it was alive at any time."""
        launch = self._launch
        was_alive = has_route = is_forwarded = False
        self.sent_states = ()
        if self.is_main:
            self._launch.record_main_job(is_active=True)
        async with AsyncExitStack() as tunnels:
            while True:
                route = None if has_route else await self._open_route(session, tunnels)
                has_route |= route is not None
                record = f"{launch.run_dir.name}/{RECORD_FILE}", self._record_offset
                stop = launch.is_stopping_server if self.is_main else launch.is_stopping
                reply = await session.call("poll", offsets=self._offsets, record=record, stop=stop, route=route)
                await self._on_state(JobState(**reply["state"]), session)
                was_alive |= self.job.phase in ("installing", "running")

                if reply["addresses"] is not None:
                    if not is_forwarded:
                        await self._forward_server(session, reply["addresses"], tunnels)
                    is_forwarded = True
                    await self._send_states(session)
                self._on_record_part(reply["record_part"].encode("latin-1"))
                if any(reply["outputs"]):
                    self._on_output([text.encode("latin-1") for text in reply["outputs"]])
                if reply["has_more"]:
                    continue

                # The output is up to date, so it has the cause of a failure. The host's other workers may train on.
                if not self._failure_reason:
                    self._check_workers()
                if self.job.phase in ("ended", "lost"):
                    return was_alive
                is_started = is_forwarded if self.is_main else has_route
                await asyncio.sleep(POLL_INTERVAL_S if is_started else START_POLL_INTERVAL_S)

    async def _open_route(self, session: SshSession, tunnels: AsyncExitStack) -> dict[str, Any] | None:
        """Return the argument of `Agent.poll` that lets the job start its command, or None if it is too early."""
        launch = self._launch
        if self.is_main:
            return {"join_url": "none", "tunnel_port": 0} if launch.is_prepared else None
        if launch.join_url is None:
            return None
        tunnel_port = await tunnels.enter_async_context(session.forwarding_to_here(launch.read_local_url()))
        return {"join_url": launch.join_url, "tunnel_port": tunnel_port}

    async def _forward_server(self, session: SshSession, addresses: dict[str, str], tunnels: AsyncExitStack) -> None:
        """Make a main host's server and dashboard available here, as if this machine had them."""
        launch = self._launch
        local_url = await tunnels.enter_async_context(session.forwarding_server(addresses["local"], launch.server_port))
        # A machine in a cloud does not know its public address, but this machine reaches it there.
        url = JoinUrl.parse(addresses["join"])
        public = format_address(session.address, parse_address(JoinUrl.parse(addresses["local"]), "server")[1])
        all_addresses = ",".join(dict.fromkeys([*url.split(","), public]))
        launch.write_server_addresses(addresses["join"].replace(url, all_addresses, 1), local_url)
        await tunnels.enter_async_context(session.forwarding_to_host(launch.dashboard, addresses["dashboard"]))
        dashboard_line = launch.write_dashboard_link(addresses.get("dashboard_token", ""))
        if not self._has_shown_dashboard:
            self._has_shown_dashboard = True
            announce(dashboard_line)

    async def _send_states(self, session: SshSession) -> None:
        """Pass the states of all hosts to a main host's server, unless it has them."""
        run_dir = self._launch.run_dir
        if (statuses := read_hosts(run_dir)) != self.sent_states:
            states = {status.name: asdict(status) for status in statuses}
            await session.call("write_host_states", directory=f"{run_dir.name}/{HOSTS_DIR}", states=states)
            self.sent_states = statuses

    async def _on_state(self, job: JobState, session: SshSession) -> None:
        self.progress = f"installing: {textwrap.shorten(job.progress, MAX_PROGRESS_LENGTH)}".removesuffix(": ")
        if job.has_ignored_lock and not self.job.has_ignored_lock:
            text = "%s: it has %s, because the project's version does not suit it or LOSCAR; see %s there"
            packages = ", ".join(await session.call("list_changed_packages"))
            log.warning(text, self.name, packages, self.project.with_name("installation.log"))
        main_host = self._launch.record.main_host
        if job.uses_tunnel and not self.job.uses_tunnel:
            self._launch.log_notice(self.name, "it reaches the server through a tunnel in its SSH connection")
            if main_host is not None:
                text = "%s reaches %s only through this machine, so it trains only while this command runs"
                log.warning(f"{text}. --nat avoids that", self.name, main_host)
        self.job = job

    def _on_record_part(self, part: bytes) -> None:
        """Add the copied files that the host's script has used to this machine's record, which selects the next run."""
        lines = part.rpartition(b"\n")[0]  # The next part begins with the incomplete line.
        self._record_offset += len(lines)
        record = self._launch.used_files
        for name, value in parse_entries(lines):
            is_copied = Path(name) in self._launch.files.copied
            if isinstance(value, str) and is_copied:
                record.add_input(name, value)
            elif isinstance(value, int) and (is_copied or self.is_main):
                record.add_output(name, value)

    def _on_output(self, outputs: list[bytes]) -> None:
        """Append the new parts of `Workspace.outputs` to the host's log, and show those of the main worker."""
        self._script_output = b"".join([self._script_output, *outputs[:2]])[-MAX_SEARCHED_BYTES:]
        self._files.append_to_log(outputs)

        for index, stream in enumerate((sys.stdout, sys.stderr, sys.stderr)):
            self._offsets[index] += len(outputs[index])
            if self.is_main:
                with suppress(OSError):  # Neither must a closed terminal.
                    stream.buffer.write(outputs[index])
                    stream.flush()
        self._save()

    def _check_workers(self) -> None:
        """If one of the host's workers has failed, record the reason and tell the user."""
        job, failure = self.job, self.failure
        has_exited = job.phase == "ended" and not (job.was_stopped or job.error)
        if failure is None and has_exited and job.exit_status:  # It was killed, or has crashed.
            message = f"its command exited with status {job.exit_status}"
            failure = FailureRecord(WorkerFailedError.exit_code, message, lacks_cause=True)
        if failure is None or failure.is_unneeded:
            return

        output = self._script_output.decode(errors="replace")
        self._failure_reason = append_cause(failure.message, output) if failure.lacks_cause else failure.message
        advice = self._launch.files.advise_on_failure(output, self.project, self._spec.variables)
        if failure.exit_code == ConnectError.exit_code:
            self._report("it reaches the server neither directly nor through SSH", [CONNECT_HINT])
        elif self.is_main:  # The user has seen its output.
            announce(*map(WarningLine, advice))
        else:
            remedies = [FULL_DISK_HINT] if is_full_disk(output) else advice or [f"see {self._files.log}"]
            self._report(failure.message, [*output.splitlines()[-NUM_QUOTED_LINES:], *remedies])

    def _report(self, cause: str, details: Iterable[str]) -> None:
        log.error("%s: %s", self.name, cause)
        announce(*(WarningLine(f"  {line}") for line in details))
