"""Decides when a running server writes checkpoints, and writes them in a background thread."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from pathlib import Path

from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server import effects as fx
from loscar_core.server.state import ServerPhase
from loscar_core.server.state_machine import ServerStateMachine
from loscar_server.checkpoint import CheckpointStore
from loscar_server.nonblocking_model_copy import copy_state

log = logging.getLogger("loscar.server")

MAX_QUIET_DELAY_S = 120.0
"""The user is warned if a torn model delays a checkpoint for longer."""

SPACE_RETRY_INTERVAL_S = 2.0


class CheckpointSaver:
    """Saves the run's state periodically and when the server closes.

    At most one checkpoint is written at a time, and none while the model is torn. A failed write is logged and does not
    stop the run. After a pause or the end, no worker may be left to hold the state, so that goes to another disk if
    necessary. All methods must be called on the event loop that owns the state machine.

    Args:
        store: Directory to write to. `close` releases it.
        notify: Tells the user where the state is if that directory has no room for it.

    Attributes:
        saved_position: Term and round of the last checkpoint that this saver wrote or rescued, or None.
        is_pausing: Whether the server is about to exit.
        is_waiting_for_space: Whether `close` has found no disk with room for the state.
    """

    def __init__(
        self,
        store: CheckpointStore,
        machine: ServerStateMachine,
        interval_s: float,
        notify: Callable[[str], None] = log.warning,
    ) -> None:
        self._store = store
        self._machine = machine
        self._interval_s = interval_s
        self._notify = notify
        self.saved_position: Position | None = None
        self.is_pausing = False
        self.is_waiting_for_space = False
        self._is_rescued = False  # Whether the last checkpoint is on another disk.
        self._disk_error = ""  # Why the last attempt has saved the state nowhere.
        self._saved_end_reasons = "", ""
        self._saved_at_s = -math.inf
        self._save_requested = asyncio.Event()
        self._write_task: asyncio.Task[None] | None = None
        self._postponed_s: float | None = None  # Since when a checkpoint has been waiting for a torn model.
        self._closed = False

    def on_effect(self, effect: fx.ServerEffect) -> None:
        """Request a checkpoint before the end of the interval if this event of the state machine calls for one."""
        if self._postponed_s is not None and not self._machine.is_model_torn:
            self._save_requested.set()
        if isinstance(effect, fx.RunStarted) and effect.position.round == 0 and self._machine.config.split_work:
            self._save_requested.set()  # The scripts' files belong to this start of the run, which must survive.
        if self._machine.end_reasons != self._saved_end_reasons and not self._machine.members.by_peer:
            self._save_requested.set()  # No worker is left to relay the stop request to the next server.

    async def run(self) -> None:
        """Write checkpoints until canceled. After the run has finished, this retries a final checkpoint that failed."""
        self._store.spare.reserve()
        while True:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._save_requested.wait(), self._interval_s)
            self._save_requested.clear()
            if not self._should_wait_for_final_checkpoint():
                await self.save()

    async def save(self) -> None:
        """Write a checkpoint, unless the state has not changed since the last one, or the model is torn."""
        while self._write_task is not None and not self._write_task.done():
            await asyncio.wait({self._write_task})  # Awaiting the task directly would forward a cancellation to it.
        self._disk_error = ""
        replica = self._machine.replica
        if self._postpone_if_torn() or replica is None:
            return
        if self._has_saved(replica.position, self._machine.end_reasons) and not self._is_rescued:
            return
        self._write_task = asyncio.create_task(self._write(), name="checkpoint")
        await asyncio.shield(self._write_task)  # The writing thread cannot be interrupted.

    def _has_saved(self, position: Position, end_reasons: tuple[str, str]) -> bool:
        return position == self.saved_position and end_reasons == self._saved_end_reasons

    async def close(self, *, waits_for_space: bool = False) -> None:
        """Save the current state and release the directory. Further calls do nothing.

        Args:
            waits_for_space: Whether to try again for as long as no disk has room for the state.
        """
        if self._closed:
            return
        self.is_pausing = True
        await self.save()
        self.is_waiting_for_space = waits_for_space and bool(self._disk_error)
        if self.is_waiting_for_space:
            self._notify(
                f"the run cannot be saved in {self._store.directory}: {self._disk_error}. Waiting until you free space "
                f"there; Ctrl+C gives up the steps after step {self._machine.checkpoint_step:,}"
            )
        while self.is_waiting_for_space and self._disk_error:
            await asyncio.sleep(SPACE_RETRY_INTERVAL_S)
            await self.save()
        self._store.spare.release()
        self._store.close()
        self._closed = True

    def _postpone_if_torn(self) -> bool:
        """Postpone the checkpoint that is due if the model is torn, and return whether it is."""
        if not self._machine.is_model_torn:
            self._postponed_s = None
            return False
        since_s = self._postponed_s = self._postponed_s or time.monotonic()
        if time.monotonic() >= since_s + MAX_QUIET_DELAY_S and self._machine.members.by_peer:
            log.warning(
                "the newest checkpoint remains that of step %d, because the parts of the model are from different "
                "steps, as they are while a second machine downloads it",
                self._machine.checkpoint_step,
                extra={"applies": lambda: self._postponed_s == since_s},
            )
        return True

    def _should_wait_for_final_checkpoint(self) -> bool:
        """Return whether to skip a periodic checkpoint because it would delay the imminent final one."""
        current = self._machine.current_round
        in_final_rounds = current is not None and current.plan.kind is RoundKind.FINAL
        saved_recently = time.monotonic() < self._saved_at_s + 2 * self._interval_s
        return in_final_rounds and saved_recently and bool(self._machine.members.by_peer)

    async def _write(self) -> None:
        try:
            state = await copy_state(self._machine, self._store.allocate_file_backed_array)
            if state is None or self._postpone_if_torn():
                return  # The server has given up its initial model in the meantime, or a sweep has begun.
            await self._write_or_rescue(state)
        except Exception as error:  # Training without checkpoints is better than stopping the run.
            reason = repr(error)
            if isinstance(error, OSError):
                reason = self._disk_error = error.strerror or str(error)
            if self._machine.phase is ServerPhase.FINISHED:
                text = "the final model could not be saved: %s; retrying until this server exits"
            elif self.is_pausing:
                text = "the paused run could not be saved: %s"
            else:
                text = "no checkpoint could be written: %s; training continues, and the last one is kept"
            last_saved_at_s = self._saved_at_s
            log.error(text, reason, extra={"applies": lambda: self._saved_at_s == last_saved_at_s})
            return
        self.saved_position = state.replica.position
        self._machine.checkpoint_step = state.replica.steps
        self._saved_at_s = time.monotonic()
        self._saved_end_reasons = state.finish_reason, state.pending_stop_reason

    async def _write_or_rescue(self, state: SavedState) -> None:
        """Write a checkpoint, if necessary to another disk if it may be the last. Raises OSError if it is nowhere."""
        try:
            path: Path | None = await asyncio.to_thread(self._store.write, state)
        except OSError as error:
            if self._has_saved(state.replica.position, (state.finish_reason, state.pending_stop_reason)):
                return
            is_last = self.is_pausing or bool(state.finish_reason)
            if not (is_last and (path := await asyncio.to_thread(self._store.rescue, state))):
                raise
            self._is_rescued = True
            self._notify(
                f"{self._store.directory} cannot be written: {error.strerror or error}. The run is saved in {path} "
                "instead, where the same command finds it"
            )
        else:
            self._is_rescued = False
            log.debug("wrote checkpoint %s", path)
