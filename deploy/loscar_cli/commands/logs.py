"""`loscar logs`: prints the output of a host of the latest run in this directory."""

from __future__ import annotations

import asyncio
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from loscar_cli.hosts.host_files import HostFiles
from loscar_cli.hosts.remote.messages import ReadJob
from loscar_cli.hosts.remote.workspace import Workspace
from loscar_cli.hosts.remote_run import RemoteRun, find_run_with_hosts
from loscar_core.errors import ConfigError
from loscar_core.system import event_loops
from loscar_proto.rpc.address import LAUNCH_DIR

FOLLOW_INTERVAL_S = 0.5


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("host", metavar="HOST", nargs="?", help="name of the host (default: the main worker)")
    parser.add_argument("--follow", action="store_true", help="print further output until the host's command ends")


def run(args: Namespace) -> int:
    """Print the host's saved log, and then the output that no `loscar launch` has fetched yet.

    Raises:
        ConfigError: If the latest run has no such host.
        ConnectError: If the host may have further output, but is unreachable.
    """
    remote = find_run_with_hosts()
    if remote is None:
        raise ConfigError("the latest run in this directory has no hosts, or there is none").with_hint(
            f"run this where you have run `loscar launch --hosts`; other logs are in {LAUNCH_DIR}/RUN/logs"
        )
    record = remote.record
    name = record.config.find_host("HOST", args.host or record.main_host or next(iter(record.config.hosts)))
    event_loops.run(_print_output(remote, name, follows=args.follow))
    return 0


async def _print_output(remote: RemoteRun, name: str, *, follows: bool) -> None:
    files = HostFiles(remote.run_dir, name)
    saved = files.saved
    _write(files.log.read_bytes() if files.log.exists() else b"")
    if not saved.has_job:
        return
    async with remote.connect(name) as (session, found):
        offsets = dict(zip(map(str, Workspace(Path(found.root)).outputs), saved.offsets, strict=True))
        while True:
            report = await session.call(ReadJob(offsets))
            offsets = {path: offsets[path] + len(part) for path, part in zip(offsets, report.parts, strict=True)}
            _write("".join(report.parts).encode("latin-1"))
            if not report.has_more:
                if not (follows and report.state.phase in ("installing", "running")):
                    return
                await asyncio.sleep(FOLLOW_INTERVAL_S)


def _write(output: bytes) -> None:
    sys.stdout.buffer.write(output)
    sys.stdout.flush()
