"""A loop's side of an orderly stop. The other loops skip its micro-batches, so it must train them before it leaves.

A leaving loop asks for no further work, and goes on until it has trained the server's last assignment. If the whole run
pauses, each other loop stops at the end of the same step, and sends its progress.
"""

from __future__ import annotations

from collections.abc import Callable

from loscar._sync.server_group import ServerGroup
from loscar_core.split_work.micro_batches import TICKS_PER_STEP
from loscar_core.system.critical_section import critical_section
from loscar_core.units import ceil_div


@critical_section
class Handover:
    """Any thread may read the properties.

    Args:
        is_training: Returns whether the loop has caught up with the run.
    """

    def __init__(self, servers: ServerGroup, is_training: Callable[[], bool]) -> None:
        self._servers = servers
        self._is_training = is_training
        self._connection = servers.primary_connection
        self._mailbox = self._connection.micro_batches
        self._cursor = self._mailbox.cursor
        self._has_stopped = False

    @property
    def is_main(self) -> bool:
        return self._servers.primary.communicator.status.is_main_worker

    @property
    def has_begun(self) -> bool:
        return self._cursor.is_leaving

    def begin(self) -> bool:
        """Ask for no further work, and return whether the loop has to go on until `is_complete`."""
        has_peers = self._servers.primary.communicator.status.has_peers
        # The run would stand still until a main worker has caught up with it.
        if not (has_peers and self._cursor.assignment.frontier) or (self.is_main and not self._is_training()):
            return False
        self._cursor.is_leaving = True
        self._connection.request_heartbeat()
        return not (self.is_complete or self.is_pointless)

    @property
    def is_complete(self) -> bool:
        """Whether the loop has trained its last assignment. The main worker's goes on to where the run pauses."""
        with self._mailbox.condition:
            return self._cursor.has_trained_all and (self._is_at_frontier or not self.is_main)

    @property
    def is_pointless(self) -> bool:
        """Whether the loop takes no further step, or the server would not hear of it."""
        servers = self._servers
        return servers.finished or servers.stats.draining or not self._connection.connected

    @property
    def is_paused(self) -> bool:
        """Whether a loop that stays in the run has reached the step at which the run pauses."""
        cursor = self._cursor
        if not cursor.assignment.is_last or cursor.is_leaving:
            return False
        with self._mailbox.condition:
            return cursor.has_trained_all and self._is_at_frontier and not self.is_pointless

    @property
    def _is_at_frontier(self) -> bool:
        return ceil_div(self._cursor.position, TICKS_PER_STEP) * TICKS_PER_STEP >= self._cursor.assignment.frontier

    def on_stop(self) -> None:
        """Record that the script has been interrupted."""
        self._has_stopped = True

    def on_pass(self) -> None:
        """Ask for work again if the script has caught that interrupt and trains on."""
        if self._has_stopped:
            self._has_stopped = self._cursor.is_leaving = False
