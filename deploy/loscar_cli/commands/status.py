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
from loscar_cli.hosts.remote.workspace import FORWARDING_HINT
from loscar_cli.log_format import escape
from loscar_cli.monitor.display import StatusDisplay
from loscar_cli.monitor.status_text import (
    format_algorithm,
    format_notes,
    format_summary,
    format_title,
    list_summary_lines,
)
from loscar_cli.run_dir.reader import read_statuses
from loscar_cli.runs.catalog import Run, add_output_option, add_run_or_server_argument, find_run_unless_server
from loscar_cli.runs.observation import Observation, observe_reachable, reach_servers
from loscar_cli.strict_json import print_json_text
from loscar_core.errors import ConnectError, JoinUrlError
from loscar_core.project.trainings import find_training_dir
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
    add_run_or_server_argument(parser)
    parser.add_argument("--watch", action="store_true", help="update the status until the run finishes")
    parser.add_argument("--verbose", action="store_true", help="also show protocol details, such as rounds and latency")
    add_output_option(parser)
    options.add_json_option(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    launched = find_run_unless_server(args, args.output)
    try:
        event_loops.run(show(launched, args))
    except (ConnectError, JoinUrlError):
        if launched or args.server or os.environ.get("LOSCAR_JOIN") or not _print_finished_run(as_json=args.json):
            raise
    return 0


async def show(launched: Run | None, args: Namespace) -> None:
    """Print the status of a launched run, or else that of the server in `args`."""
    from loscar_proto.rpc.admin_client import AdminClient

    if launched is not None and not (observation := await observe_reachable(launched)).is_served:
        print_observation(observation, as_json=args.json)
        return
    security = options.read_client_security(args)
    try:
        async with reach_servers(launched, args.server) as [server, *_], AdminClient(server, security) as client:
            await (_watch(client, args, launched) if args.watch else _print_once(client, args))
    except ConnectError as error:
        if launched is None or FORWARDING_HINT in error.hint:
            raise
        # The server does not listen while a launch starts, changes to its next training, or ends.
        print_observation(await observe_reachable(launched.reread()), as_json=args.json)


def print_observation(observation: Observation, *, as_json: bool = False) -> None:
    """Print the state and the last recorded status of a run, and what the user can do with it."""
    status = observation.statuses[observation.selected]
    if as_json:
        print_json_text(to_json(status))
        return
    report = find_training_dir(observation.run.directory, observation.selected) / "report.html"
    lines = [observation.describe()]
    if status.elapsed_s >= 0:
        lines += [format_title(status), *list_summary_lines(status)]
    if observation.run.remote is None and report.exists():
        lines.append(f"Report: {report}")
    print(*map(escape, [*lines, *observation.advise()]), sep="\n")


def _print_finished_run(*, as_json: bool) -> bool:
    """Print the result of this directory's latest server, as of Compose. Return False unless it has finished."""
    times = find_modification_times(LAUNCH_DIR, "*/metrics.jsonl", ".*/metrics.jsonl")
    latest = max(times, key=times.__getitem__, default=None)
    if latest is None or not (statuses := read_statuses(latest.parent)) or statuses[-1].phase != "finished":
        return False
    if as_json:
        print_json_text(to_json(statuses[-1]))
    else:
        report = latest.with_name("report.html")
        print(format_title(statuses[-1]), format_summary(statuses[-1]), f"Report: {report}", sep="\n")
    return True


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


async def _watch(client: AdminClient, args: Namespace, launched: Run | None) -> None:
    status = await client.status()
    with StatusDisplay(sys.stdout, quiet=args.json, verbose=args.verbose) as display:
        while True:
            if args.json:
                print_json_text(to_json(status))
            display.show(status)
            if status.phase == "finished":
                break
            await asyncio.sleep(REFRESH_S)
            status = await _poll_until_reconnected(client, display, status, launched)
    display.print(format_summary(status))


async def _poll_until_reconnected(
    client: AdminClient, display: StatusDisplay, last: RunStatus, launched: Run | None
) -> RunStatus:
    """Return the next status, waiting for a restarted server as long as workers do by default.

    Raises:
        ConnectError: If no server has replied by then, or the command of a `launched` run has ended.
    """
    deadline_s = None
    while True:
        try:
            status = await client.status()
        except ConnectError as error:
            if launched is not None and not (await observe_reachable(launched.reread())).is_going_on:
                raise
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
