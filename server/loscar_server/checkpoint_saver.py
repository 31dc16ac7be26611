"""Decides when a running server writes checkpoints, and writes them in a background thread."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time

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


class CheckpointSaver:
    """Saves the run's state periodically and when the server closes.

    At most one checkpoint is written at a time, and none while the model is torn. A failed write is logged and does not
    stop the run. All methods must be called on the event loop that owns the state machine.

    Args:
        store: Directory to write to. `close` releases it.

    Attributes:
        saved_position: Term and round of the last checkpoint that this saver wrote, or None.
    """

    def __init__(self, store: CheckpointStore, machine: ServerStateMachine, interval_s: float) -> None:
        self._store = store
        self._machine = machine
        self._interval_s = interval_s
        self.saved_position: Position | None = None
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
        replica = self._machine.replica
        if self._postpone_if_torn() or replica is None:
            return
        if replica.position == self.saved_position and self._machine.end_reasons == self._saved_end_reasons:
            return
        self._write_task = asyncio.create_task(self._write(), name="checkpoint")
        await asyncio.shield(self._write_task)  # The writing thread cannot be interrupted.

    async def close(self) -> None:
        """Save the current state and release the directory. Further calls do nothing."""
        if self._closed:
            return
        await self.save()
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
            path = await asyncio.to_thread(self._store.write, state)
        except Exception as error:  # Training without checkpoints is better than stopping the run.
            reason = error.strerror if isinstance(error, OSError) else repr(error)
            if self._machine.phase is ServerPhase.FINISHED:
                text = "the final model could not be saved: %s; retrying until this server exits"
            else:
                text = "no checkpoint could be written: %s; training continues, and the last one is kept"
            last_saved_at_s = self._saved_at_s
            log.error(text, reason, extra={"applies": lambda: self._saved_at_s == last_saved_at_s})
            return
        self.saved_position = state.replica.position
        self._machine.checkpoint_step = state.replica.steps
        self._saved_at_s = time.monotonic()
        self._saved_end_reasons = state.finish_reason, state.pending_stop_reason
        log.debug("wrote checkpoint %s", path)
