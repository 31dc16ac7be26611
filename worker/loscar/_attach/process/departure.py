"""Postpones a signal until the script has trained the micro-batches that are left to it, and has saved its state."""

from __future__ import annotations

import logging
import math
import signal
import threading
import time

from loscar._attach.attach import AttachContext
from loscar._attach.stages.stage import Stage
from loscar._sync.splitting.handover import Handover
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.signals import signal_main_thread

log = logging.getLogger("loscar.worker")

MAX_INTERRUPT_WAIT_S = 30.0
MAX_TERMINATION_WAIT_S = 5.0
"""SIGKILL may soon follow other signals, and all under torchrun. The earlier steps must be sent before that."""

POLL_INTERVAL_S = 0.02
MAX_SILENT_WAIT_S = 1.0


class Departure:
    """Holds back the first signal that asks the process to stop, and raises it again. The main thread owns it."""

    def __init__(self) -> None:
        self._handover: Handover | None = None
        self._awaits_handover = False
        self._saves_state = False
        self._patience_s = 0.0  # For a step after which the script's state can be saved.
        self._number: int | None = None
        self._deadline_s = math.inf
        self._waiting = [True]  # Whichever thread empties this list ends the wait.

    def postpones(self, block: AttachContext, number: int) -> bool:
        """Return whether a signal must not act now. A second Ctrl+C ends the wait."""
        is_first = self._number is None
        if is_first:
            self._number = number
            self._handover = None if block.splitter is None else block.splitter.tell(lambda work: work.handover)
            self._awaits_handover = self._handover is not None and self._handover.begin()
            # Ranks save their state when they have agreed on a step.
            self._saves_state = block.worker is not None and block.worker.group.acts_alone
            if self._saves_state and block.stage.continuation is not None:
                self._patience_s = block.stage.continuation.patience_s
        must_wait = (self._awaits_handover or self._patience_s > 0) and (is_first or number != signal.SIGINT)
        if not (must_wait and self._waiting):
            self.cancel()
            return False

        assert block.worker is not None
        is_patient = number == signal.SIGINT and block.worker.group.acts_alone
        limit_s = MAX_INTERRUPT_WAIT_S if is_patient else MAX_TERMINATION_WAIT_S
        if not self._awaits_handover:
            limit_s = min(limit_s, self._patience_s)
        self._deadline_s = min(self._deadline_s, time.monotonic() + limit_s)
        self._number = number
        if is_first:
            watch = self._watch_handover if self._awaits_handover else self._watch_step
            threading.Thread(target=watch, name="loscar-departure", daemon=True).start()
        return True

    def after_step(self, stage: Stage) -> None:
        """Raise the signal if the step that has just ended was the last one that the script had to take."""
        if self._number is None:
            return
        can_save = self._saves_state and stage.continuation is not None and stage.continuation.can_save
        is_due = can_save
        if self._awaits_handover and self._handover is not None:
            is_due = self._handover.is_complete and (can_save or not stage.is_updating)
        if is_due and self.cancel():
            if can_save and stage.continuation is not None:
                stage.continuation.save()
            signal.raise_signal(self._number)

    def on_signal_acted(self) -> None:
        if self._handover is not None:
            self._handover.on_stop()

    def cancel(self) -> bool:
        """End the wait without raising the signal, and return whether it was still going on."""
        try:
            return self._waiting.pop()
        except IndexError:
            return False

    def _watch_step(self) -> None:
        """Raise the signal if no step ends in time. The script then continues from its previous snapshot."""
        notice_s = time.monotonic() + MAX_SILENT_WAIT_S if self._number == signal.SIGINT else math.inf
        while self._waiting and time.monotonic() < self._deadline_s:
            if time.monotonic() >= notice_s:
                notice_s = math.inf
                log.info("pausing after the next step. Ctrl+C again returns to an earlier one.", extra=KEY_FACT)
            time.sleep(POLL_INTERVAL_S)
        self._raise_in_main_thread()

    def _watch_handover(self) -> None:
        """Raise the signal without waiting for a step, which may follow only after a long evaluation."""
        handover = self._handover
        assert handover is not None
        hint = " Ctrl+C again leaves them untrained." if self._number == signal.SIGINT else ""
        log.info("finishing the batches that are assigned to this machine.%s", hint, extra=KEY_FACT)

        # The main worker's saved state must belong to the end of a step, so only `after_step` judges its loop.
        while self._waiting and not (handover.is_pointless or (handover.is_complete and not handover.is_main)):
            if time.monotonic() >= self._deadline_s:
                log.warning("this machine leaves before it has finished its batches, so some may stay untrained")
                break
            time.sleep(POLL_INTERVAL_S)
        self._raise_in_main_thread()

    def _raise_in_main_thread(self) -> None:
        if self.cancel():
            assert self._number is not None
            signal_main_thread(signal.Signals(self._number))
