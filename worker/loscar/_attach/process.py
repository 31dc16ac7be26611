"""Attaches a process."""

from __future__ import annotations

import json
import logging
import os
import signal
import threading
from pathlib import Path

from loscar._attach.attach import AttachContext
from loscar._attach.exit_status import ExitWatcher
from loscar._sync.log_handler import TqdmLogHandler

ATTACH_ENV_VAR = "LOSCAR_ATTACH"
"""Tells a command's processes what `attach_process` needs, as JSON."""


def attach_process() -> None:
    """As `attach`, from now on until this process ends, as `loscar worker … -- COMMAND` has asked for."""
    told = json.loads(os.environ[ATTACH_ENV_VAR])
    log_lines = TqdmLogHandler()
    log_lines.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
    logging.getLogger("loscar").addHandler(log_lines)
    logging.getLogger("loscar").propagate = False  # a script that sets up logging would show each line twice
    logging.getLogger("loscar").setLevel(told.pop("log_level").upper())
    attached = AttachContext(None, **{**told, "joined": Path(told["joined"])})
    attached.__enter__()

    process = os.getpid()  # forked ones call both functions, too
    exit_watcher = ExitWatcher()

    def at_exit() -> None:
        if attached.session is not None and os.getpid() == process:
            error = exit_watcher.find_failure()
            attached.__exit__(type(error) if error else None, error, None)

    def terminated(number: int, _: object) -> None:
        if attached.session is not None and os.getpid() == process:
            attached.session.close()  # otherwise the others would wait for this worker to come back
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, terminated)
    # Python's own `atexit` comes after the end of all thread pools, and a connection that is lost needs one.
    threading._register_atexit(at_exit)  # type: ignore[attr-defined]
