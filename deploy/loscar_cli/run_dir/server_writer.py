"""`loscar server --output`: writes the run directory of a standalone server."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from argparse import Namespace
from dataclasses import replace

from loscar_cli.run_dir.summary import build_summary
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.errors import ResourceError
from loscar_proto.formats.model_file import save_model
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_server.service import ParameterService

log = logging.getLogger("loscar")

STATUS_INTERVAL_S = 1.0


class ServerRunWriter:
    """Writes the run directory while the server runs.

    Args:
        args: Parsed command line. If `--output` contains an unfinished run, its files are continued.

    Raises:
        ConfigError: If the directory contains a finished run or cannot be written.
    """

    def __init__(self, args: Namespace) -> None:
        self._run_dir = RunDirectory(args.output, resume=True)
        self._run_dir.write_options(args)
        if self._run_dir.metrics.exists():  # A crash may have left an incomplete last line.
            os.truncate(self._run_dir.metrics, self._run_dir.metrics.read_bytes().rfind(b"\n") + 1)
        self._best_effort = BestEffortWrites(str(self._run_dir.metrics))
        self._task: asyncio.Task[None] | None = None

    def start(self, service: ParameterService) -> None:
        """Start a task that appends the status every second, and saves the model and summary when the run finishes."""
        self._task = asyncio.get_running_loop().create_task(self._write_until_finished(service), name="run directory")

    async def finish(self, *, paused: bool) -> None:
        """Wait until the directory is complete, or just stop writing if the run is `paused`.

        Raises:
            OSError, ResourceError: If the model or the summary cannot be written.
        """
        if self._task is None:
            return
        if paused:
            self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task

    async def _write_until_finished(self, service: ParameterService) -> None:
        try:
            status = service.current_status()
            finished = False
            while not finished:
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(service.finished.wait(), STATUS_INTERVAL_S)
                finished = service.finished.is_set()
                previous, status = status, service.current_status()
                with self._best_effort:
                    await asyncio.to_thread(self._run_dir.append_metrics, status)
            # Include the workers that have left since the previous status.
            members = {m.name: m for m in (*previous.members, *status.members)}
            status = replace(status, members=tuple(members.values()))
            state = await service.copy_state()
            if service.step_down_reason is not None or state is None:
                return
            self._run_dir.write_summary(build_summary(state.config, list(members), status, self._run_dir))
            if state.config.shard.count == 1:
                replica = state.replica
                end_marker = state.config.end_marker(state.run_id).hex()
                await asyncio.to_thread(
                    save_model, self._run_dir.model, state.layout, replica.vector, replica.buffers, end_marker
                )
        except (OSError, ResourceError) as error:  # Log it now, because the server may linger for a long time.
            log.error("--output: %s", error)
            raise
        else:
            log.info("the run directory is %s; `loscar report` saves its dashboard", self._run_dir.path)
