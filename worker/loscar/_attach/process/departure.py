"""Postpones a signal until the script has trained the micro-batches that the other machines have left to it."""

from __future__ import annotations

import logging
import math
import signal
import threading
import time

from loscar._attach.attach import AttachContext
from loscar._sync.splitting.handover import Handover
from loscar_core.system.log_handler import KEY_FACT
from loscar_core.system.signals import signal_main_thread

log = logging.getLogger("loscar.worker")

MAX_INTERRUPT_WAIT_S = 30.0
MAX_TERMINATION_WAIT_S = 5.0
"""SIGKILL may soon follow other signals, and all under torchrun. The earlier steps must be sent before that."""

POLL_INTERVAL_S = 0.02


class Departure:
    """Holds back the first signal that asks the process to stop, and raises it again. The main thread owns it."""

    def __init__(self) -> None:
        self._handover: Handover | None = None
        self._number: int | None = None
        self._deadline_s = math.inf
        self._waiting = [True]  # Whichever thread empties this list ends the wait.

    def postpones(self, block: AttachContext, number: int) -> bool:
        """Return whether a signal must not act now. A second Ctrl+C ends the wait."""
        is_first = self._number is None
        if is_first:
            self._number = number
            self._handover = None if block.splitter is None else block.splitter.tell(lambda work: work.handover)
        must_wait = self._handover is not None and (self._handover.begin() if is_first else number != signal.SIGINT)
        if not (must_wait and self._waiting):
            self.cancel()
            return False

        assert block.worker is not None
        is_patient = number == signal.SIGINT and block.worker.group.acts_alone
        limit_s = MAX_INTERRUPT_WAIT_S if is_patient else MAX_TERMINATION_WAIT_S
        self._deadline_s = min(self._deadline_s, time.monotonic() + limit_s)
        self._number = number
        if is_first:
            threading.Thread(target=self._watch, name="loscar-departure", daemon=True).start()
        return True

    def after_step(self) -> None:
        """Raise the signal if the step that has just ended was the last one that the script had to take."""
        if self._number is not None and self._handover is not None and self._handover.is_complete and self.cancel():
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

    def _watch(self) -> None:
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
        if self.cancel():
            assert self._number is not None
            signal_main_thread(signal.Signals(self._number))
