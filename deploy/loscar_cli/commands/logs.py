"""`loscar logs`: prints the output of a run's host, or the server's log of a run without hosts."""

from __future__ import annotations

import asyncio
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import suppress
from pathlib import Path

from loscar_cli.hosts.host_files import HostFiles
from loscar_cli.hosts.remote.messages import ReadJob
from loscar_cli.hosts.remote.workspace import Workspace
from loscar_cli.hosts.remote_run import RemoteRun
from loscar_cli.log_format import announce
from loscar_cli.runs.catalog import Run, add_run_arguments, find_run
from loscar_core.errors import ConfigError
from loscar_core.system import event_loops

FOLLOW_INTERVAL_S = 0.5


def add_arguments(parser: ArgumentParser) -> None:
    add_run_arguments(parser)
    parser.add_argument("host", metavar="HOST", nargs="?", help="name of one of its hosts (default: the main worker)")
    parser.add_argument("--follow", action="store_true", help="print further output until the command ends")


def run(args: Namespace) -> int:
    """Print a host's saved log, and then the output that no `loscar launch` has fetched yet.

    Raises:
        ConfigError: If there is no such run, or it has no such host.
        ConnectError: If the host may have further output, but is unreachable.
    """
    launched, host = _select(args)
    if (record := launched.record) is None:
        if host is not None:
            raise ConfigError(f"{launched.name} has no hosts, so it has none called {host!r}")
        _print_server_log(launched, follows=args.follow)
        return 0
    name = record.config.find_host("HOST", host or record.main_host or next(iter(record.config.hosts)))
    event_loops.run(_print_output(RemoteRun(launched.directory, record), name, follows=args.follow))
    return 0


def _select(args: Namespace) -> tuple[Run, str | None]:
    """Return the run and the host. A single name is that of a host of the default run, or else that of a run."""
    if args.run is not None and args.host is None:
        with suppress(ConfigError):
            default = find_run(args.output, None)
            if default.record is not None:
                return default, default.record.config.find_host("HOST", args.run)
    return find_run(args.output, args.run), args.host


def _print_server_log(launched: Run, *, follows: bool) -> None:
    path, offset = launched.directory / "logs" / "server.log", 0
    announce(f"This is {path}. The script of {launched.name} has printed to the terminal of its launch.")
    while True:
        is_last = not (follows and launched.has_launcher)
        with suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(offset if offset <= path.stat().st_size else 0)  # A large log is rotated.
            _write(file.read())
            offset = file.tell()
        if is_last:
            return
        time.sleep(FOLLOW_INTERVAL_S)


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
