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
from loscar_cli.monitor.trackers import Trackers, open_trackers
from loscar_cli.run_dir.writer import RUNS_DIR
from loscar_core.errors import ConnectError
from loscar_core.server.lost_progress import describe_lost_progress
from loscar_core.server.status import RunStatus
from loscar_core.units import span
from loscar_proto.convert.status_json import to_json
from loscar_proto.rpc.address import parse_server
from loscar_proto.rpc.admin_client import Client
from loscar_proto.rpc.auth import ClientSecurity

REFRESH_S = 1.0


async def show_status(
    target: str | None,
    security: ClientSecurity,
    *,
    as_json: bool,
    watch: bool,
    writers: Sequence[str] = (),
    out: Path | None = None,
) -> int:
    """Print the status; with `watch`, go on until the run is over or Ctrl+C.

    Args:
        target: None stands for the default, see `parse_servers`.
        writers: names of writers that get the figures as well.
        out: the writers' folder; None stands for runs/ and the run's id.
    """
    client = Client(parse_server(target, "--server"), security)
    try:
        status = await client.status()
        if watch:
            run = status.run_id[:8]
            opened = open_trackers(writers, out or RUNS_DIR / run, run)
            try:
                opened.settings(status.config)
                await _watch(client, status, as_json, opened)
            finally:
                opened.close()
        elif as_json:
            print(to_json(status), flush=True)
        else:
            console = make_console(sys.stdout)
            console.print(status_table(status, console.width))
            _print_details(console, status)
        return 0
    finally:
        await client.close()


async def _watch(client: Client, status: RunStatus, as_json: bool, writers: Trackers) -> None:
    with WatchDisplay(quiet=as_json) as shown:
        while True:
            over = status.phase == "finished"
            if as_json:
                print(to_json(status), flush=True)
            shown.show(status, last=over)
            if status.elapsed_s >= 0:
                writers.record(status)
            if over:
                return
            await asyncio.sleep(REFRESH_S)
            try:
                status = await client.status()
            except ConnectError as error:
                seen = f"the run was {status.phase} at round {status.round} a moment ago"
                raise ConnectError(f"the server does not answer any more ({seen}): {error}") from None


def _print_details(console: Console, status: RunStatus) -> None:
    for name, reason in status.lost_progress.items():
        console.print(describe_lost_progress(name, reason), highlight=False, markup=False)
    for a in status.averages:
        text = f"all-reduce {a.label}: {a.offered} tensors, waiting for {a.missing} more"
        console.print(text, highlight=False, markup=False)
    here = {member.name for member in status.members}
    for d in {d.name: d for d in status.departures if d.name not in here}.values():  # the last of each one's
        why = DEPARTURE_REASONS.get(d.reason, d.reason)
        detail = "" if d.detail in why else f" ({d.detail})"
        console.print(f"{d.name} left {span(d.ago_s)} ago: {why}{detail}", highlight=False, markup=False)
    for r in status.rejections:
        peer = " ".join(filter(None, (r.name, r.address))) or "others"
        text = f"rejected {peer} {r.count} ×, last {span(r.ago_s)} ago: {r.kind}: {r.detail}"
        console.print(text, highlight=False, markup=False)
    sys.stdout.flush()
