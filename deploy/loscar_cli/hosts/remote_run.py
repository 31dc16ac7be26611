"""Lets commands such as `loscar status` reach the hosts of the latest run in this directory through SSH."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote.messages import DescribeRun, Inventory, Open
from loscar_cli.hosts.remote.workspace import FORWARDING_HINT, HostError
from loscar_cli.launch.run_history import find_latest_run
from loscar_core.errors import ConnectError, RunFinishedError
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
    async def connect(self, name: str) -> AsyncIterator[tuple[SshSession, Inventory]]:
        """Yield a session with a host, and what its workspace has. Raises ConnectError."""
        from loscar_cli.hosts.ssh import open_session

        try:
            async with open_session(self.record.config.hosts[name]) as session:
                yield session, await session.call(Open(self.record.find_workspace(name)))
        except HostError as error:
            raise ConnectError(f"{name}: {error.args[0]}").with_hint(error.args[1]) from None

    async def fetch_launch_options(self) -> list[str] | None:
        """Return the options of `loscar launch` on the main host, or None if it has no job. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (_, found):
            is_own = found.job is not None and Path(found.job.run_dir).name == self.run_dir.name
            return list(takewhile("--".__ne__, found.job.arguments)) if found.job and is_own else None

    async def fetch_last_status(self) -> RunStatus:
        """Return the last status of a run that has finished on its main host. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (session, _):
            return from_json((await session.call(DescribeRun(self.run_dir.name))).last_status)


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
    subject = f"{remote.run_dir.name} on {remote.record.main_host}"
    async with remote.connect(str(remote.record.main_host)) as (session, found):
        run = await session.call(DescribeRun(remote.run_dir.name))
        if run.addresses is not None:
            if not await session.can_reach(run.addresses["dashboard"]):
                raise HostError("SSH cannot forward a connection to the server", FORWARDING_HINT)
            async with session.forwarding_server(run.addresses["local"], port=0) as url:
                yield list(parse_servers(url))
        elif found.is_job_alive:
            raise ConnectError(f"{subject} is starting or ending").with_hint("try again, or see `loscar logs`")
        elif run.last_status:
            raise RunFinishedError(f"{subject} has finished").with_hint("repeat the launch command to fetch its files")
        else:
            hint = "see `loscar logs` for the reason, and repeat the launch command to continue it or fetch its files"
            raise ConnectError(f"{subject} has stopped before its end").with_hint(hint)
