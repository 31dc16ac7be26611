"""Tells the user of `loscar join` how much traffic this machine causes, which matters on a metered connection."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from loscar_cli.launch.worker_names import find_machine
from loscar_cli.log_format import DetailLine
from loscar_core.server.membership.member import MemberState
from loscar_core.server.state import ServerPhase
from loscar_core.server.status import RunStatus
from loscar_core.units import format_bytes

REPORT_CHANGE_FACTOR = 1.5
"""A new estimate is logged if it differs from the last one by this factor, as it does after auto-tuning."""

HOUR_S = 3600.0
FIRST_WINDOW_S, MAX_WINDOW_S = 5.0, 600.0
"""Each measurement takes twice as long as the previous one, so that a fluctuating rate cannot flood the screen."""


class _Reading(NamedTuple):
    elapsed_s: float
    stream_bytes: int
    status_bytes: int


class TrafficLog:
    """Extrapolates the bytes of this machine's workers and of its status calls to an hour.

    Args:
        num_shards: Number of the run's servers. They have equal parts of the model, and only the first is polled.
    """

    def __init__(self, num_shards: int = 1) -> None:
        self._num_shards = num_shards
        self._start: _Reading | None = None
        self._last_stream_bytes = 0
        self._window_s = FIRST_WINDOW_S
        self._reported_bytes = 0.0

    def update(self, status: RunStatus, own_names: Collection[str], status_bytes: int) -> list[str]:
        """Return a line if the traffic per hour has become known, or a `DetailLine` if it has changed.

        Args:
            own_names: The workers of this machine.
            status_bytes: Total size of the statuses that this machine has received.
        """
        own = [member for member in status.members if member.name in own_names]
        # The download of the model happens only once.
        is_in_rounds = own and all(member.state in (MemberState.ACTIVE, MemberState.STRAGGLER) for member in own)
        now = _Reading(status.elapsed_s, sum(member.bytes_transferred for member in own), status_bytes)
        has_new_stream = now.stream_bytes < self._last_stream_bytes
        self._last_stream_bytes = now.stream_bytes
        if status.phase != ServerPhase.RUNNING or not is_in_rounds or has_new_stream:
            self._start = None
            return []

        # Measure over windows of growing length, so that the first result comes early and later ones are steady.
        start = self._start = self._start or now
        if now.elapsed_s < start.elapsed_s + self._window_s:
            return []
        self._start = now
        self._window_s = min(2 * self._window_s, MAX_WINDOW_S)
        num_bytes = self._num_shards * (now.stream_bytes - start.stream_bytes) + now.status_bytes - start.status_bytes
        per_hour = num_bytes * HOUR_S / (now.elapsed_s - start.elapsed_s)

        # Small changes are not worth another line.
        if self._reported_bytes / REPORT_CHANGE_FACTOR <= per_hour <= self._reported_bytes * REPORT_CHANGE_FACTOR:
            return []
        is_first = not self._reported_bytes
        self._reported_bytes = per_hour
        line = f"{find_machine(own[0].name)} sends and receives about {format_bytes(per_hour)} per hour"
        return [f"{line} at first. --max-bandwidth limits that." if is_first else DetailLine(f"{line} now.")]
