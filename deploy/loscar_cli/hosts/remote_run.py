"""Lets commands such as `loscar status` reach the hosts of the latest run in this directory through SSH."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote.workspace import HostError
from loscar_cli.launch.run_history import find_latest_run
from loscar_core.errors import ConnectError, LoscarError, RunFinishedError
from loscar_core.server.status import RunStatus
from loscar_proto.convert.status_json import from_json
from loscar_proto.rpc.address import LAUNCH_DIR, parse_servers

if TYPE_CHECKING:
    from loscar_cli.hosts.ssh import SshSession


class RemoteRun(NamedTuple):
    """The directory and the record of a run with hosts."""

    run_dir: Path
    record: FleetRecord

    @asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator[tuple[SshSession, dict[str, Any]]]:
        """Yield a session with a host, and the result of `Agent.open`. Raises ConnectError."""
        from loscar_cli.hosts.ssh import open_session

        try:
            async with open_session(self.record.config.hosts[name]) as session:
                yield session, await session.call("open", directory=self.record.find_workspace(name))
        except HostError as error:
            raise ConnectError(f"{name}: {error.args[0]}").with_hint(error.args[1]) from None

    async def fetch_launch_options(self) -> list[str] | None:
        """Return the options of `loscar launch` on the main host, or None if it has no job. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (_, facts):
            job = facts["job"]
        if job is None or Path(job["run_dir"]).name != self.run_dir.name:
            return None
        return list(takewhile("--".__ne__, job["arguments"]))

    async def fetch_last_status(self) -> RunStatus:
        """Return the last status of a run that has finished on its main host. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (session, _):
            return from_json((await session.call("describe_run", name=self.run_dir.name))["last_status"])


def find_run_with_hosts(output: Path = LAUNCH_DIR, name: str | None = None) -> RemoteRun | None:
    """Return the run called `name`, by default the latest run, if it has hosts."""
    run_dir = output / name if name else find_latest_run(output)
    if run_dir is None or (record := FleetRecord.read(run_dir)) is None:
        return None
    return RemoteRun(run_dir, record)


def find_remote_run(output: Path = LAUNCH_DIR, name: str | None = None) -> RemoteRun | None:
    """Return the named or the latest run if its server is on a host, and no command has seen its end yet."""
    run = find_run_with_hosts(output, name)
    return run if run and run.record.is_active else None


@asynccontextmanager
async def reach_servers(given: str | None) -> AsyncIterator[list[str]]:
    """Yield the servers that a command's JOIN_URL names, or else forward a port to that of this directory's run.

    Raises:
        ConnectError: If the main host is unreachable, or its server is not running.
        RunFinishedError: If the run has finished there, and its server has exited.
    """
    remote = None if given or os.environ.get("LOSCAR_JOIN") else find_remote_run()
    if remote is None:
        yield list(parse_servers(given))
        return
    async with remote.connect(str(remote.record.main_host)) as (session, _):
        run = await session.call("describe_run", name=remote.run_dir.name)
        if run["addresses"] is None:
            raise _explain_missing_server(f"{remote.run_dir.name} on {remote.record.main_host}", run)
        async with session.forwarding_server(run["addresses"]["local"], port=0) as url:
            yield list(parse_servers(url))


def _explain_missing_server(subject: str, run: dict[str, Any]) -> LoscarError:
    if run["is_job_alive"]:
        return ConnectError(f"{subject} is starting or ending").with_hint("try again, or see `loscar logs`")
    if not run["is_finished"]:
        hint = "see `loscar logs` for the reason, and repeat the launch command to continue it or to fetch its files"
        return ConnectError(f"{subject} has stopped before its end").with_hint(hint)
    return RunFinishedError(f"{subject} has finished").with_hint("repeat the launch command to fetch its files")
