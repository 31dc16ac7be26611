"""Follows a run on behalf of `loscar launch` and `loscar join`, and tells the user what happens in it."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from loscar.client.early_link import prepare_link
from loscar.client.retry_policy import RetryPolicy
from loscar_cli.launch.traffic_log import TrafficLog
from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import WarningLine, announce
from loscar_cli.monitor.progress_log import ProgressLog
from loscar_cli.monitor.status_text import list_summary_lines
from loscar_core.errors import LoscarError
from loscar_core.project.trainings import split_training
from loscar_core.server.state import ServerPhase
from loscar_core.server.status import RunStatus
from loscar_core.system.claims import try_claim
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.rpc.join_url import JoinUrl

POLL_INTERVAL_S = 1.0

MAX_MEMBERS_PER_SECOND = 8
"""Every machine polls the status of all workers, so the interval grows with their number."""

FINAL_REFRESH_TIMEOUT_S = 2.0
"""The server of a finished run may be gone, and a tunnel or firewall does not refuse the connection."""


class RunMonitor:
    """Polls the status of one run. Create it with `monitor_run`.

    Attributes:
        status: The latest status of the run.
        own_names: The workers of this machine, which announce their own arrival and departure.
        traffic_log: States this machine's traffic; None if the server is on this machine.
        is_muted: Whether nothing is printed, because the user sees another command's monitor of the same run.
    """

    def __init__(self, client: AdminClient, server: str, security: ClientSecurity, status: RunStatus) -> None:
        self.prepare_link = partial(prepare_link, server, security)
        self._key = (server.fingerprint if isinstance(server, JoinUrl) else server) + status.run_id
        self.status = status
        self.own_names: list[str] = []
        self.traffic_log: TrafficLog | None = None
        self._client = client
        self._request_lock = asyncio.Lock()
        self._has_seen_other_run = False
        self._has_summarized = False
        self._log = ProgressLog()
        self._answered_s = time.monotonic()
        self.is_muted = False

    @property
    def is_finished(self) -> bool:
        return self.status.phase == ServerPhase.FINISHED.value

    @property
    def silence_s(self) -> float:
        """Seconds since the server has last answered."""
        return time.monotonic() - self._answered_s

    def _announce(self, *lines: str) -> None:
        if not self.is_muted:
            announce(*lines)

    def try_claim_name(self, name: str, *, was_main: bool = False) -> bool:
        """Reserve a machine's name if it is free. The status lacks workers that another command is still starting.

        Args:
            was_main: Whether a main worker has failed in this directory. The server may not have noticed that yet.
        """
        taken = {find_machine(member.name) for member in self.status.members}
        if was_main:
            taken.discard(self.status.main_worker)
        taken |= {self.status.reserved_name, *(host.name for host in self.status.hosts)}
        return name not in taken and try_claim(Path(tempfile.gettempdir()), self._key + name)

    async def refresh(self) -> None:
        """Update the status if the server answers. The workers report outages and decide when to give up."""
        async with self._request_lock:  # Closing the channel would cancel a concurrent request.
            try:
                status = await self._client.status()
            except LoscarError:
                await self._client.close()
                return
        is_same_launch = split_training(status.run_name)[0] == split_training(self.status.run_name)[0]
        if is_same_launch and status.training > self.status.training > 0:
            self._on_next_training(status)
        if status.run_id != self.status.run_id and self.status.elapsed_s >= 0:
            if not (self.is_finished or self._has_seen_other_run):
                self._has_seen_other_run = True
                warning = WarningLine(
                    f"warning: the server now has run {status.run_name}, and this machine waits for run "
                    f"{self.status.run_name}. To join the new run, press Ctrl+C and run this command again."
                )
                self._announce(warning)
        else:
            self.status = status
            self._answered_s = time.monotonic()
            self._announce(*self._log.update(status, self.own_names))
            if self.traffic_log is not None:
                self._announce(*self.traffic_log.update(status, self.own_names, self._client.status_bytes))

    def _on_next_training(self, status: RunStatus) -> None:
        self.announce_summary()
        self._announce(f"The command's next training is the run {status.run_name}.")
        self.status, self._has_summarized, self._log = status, False, ProgressLog()
        if self.traffic_log is not None:
            self.traffic_log = TrafficLog()

    async def summarize(self) -> None:
        """Print the summary of the run if it has finished."""
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self.refresh(), FINAL_REFRESH_TIMEOUT_S if self.is_finished else None)
        self.announce_summary()

    def announce_summary(self) -> None:
        if self.is_finished and not self._has_summarized:
            self._has_summarized = True
            # A host may still fail after the run's end, so the launcher adds the hosts' lines when it exits.
            self._announce(*list_summary_lines(replace(self.status, hosts=())))

    async def poll(self, on_status: Callable[[RunStatus], object]) -> None:
        """Refresh the status, and pass each answer on, until this task is cancelled."""
        while True:
            await asyncio.sleep(max(POLL_INTERVAL_S, len(self.status.members) / MAX_MEMBERS_PER_SECOND))
            previous = self.status
            await self.refresh()
            if self.status is not previous:
                on_status(self.status)


@asynccontextmanager
async def monitor_run(
    server: str, security: ClientSecurity, timeout_s: float, on_status: Callable[[RunStatus], object] = lambda _: None
) -> AsyncIterator[RunMonitor]:
    """Wait for a server, and print its run's progress during the block. `on_status` gets each further status.

    Raises:
        LoscarError: If the server refuses this client, or does not answer within `timeout_s`.
    """
    retries = RetryPolicy(timeout_s, timeout_s)
    async with AdminClient(server, security) as client:
        while True:
            try:
                monitor = RunMonitor(client, server, security, await client.status())
                break
            except LoscarError as error:
                if not error.retriable:
                    raise
                await client.close()
                await asyncio.sleep(retries.on_failure(error, server))
        polling = asyncio.create_task(monitor.poll(on_status), name="status")
        try:
            yield monitor
        finally:
            polling.cancel()
