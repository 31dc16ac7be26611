"""Makes the host with a run's copy its main host, after the earlier one was lost."""

from __future__ import annotations

import asyncio
import sys
import time

from loscar_cli.hosts.downloads import PREVIEWS_FILE
from loscar_cli.hosts.fleet_record import FLEET_FILE
from loscar_cli.hosts.remote.messages import AdoptCopy, DescribeCopy, RunCopy
from loscar_cli.hosts.remote_run import RemoteRun
from loscar_cli.hosts.run_files import list_newest_checkpoints
from loscar_cli.hosts.ssh import UnreachableError
from loscar_cli.log_format import announce
from loscar_cli.run_dir.training_records import parse_statuses
from loscar_cli.runs.known_hosts import remember_hosts
from loscar_cli.stdio import confirm
from loscar_core.errors import ConnectError
from loscar_core.units import format_estimate

MIN_SILENCE_S = 15.0
"""The main host counts as lost only if its server has not answered the other host for this long either."""

POLL_INTERVAL_S = 1.0


async def replace_lost_main_host(run: RemoteRun) -> bool:
    """Let a run continue on the host with its copy if its main host is unreachable, or has lost its checkpoint.

    Returns:
        Whether the run has a new main host.

    Raises:
        ConnectError: If the main host is unreachable, and the run is still going on there or has no copy.
    """
    record, name = run.record, run.run_dir.name
    lost, spare, outage = record.main_host, record.find_copy_host(), None
    try:
        files = await run.describe()
        if files.is_going_on or files.has_ended or list_newest_checkpoints(files.paths):
            return False
    except ConnectError as error:
        if not isinstance(error.__cause__, UnreachableError):
            raise
        outage = error

    copy = None if spare is None else await _wait_for_silence(run, spare)
    if spare is None or copy is None:
        if outage is None:
            return False
        raise outage.with_hint(f"{outage.hint}. No other host has a copy of {name}, so it can continue only there")
    status = parse_statuses({1: copy.status})[1]
    problem = f"{lost} no longer has {name}" if outage is None else str(outage)
    announce(problem, f"{spare} has a copy of {status.run_name or name} from {format_estimate(copy.age_s)} ago.")
    if sys.stdin.isatty() and not confirm(f"Continue from that copy, and give up what {lost} has?"):
        raise outage or ConnectError(problem)

    async with run.connect(spare) as (session, _):
        await session.call(AdoptCopy(name))
    remember_hosts(run.run_dir.parent)
    del record.config.hosts[str(lost)]
    record.main_host, record.is_active, record.has_checkpoint = spare, False, True
    (run.run_dir / FLEET_FILE).unlink()  # Otherwise the lost host would stay in the record.
    record.write(run.run_dir)

    # What was fetched from the lost host may be newer than the copy, so it gets backups.
    (run.run_dir / PREVIEWS_FILE).unlink(missing_ok=True)
    async with run.open_downloads() as (downloads, _):
        await downloads.fetch_results(time.time_ns())
        await downloads.fetch_run()
    return True


async def _wait_for_silence(run: RemoteRun, spare: str) -> RunCopy | None:
    """Return a host's copy of a run, or None. Raises ConnectError if the run's server still answers that host."""
    async with run.connect(spare) as (session, _):
        request = DescribeCopy(run.run_dir.name)
        copy = await session.call(request)
        deadline_s = time.monotonic() + MIN_SILENCE_S + POLL_INTERVAL_S
        while copy is not None and copy.silence_s < MIN_SILENCE_S:
            if time.monotonic() > deadline_s:
                text = f"{run.record.main_host} does not answer this machine, but the run is still going on there"
                raise ConnectError(text).with_hint(f"{spare} reaches its server, so check this machine's way to it")
            await asyncio.sleep(POLL_INTERVAL_S)
            copy = await session.call(request)
        return copy
