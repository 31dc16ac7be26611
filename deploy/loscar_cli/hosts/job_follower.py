"""Polls a host's job: opens its tunnels, brings its output here, and explains its failure."""

from __future__ import annotations

import logging
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from pathlib import Path

from loscar_cli.hosts.fleet_files import FleetFiles
from loscar_cli.hosts.host_files import HostFiles
from loscar_cli.hosts.remote.messages import DescribeRun, JobReport, JobSpec, PollJob
from loscar_cli.hosts.remote.workspace import FORWARDING_HINT, FULL_DISK_HINT, Workspace, is_full_disk
from loscar_cli.hosts.ssh import SshSession
from loscar_cli.launch.events import JobChanged, Poll
from loscar_cli.launch.failure_cause import MAX_SEARCHED_BYTES, append_cause
from loscar_cli.launch.job_state import JobState
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.run_dir.reader import HOSTS_DIR, read_hosts
from loscar_core.errors import ConnectError, WorkerFailedError
from loscar_core.project.script_report import FailureRecord
from loscar_core.project.used_files import RECORD_FILE, parse_entries
from loscar_proto.rpc.address import format_address, parse_address
from loscar_proto.rpc.join_url import JoinUrl

log = logging.getLogger("loscar")

NUM_QUOTED_LINES = 5


