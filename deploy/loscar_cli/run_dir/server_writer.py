"""`loscar server --output`: writes the run directory of a standalone server."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from argparse import Namespace
from dataclasses import replace
from typing import Any

from loscar_cli.monitor.trackers import open_trackers
from loscar_cli.run_dir.ownership import RESULT_FILES, is_users_directory
from loscar_cli.run_dir.reader import load_options, read_hosts, read_statuses
from loscar_cli.run_dir.report import write_report
from loscar_cli.run_dir.summary import summarize_directory
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import ConfigError, LoscarError, ResourceError
from loscar_core.project.trainings import find_launch_dir
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_core.system.atomic_files import BestEffortWrites, explain_write_error
from loscar_core.system.new_files import check_absent
from loscar_proto.formats.model_file import save_model
from loscar_server.service import ParameterService

log = logging.getLogger("loscar")

STATUS_INTERVAL_S = 1.0
MAX_FINAL_EVALUATION_S = 3600.0
FULL_DISK_HINT = "free space there, and repeat the command, which writes the run's results without training again"


def _count_early_departures(status: RunStatus) -> int:
    return sum(count for reason, count in status.departure_counts.items() if reason != LeaveReason.FINISHED)


class ServerRunWriter:
    """Writes the run directory while the server runs: call `start`, and then `finish`.

    Args:
        args: Parsed command line. If `--output` contains an unfinished run, its files are continued.

    Raises:
        ConfigError: If the directory has a finished run or files that a run would replace, or cannot be written.
    """

    def __init__(self, args: Namespace) -> None:
        if is_users_directory(args.output):
            check_absent(args.output, RESULT_FILES)
        self._run_dir = RunDirectory(args.output, resume=True)
        self._args = args
        self._launch_dir = find_launch_dir(args.output, int(args.training))
        self._best_effort = BestEffortWrites(str(self._run_dir.metrics))
        self._last_status = RunStatus()

    def read_earlier_statuses(self, run_id: str) -> list[RunStatus]:
        """Return what earlier servers have recorded of the run `run_id`, or nothing if the file is damaged."""
        try:
            return [status for status in read_statuses(self._run_dir.path) if status.run_id == run_id]
        except (ConfigError, OSError) as error:
            log.warning("the run's earlier statuses are left out: %s", error)
            return []

    def start(self, service: ParameterService) -> None:
        """Start a task that appends the status every second, and saves the model and summary when the run finishes."""
        # No file changes before now, because the server may refuse its checkpoints.
        run_dir = self._run_dir
        run_dir.write_options(self._args)
        if run_dir.metrics.exists():  # A crash may have left an incomplete last line.
            os.truncate(run_dir.metrics, run_dir.metrics.read_bytes().rfind(b"\n") + 1)
        self._trackers = open_trackers(self._args.report_to or (), run_dir.path, load_options(run_dir.path))

        self._service = service
        service.hosts = read_hosts(self._launch_dir)
        self._hosts_task = asyncio.create_task(self._follow_hosts(), name="hosts")
        self._task = asyncio.get_running_loop().create_task(self._write_until_finished(service), name="run directory")

    async def finish(self, *, paused: bool) -> None:
        """Wait until the directory is complete, or if the run is `paused`, only bring the report up to date.

        Raises:
            OSError, ResourceError: If the model or the summary cannot be written.
        """
        if paused:
            self._task.cancel()
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        finally:
            self._hosts_task.cancel()
            self._update_report(self._service.current_status())
            self._trackers.close()

    async def _follow_hosts(self) -> None:
        """Keep the hosts in the status up to date. A command may add one at any time."""
        while True:
            self._service.hosts = await asyncio.to_thread(read_hosts, self._launch_dir)
            await asyncio.sleep(STATUS_INTERVAL_S)

    def _record(self, status: RunStatus) -> None:
        self._last_status = status = replace(status, training_keys=())  # The launch's directory has them.
        with self._best_effort:
            self._run_dir.append_metrics(status)
        if status.elapsed_s >= 0:
            self._trackers.record(status)

    def _update_report(self, status: RunStatus) -> None:
        """Write the report. Since the last recorded status, a script may have evaluated, failed or paused."""
        last = self._last_status
        has_evaluated = (status.validation_loss, status.validation_step) != (last.validation_loss, last.validation_step)
        if has_evaluated or _count_early_departures(status) > _count_early_departures(last):
            self._record(status)
        if self._last_status.elapsed_s >= 0:
            try:
                write_report(self._run_dir.path)
            except (LoscarError, OSError) as error:
                log.warning("no report was written: %s", error)

    def _summarize(self, state: SavedState, previous: RunStatus, status: RunStatus) -> dict[str, Any]:
        """Return the summary of the workers in the last two statuses, followed by all others that have trained."""
        members = {member.name: member for member in (*previous.members, *status.members)}
        accounts = state.account.workers
        if departed := [account.name for account in accounts if account.name not in members]:
            last_seen = {m.name: m for earlier in self.read_earlier_statuses(status.run_id) for m in earlier.members}
            members |= {name: last_seen.get(name, MemberStatus(name=name)) for name in departed}
        for account in accounts:  # A status has the steps of only the latest process.
            members[account.name] = replace(members[account.name], steps=account.steps)
        status = replace(status, members=tuple(members.values()))
        return summarize_directory(state.config, status, list(members), self._run_dir)

    async def _write_until_finished(self, service: ParameterService) -> None:
        try:
            status = service.current_status()
            finished = False
            while not finished:
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(service.finished.wait(), STATUS_INTERVAL_S)
                finished = service.finished.is_set()
                previous, status = status, service.current_status()
                await asyncio.to_thread(self._record, status)
            state = await service.copy_state()
            if state is None:
                return
            if state.config.shard.count == 1:
                path, replica = self._run_dir.model, state.replica
                with explain_write_error(path):
                    await asyncio.to_thread(save_model, path, state.layout, replica.vector, replica.buffers)
            # The summary comes last, because it marks the directory as complete.
            self._run_dir.write_summary(await asyncio.to_thread(self._summarize, state, previous, status))
        except (OSError, ResourceError) as error:  # Log it now, because the server may linger for a long time.
            log.error("--output: %s", error)
            if isinstance(error, ResourceError) and self._args.checkpoint_dir is not None and self._args.resume:
                raise error.with_hint(FULL_DISK_HINT) from None
            raise
        log.info("the run's model and report are in %s", self._run_dir.path)
        # The server may linger for minutes, so the report is written now, and again once the scripts have ended.
        await asyncio.to_thread(self._update_report, service.current_status())
        if service.streams.by_peer:
            await service.streams.wait_until_empty(MAX_FINAL_EVALUATION_S)
            await asyncio.to_thread(self._update_report, service.current_status())
