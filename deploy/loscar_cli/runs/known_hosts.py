"""Lists the hosts that a directory's runs have used, and asks them what they keep."""

from __future__ import annotations

import asyncio
from argparse import ArgumentParser
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec

from loscar_cli.hosts.config import HostConfig, read_fleet_config
from loscar_cli.hosts.fleet_record import HOSTS_ROOT, FleetRecord
from loscar_cli.hosts.remote.messages import HostUse, Reply, Request, Survey, WorkspaceUse
from loscar_cli.hosts.remote.workspace import HostError
from loscar_cli.hosts.ssh import open_session
from loscar_cli.runs.catalog import list_runs
from loscar_core.errors import UnreadableFileError
from loscar_core.system.atomic_files import write_atomic
from loscar_proto.formats.stored_json import read_stored_json
from loscar_proto.formats.version import record_format

KNOWN_HOSTS_FILE = ".loscar-hosts.json"
"""Lists the hosts beside the runs, because they keep their environments after the last of their runs was removed."""


class KnownHost(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How to reach a host, and the name of the project's `workspace` there, which is empty if it is unknown."""

    name: str
    ssh: str
    python: str
    directory: str
    workspace: str

    @property
    def root(self) -> str:
        return f"{self.directory}/{HOSTS_ROOT}"

    async def call(self, request: Request[Reply]) -> Reply:
        """Open a session for one request. Raises HostError."""
        async with open_session(HostConfig(ssh=self.ssh, python=self.python)) as session:
            return await session.call(request)


class HostSurvey(NamedTuple):
    """What a host keeps, or else None and the `problem` that has prevented its answer."""

    host: KnownHost
    use: HostUse | None
    problem: str = ""

    @property
    def own(self) -> WorkspaceUse | None:
        """The workspace of this project."""
        workspaces = [] if self.use is None else self.use.workspaces
        return next((workspace for workspace in workspaces if workspace.name == self.host.workspace), None)


def add_hosts_option(parser: ArgumentParser) -> None:
    text = "the hosts, as for `loscar launch` (default: those of the runs that were launched here)"
    parser.add_argument("--hosts", metavar="HOST,…|FILE.toml", help=text)


def list_hosts_of(record: FleetRecord | None) -> list[KnownHost]:
    if record is None:
        return []
    return [
        KnownHost(name, host.ssh, host.python, host.directory, PurePosixPath(record.find_workspace(name)).name)
        for name, host in record.config.hosts.items()
    ]


def list_known_hosts(output: Path, given: str | None = None) -> list[KnownHost]:
    """Return the hosts of all runs in `output`, or only those in the value `given` of `--hosts`. Raises ConfigError."""
    hosts = read_stored_json(output / KNOWN_HOSTS_FILE, list[KnownHost]) or []
    for run in list_runs(output):
        with suppress(UnreadableFileError):
            hosts += list_hosts_of(run.record)
    hosts = list({(host.directory, host.workspace): host for host in hosts}.values())  # The latest address counts.
    if given is None:
        return hosts
    workspaces = {(host.name, host.directory): host.workspace for host in hosts}
    return [
        KnownHost(name, host.ssh, host.python, host.directory, workspaces.get((name, host.directory), ""))
        for name, host in read_fleet_config(given).hosts.items()
    ]


def remember_hosts(output: Path) -> None:
    """Keep the hosts known although a run's record is about to lose them."""
    if hosts := list_known_hosts(output):
        record_format(output)
        write_atomic(output / KNOWN_HOSTS_FILE, msgspec.json.encode(hosts))


async def survey_hosts(hosts: Iterable[KnownHost]) -> Sequence[HostSurvey]:
    """Ask all hosts at the same time."""

    async def survey(host: KnownHost) -> HostSurvey:
        try:
            return HostSurvey(host, await host.call(Survey(host.root)))
        except HostError as error:
            return HostSurvey(host, None, error.args[0])

    return await asyncio.gather(*map(survey, hosts))
