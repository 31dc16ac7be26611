"""`loscar status`: shows the status of a run, once or until the run finishes."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.hosts.remote_run import find_remote_run, reach_servers
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.status_text import format_algorithm, format_notes, format_summary, format_title
from loscar_cli.run_dir.reader import read_statuses
from loscar_cli.strict_json import print_json_text
from loscar_core.errors import ConnectError, JoinUrlError, RunFinishedError
from loscar_core.server.status import RunStatus
from loscar_core.system import event_loops
from loscar_core.system.file_search import find_modification_times
from loscar_proto.convert.status_json import to_json
from loscar_proto.rpc.address import LAUNCH_DIR

if TYPE_CHECKING:
    from loscar_proto.rpc.admin_client import AdminClient

REFRESH_S = 1.0
RECONNECT_TIMEOUT_S = 600.0


def add_arguments(parser: ArgumentParser) -> None:
    options.add_server_address(parser)
    parser.add_argument("--watch", action="store_true", help="update the status until the run finishes")
    parser.add_argument("--verbose", action="store_true", help="also show protocol details, such as rounds and latency")
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    from loscar_proto.rpc.admin_client import AdminClient

    async def show() -> None:
        security = options.read_client_security(args)
        async with reach_servers(args.server) as [server, *_], AdminClient(server, security) as client:
            await (_watch if args.watch else _print_once)(client, args)

    remote = None if args.server else find_remote_run()
    try:
        event_loops.run(show())
    except RunFinishedError:
        assert remote is not None
        status = event_loops.run(remote.fetch_last_status())
        _print_result(status, "Repeat the launch command to fetch its files.", as_json=args.json)
    except (ConnectError, JoinUrlError):
        if args.server or os.environ.get("LOSCAR_JOIN") or remote or not _print_finished_run(as_json=args.json):
            raise
    return 0


def _print_finished_run(*, as_json: bool) -> bool:
    """Print the result of the latest run in this directory. Return False if there is none, or it has not finished."""
    times = find_modification_times(LAUNCH_DIR, "*/metrics.jsonl", ".*/metrics.jsonl")
    latest = max(times, key=times.__getitem__, default=None)
    if latest is None or not (statuses := read_statuses(latest.parent)) or statuses[-1].phase != "finished":
        return False
    _print_result(statuses[-1], f"Report: {latest.with_name('report.html')}", as_json=as_json)
    return True


def _print_result(status: RunStatus, last_line: str, *, as_json: bool) -> None:
    if as_json:
        print_json_text(to_json(status))
    else:
        print(format_title(status), format_summary(status), last_line, sep="\n")


async def _print_once(client: AdminClient, args: Namespace) -> None:
    status = await client.status()
    if args.json:
        print_json_text(to_json(status))
        return
    display = StatusDisplay(sys.stdout, verbose=args.verbose)
    display.print_table(status)
    display.print(format_algorithm(status.method, status.selection, status.merge))
    for line in format_notes(status):
        display.print(line)


async def _watch(client: AdminClient, args: Namespace) -> None:
    status = await client.status()
    with StatusDisplay(sys.stdout, quiet=args.json, verbose=args.verbose) as display:
        while True:
            if args.json:
                print_json_text(to_json(status))
            display.show(status)
            if status.phase == "finished":
                break
            await asyncio.sleep(REFRESH_S)
            status = await _poll_until_reconnected(client, display, status)
    display.print(format_summary(status))


async def _poll_until_reconnected(client: AdminClient, display: StatusDisplay, last: RunStatus) -> RunStatus:
    """Return the next status, waiting for a restarted server as long as workers do by default.

    Raises:
        ConnectError: If no server has replied by then.
    """
    deadline_s = None
    while True:
        try:
            status = await client.status()
        except ConnectError as error:
            if deadline_s is None:
                deadline_s = time.monotonic() + RECONNECT_TIMEOUT_S
                display.print("the server is not responding; waiting for it (Ctrl+C to quit)")
            if time.monotonic() >= deadline_s:
                text = f"the server stopped responding while the run was {last.phase} at step {last.step}: {error}"
                raise ConnectError(text).with_hint(error.hint) from None
            await client.close()  # A new channel connects at once, without gRPC's growing delay.
            await asyncio.sleep(REFRESH_S)
        else:
            if deadline_s is not None:
                display.print("the server is responding again")
            return status
