"""Lets commands such as `loscar status` reach the hosts of a run through SSH."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from loscar_cli.hosts.fleet_record import FleetRecord
from loscar_cli.hosts.remote.messages import DescribeRun, Inventory, Open, RunFiles
from loscar_cli.hosts.remote.workspace import FORWARDING_HINT, HostError, Workspace
from loscar_cli.launch.run_history import find_latest_run
from loscar_core.errors import ConnectError

if TYPE_CHECKING:
    from loscar_cli.hosts.downloads import Downloads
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
            raise ConnectError(f"{name}: {error.args[0]}").with_hint(error.args[1]) from error

    async def fetch_launch_options(self) -> list[str] | None:
        """Return the options of `loscar launch` on the main host, or None if it has no job. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (_, found):
            is_own = found.job is not None and Path(found.job.run_dir).name == self.run_dir.name
            return list(takewhile("--".__ne__, found.job.arguments)) if found.job and is_own else None

    @asynccontextmanager
    async def open_downloads(self) -> AsyncIterator[tuple[Downloads, Inventory]]:
        """Yield the downloads from the main host, and what its workspace has. Raises ConnectError."""
        from loscar_cli.hosts.downloads import Downloads
        from loscar_cli.hosts.project_files import list_launcher_files

        name, protected = str(self.record.main_host), [self.run_dir, *list_launcher_files(self.run_dir.parent)]
        async with self.connect(name) as (session, found):
            yield Downloads(name, self.run_dir, protected, session, Workspace(Path(found.root))), found

    async def describe(self) -> RunFiles:
        """Return what the main host has of the run. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (session, _):
            return await session.call(DescribeRun(self.run_dir.name))

    @asynccontextmanager
    async def forward_server(self) -> AsyncIterator[str]:
        """Yield a join URL that leads to the main host's server through SSH. Raises ConnectError."""
        async with self.connect(str(self.record.main_host)) as (session, _):
            addresses = (await session.call(DescribeRun(self.run_dir.name))).addresses
            if addresses is None:
                subject = f"{self.run_dir.name} on {self.record.main_host}"
                raise ConnectError(f"{subject} is starting or ending").with_hint("try again, or see `loscar logs`")
            if not await session.can_reach(addresses["dashboard"]):
                raise HostError("SSH cannot forward a connection to the server", FORWARDING_HINT)
            async with session.forwarding_server(addresses["local"], port=0) as url:
                yield url


def find_remote_run(output: Path, name: str | None = None) -> RemoteRun | None:
    """Return the named or the latest run if its server is on a host, and no command has seen its end yet."""
    run_dir = output / name if name else find_latest_run(output)
    if run_dir is None or (record := FleetRecord.read(run_dir)) is None or not record.is_active:
        return None
    return RemoteRun(run_dir, record)
