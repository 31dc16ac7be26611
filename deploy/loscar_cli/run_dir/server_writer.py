"""`loscar server --output`: the run folder of a server whose workers may be anywhere."""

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
    """Writes the run folder while the server runs.

    Args:
        args: the command line. A folder in `--output` whose run is not over is continued.

    Raises:
        ConfigError: the run in the folder is over, or the folder cannot be written.
    """

    def __init__(self, args: Namespace) -> None:
        self._folder = RunDirectory(args.output, resume=True)
        self._folder.write_options(args)
        if self._folder.metrics.exists():  # the last line is cut short if the machine has failed
            os.truncate(self._folder.metrics, self._folder.metrics.read_bytes().rfind(b"\n") + 1)
        self._expendable = BestEffortWrites(str(self._folder.metrics))
        self._following: asyncio.Task[None] | None = None

    def follow(self, service: ParameterService) -> None:
        """Write a status every second, and the model and the summary once the run is over."""
        self._following = asyncio.get_running_loop().create_task(self._follow(service), name="run folder")

    async def end(self, *, paused: bool) -> None:
        """The server has ended: finish the folder, unless the run is only paused.

        Raises:
            OSError, ResourceError: the model or the summary cannot be written.
        """
        if self._following is None:
            return
        if paused:
            self._following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._following

    async def _follow(self, service: ParameterService) -> None:
        try:
            found, over = service.current_status(), False
            while not over:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(service.finished.wait(), STATUS_INTERVAL_S)
                over, before, found = service.finished.is_set(), found, service.current_status()
                with self._expendable:
                    await asyncio.to_thread(self._folder.append_metrics, found)
            # Some workers may have left already, but the summary is about them, too.
            members = {m.name: m for m in (*before.members, *found.members)}
            found = replace(found, members=tuple(members.values()))
            state = await service.copy_state()
            if service.step_down_reason is not None or state is None:
                return
            self._folder.write_summary(build_summary(state.config, list(members), found, self._folder))
            if state.config.shard.count == 1:
                replica = state.replica
                end_marker = state.config.end_marker(state.run_id).hex()
                save = (self._folder.model, state.layout, replica.vector, replica.buffers, end_marker)
                await asyncio.to_thread(save_model, *save)
        except (OSError, ResourceError) as error:  # now, since the server may linger for long
            log.error("--output: %s", error)
            raise
        else:
            log.info("the run folder is %s; `loscar report` draws it", self._folder.path)
