"""Attaches an entire process to a run, for `loscar worker ... -- COMMAND`."""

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
"""The environment variable that passes the arguments of `AttachContext` and the log level to the command, as JSON."""


def attach_process() -> None:
    """Enter an `attach` block that lasts until this process exits, configured by the variable `ATTACH_ENV_VAR`."""
    settings = json.loads(os.environ[ATTACH_ENV_VAR])
    handler = TqdmLogHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
    logging.getLogger("loscar").addHandler(handler)
    logging.getLogger("loscar").propagate = False  # Otherwise a script that configures logging shows lines twice.
    logging.getLogger("loscar").setLevel(settings.pop("log_level").upper())
    joined_marker = Path(settings.pop("joined"))
    attached = AttachContext(None, joined_marker=joined_marker, **settings)
    attached.__enter__()

    pid = os.getpid()  # Forked children inherit both handlers and must ignore them.
    exit_watcher = ExitWatcher()

    def at_exit() -> None:
        if attached.session is not None and os.getpid() == pid:
            error = exit_watcher.find_failure()
            attached.__exit__(type(error) if error else None, error, None)

    def on_sigterm(signum: int, _: object) -> None:
        if attached.session is not None and os.getpid() == pid:
            attached.session.close()  # Otherwise the run would wait for this worker to reconnect.
        signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signum)

    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, on_sigterm)
    # `atexit` handlers run after thread pools have shut down, but reconnecting needs a thread pool.
    threading._register_atexit(at_exit)  # type: ignore[attr-defined]
