"""`loscar status`: prints the status of a run, once or continuously."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from loscar_cli.monitor.progress_table import make_console, status_table
from loscar_cli.monitor.status_text import DEPARTURE_REASONS
from loscar_cli.monitor.terminal import WatchDisplay
from loscar_cli.monitor.trackers import ExperimentTrackerGroup, open_trackers
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_cli.strict_json import print_json_text
from loscar_core.errors import ConnectError
from loscar_core.server.missing_final_updates import describe_missing_final_update
from loscar_core.server.status import RunStatus
from loscar_core.units import format_duration
from loscar_proto.convert.status_json import to_json
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity

REFRESH_S = 1.0


async def show_status(
    target: str | None,
    security: ClientSecurity,
    *,
    as_json: bool,
    watch: bool,
    verbose: bool = False,
    tracker_names: Sequence[str] = (),
    output: Path | None = None,
) -> int:
    """Print the server's status and return the exit code.

    Args:
        target: Server address or join URL. None selects `LOSCAR_JOIN` or the default address.
        security: Token and TLS settings of the client.
        as_json: If true, print each status as one line of JSON.
        watch: If true, keep updating until the run finishes.
        verbose: If true, also show the protocol details.
        tracker_names: Experiment trackers that also receive the statuses while watching.
        output: Directory for the trackers' files. Defaults to runs/RUN_ID.
    """
    client = AdminClient(parse_server(target, "--server"), security)
    try:
        status = await client.status()
        if watch:
            run = status.run_id[:8]
            trackers = open_trackers(tracker_names, output or RUNS_DIR / run, run)
            try:
                trackers.settings(status.config)
                await _watch(client, status, trackers, as_json=as_json, verbose=verbose)
            finally:
                trackers.close()
        elif as_json:
            print_json_text(to_json(status))
        else:
            console = make_console(sys.stdout)
            console.print(status_table(status, console.width, verbose=verbose))
            _print_details(console, status)
        return 0
    finally:
        await client.close()


async def _watch(
    client: AdminClient, status: RunStatus, trackers: ExperimentTrackerGroup, *, as_json: bool, verbose: bool
) -> None:
    with WatchDisplay(quiet=as_json, verbose=verbose) as display:
        while True:
            finished = status.phase == "finished"
            if as_json:
                print_json_text(to_json(status))
            display.show(status, last=finished)
            if status.elapsed_s >= 0:
                trackers.record(status)
            if finished:
                return
            await asyncio.sleep(REFRESH_S)
            try:
                status = await client.status()
            except ConnectError as error:
                last_state = f"the run was {status.phase} at round {status.round} a moment ago"
                text = f"the server stopped responding ({last_state}): {error}"
                raise ConnectError(text).with_hint(error.hint) from None


def _print_details(console: Console, status: RunStatus) -> None:
    """Print lost progress, pending all-reduces, departed members and rejected requests."""
    for name, reason in status.lost_progress.items():
        console.print(describe_missing_final_update(name, reason), highlight=False, markup=False)
    for all_reduce in status.all_reduces:
        text = f"all-reduce {all_reduce.label}: {all_reduce.offered} tensors, waiting for {all_reduce.missing} more"
        console.print(text, highlight=False, markup=False)
    present = {member.name for member in status.members}
    last_departures = {departure.name: departure for departure in status.departures if departure.name not in present}
    for departure in last_departures.values():
        reason = DEPARTURE_REASONS.get(departure.reason, departure.reason)
        detail = "" if departure.detail in reason else f" ({departure.detail})"
        text = f"{departure.name} left {format_duration(departure.ago_s)} ago: {reason}{detail}"
        console.print(text, highlight=False, markup=False)
    for rejection in status.rejections:
        peer = " ".join(filter(None, (rejection.name, rejection.address))) or "others"
        when = f"{rejection.count} ×, last {format_duration(rejection.ago_s)} ago"
        text = f"rejected {peer} {when}: {rejection.kind}: {rejection.detail}"
        console.print(text, highlight=False, markup=False)
    sys.stdout.flush()