class JobFollower:
    """The launcher's side of the jobs of one host."""

    def __init__(self, fleet: FleetFiles, files: HostFiles, spec: JobSpec) -> None:
        self._name = files.saved.name
        self._fleet = fleet
        self._files = files
        self._spec = spec
        self._tunnels = AsyncExitStack()
        self._has_route = self._is_forwarded = self._hides_server = False
        self._sent_states: dict[str, object] = {}
        self._record_offset = 0
        self._script_output = b""
        self._reason = ""
        self._notices: set[str] = set()

    def on_new_job(self) -> None:
        self._reason, self._script_output = "", b""
        self._files.save(offsets=[0, 0, 0])

    async def close_tunnels(self) -> None:
        """Close the forwarded ports, which serve only one job in one session."""
        self._has_route = self._is_forwarded = False
        self._sent_states = {}
        await self._tunnels.aclose()

    async def poll(self, session: SshSession, workspace: Workspace, order: Poll) -> JobChanged:
        """Carry out an order. Raises HostError."""
        fleet, run_dir = self._fleet, workspace.runs / self._fleet.run_dir.name
        route = await self._open_route(session) if order.may_begin and not self._has_route else None
        offsets = dict(zip(map(str, workspace.outputs), self._files.saved.offsets, strict=True))
        offsets[str(run_dir / RECORD_FILE)] = self._record_offset
        hosts = read_hosts(fleet.run_dir) if self._spec.is_main else ()
        states: dict[str, object] = {f"{run_dir / HOSTS_DIR / host.name}.json": asdict(host) for host in hosts}
        report = await session.call(PollJob(offsets, order.stop, route, {} if states == self._sent_states else states))

        *outputs, record_part = (part.encode("latin-1") for part in report.parts)
        self._on_record_part(record_part)
        self._on_output(outputs)
        self._warn_about(report, workspace)
        if report.addresses is not None:
            self._sent_states = states
            if fleet.dashboard and not self._is_forwarded:
                await self._forward_server(session, report.addresses)
        # Once the output is up to date, it has the cause of a failure. The host's other workers may train on.
        if not (report.has_more or self._reason):
            self._check_workers(report.state, workspace.project)
        return JobChanged(report.state, self._reason, report.has_more, self._hides_server)

    async def _open_route(self, session: SshSession) -> tuple[str, int]:
        self._has_route = True
        if self._spec.is_main:
            return "none", 0
        port = await self._tunnels.enter_async_context(session.forwarding_to_here(self._fleet.read_local_url()))
        return self._fleet.read_hosts_url(), port

    async def _forward_server(self, session: SshSession, addresses: dict[str, str]) -> None:
        """Make a main host's server and dashboard available here, as if this machine had them."""
        fleet, enter = self._fleet, self._tunnels.enter_async_context
        local_url = await enter(session.forwarding_server(addresses["local"], fleet.server_port))
        # A machine in a cloud does not know its public address, but this machine reaches it there.
        url = JoinUrl.parse(addresses["join"])
        public = format_address(session.address, parse_address(JoinUrl.parse(addresses["local"]), "server")[1])
        all_addresses = ",".join(dict.fromkeys([*url.split(","), public]))
        fleet.write_server_addresses(addresses["join"].replace(url, all_addresses, 1), local_url)
        await enter(session.forwarding_to_host(fleet.dashboard, addresses["dashboard"]))
        dashboard_line = fleet.write_dashboard_link(addresses.get("dashboard_token", ""))

        self._is_forwarded, self._hides_server = True, not await session.can_reach(addresses["dashboard"])
        if self._hides_server:  # The server may only have exited.
            self._hides_server = (await session.call(DescribeRun(fleet.run_dir.name))).addresses is not None
        if self._hides_server:
            text = "SSH cannot forward a connection to the server, so `status`, `stop` and the dashboard fail here"
            self._warn(f"{text}; {FORWARDING_HINT}")
        elif fleet.shows_dashboard and self._is_news(dashboard_line):
            announce(dashboard_line)

    def _warn_about(self, report: JobReport, workspace: Workspace) -> None:
        if packages := ", ".join(report.changed_packages):
            cause = "the project's version does not suit it or LOSCAR"
            self._warn(f"it has {packages}, because {cause}; see {workspace.installation_log} there")
        notice = "it reaches the server through a tunnel in its SSH connection"
        if report.state.uses_tunnel and self._is_news(notice):
            self._fleet.log_notice(self._name, notice)
            if (main_host := self._fleet.record.main_host) is not None:
                text = "%s reaches %s only through this machine, so it trains only while this command runs"
                log.warning(f"{text}. --nat avoids that", self._name, main_host)

    def _warn(self, text: str) -> None:
        if self._is_news(text):
            log.warning("%s: %s", self._name, text)

    def _is_news(self, text: str) -> bool:
        is_news = text not in self._notices
        self._notices.add(text)
        return is_news

    def _on_record_part(self, part: bytes) -> None:
        """Add the copied files that the host's script has used to this machine's record, which selects the next run."""
        lines = part.rpartition(b"\n")[0]  # The next part begins with the incomplete line.
        self._record_offset += len(lines)
        record = self._fleet.used_files
        for name, value in parse_entries(lines):
            is_copied = Path(name) in self._fleet.files.copied
            if isinstance(value, str) and is_copied:
                record.add_input(name, value)
            elif isinstance(value, int) and (is_copied or self._spec.is_main):
                record.add_output(name, value)

    def _on_output(self, outputs: list[bytes]) -> None:
        """Append the new parts of `Workspace.outputs` to the host's log, and show those of the main worker."""
        if not any(outputs):
            return
        self._script_output = b"".join([self._script_output, *outputs[:2]])[-MAX_SEARCHED_BYTES:]
        for stream, output in zip((sys.stdout, sys.stderr, sys.stderr), outputs, strict=True):
            if self._spec.is_main:
                with suppress(OSError):  # A closed terminal must not end the run.
                    stream.buffer.write(output)
                    stream.flush()
        self._files.append_to_log(outputs)

    def _check_workers(self, job: JobState, project: Path) -> None:
        """If one of the host's workers has failed, record the reason and tell the user."""
        failure = None if job.failure is None else FailureRecord(**job.failure)
        has_exited = job.phase == "ended" and not (job.was_stopped or job.error)
        if failure is None and has_exited and job.exit_status:  # It was killed, or has crashed.
            message = f"its command exited with status {job.exit_status}"
            failure = FailureRecord(WorkerFailedError.exit_code, message, lacks_cause=True)
        if failure is None or failure.is_unneeded:
            return

        output = self._script_output.decode(errors="replace")
        self._reason = append_cause(failure.message, output) if failure.lacks_cause else failure.message
        details = self._fleet.files.advise_on_failure(output, project, self._spec.variables)
        if failure.exit_code == ConnectError.exit_code:
            log.error("%s: it reaches the server neither directly nor through SSH", self._name)
            details = [f"{FORWARDING_HINT}, or name a reachable address with --advertise"]
        elif not self._spec.is_main:  # The user has seen the main worker's output.
            log.error("%s: %s", self._name, failure.message)
            remedies = [FULL_DISK_HINT] if is_full_disk(output) else details or [f"see {self._files.log}"]
            details = [*output.splitlines()[-NUM_QUOTED_LINES:], *remedies]
        announce(*(WarningLine(f"  {line}") for line in details))
