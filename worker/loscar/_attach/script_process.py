"""Attaches an entire process to a run, for `loscar join ... -- COMMAND`."""

from __future__ import annotations

import _thread
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from traceback import walk_stack
from types import FrameType, TracebackType
from typing import Any

from loscar._attach.attach import AttachContext
from loscar._attach.exit_status import ExitWatcher
from loscar._attach.final_model import FinalModelWriter
from loscar._attach.script_report import ATTACH_ENV_VAR, INTERRUPT_RECEIPT_FILE, PARENT_LOCK_FILE, SERVER_READY_FILE
from loscar._sync.log_handler import TqdmLogHandler
from loscar.network_options import NetworkOptions
from loscar.session import Session
from loscar_core.errors import ConfigError, LoscarError, SessionFailedError
from loscar_proto.rpc.address import format_address
from loscar_proto.system.processes import terminate_when_unlocked

log = logging.getLogger("loscar.worker")

MAX_SERVER_START_S = 1800.0
SIGNAL_RETRY_S = 0.01


def attach_process() -> Callable[[int, FrameType | None], bool]:
    """Enter an `attach` block that lasts until this process exits, configured by the variable `ATTACH_ENV_VAR`.

    This runs in whichever thread imports torch first.

    Returns:
        A function that prepares for SIGINT or SIGTERM. If it returns False, it will repeat the signal shortly.
    """
    settings = json.loads(os.environ[ATTACH_ENV_VAR])
    del settings["startup"]  # Only the start-up hook needs it.
    handler = TqdmLogHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
    logging.getLogger("loscar").addHandler(handler)
    logging.getLogger("loscar").propagate = False  # Otherwise a script that configures logging shows lines twice.
    logging.getLogger("loscar").setLevel(settings.pop("log_level").upper())
    # The parent process prints the server's warnings, from the run's status.
    log.getChild("server").addFilter(lambda record: record.levelno < logging.WARNING)
    joined_marker = Path(settings.pop("joined"))
    deadline_s = time.monotonic() + MAX_SERVER_START_S
    while not joined_marker.with_name(SERVER_READY_FILE).exists():
        if not joined_marker.parent.exists() or time.monotonic() > deadline_s:
            raise SystemExit("loscar: the process that started this script has no server")
        time.sleep(0.01)
    serve_metrics = None
    if address := settings.pop("metrics", None):
        from loscar.metrics import WorkerMetrics

        metrics = WorkerMetrics()
        settings["options"]["on_round"] = metrics.record_round
        serve_metrics = partial(_serve_metrics, metrics, *address)
    on_join = partial(_on_join, joined_marker, settings.pop("final_model"), settings.pop("gpus", None), serve_metrics)
    settings["options"]["network"] = NetworkOptions(**settings.pop("network"))
    attached = AttachContext(None, on_join=on_join, **settings)
    attached.__enter__()

    pid = os.getpid()  # Forked children inherit both handlers and must ignore them.
    exit_watcher = ExitWatcher()
    stop_signals: list[int] = []

    previous_excepthook = sys.excepthook

    def on_uncaught(cls: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if not isinstance(error, LoscarError):
            attached.explain(error)
            previous_excepthook(cls, error, traceback)
            return
        with suppress(OSError):  # Neither this hook nor an exit handler can set the exit code, so the parent does.
            joined_marker.write_text(str(error.exit_code), encoding="utf-8")
        if _needs_traceback(error):
            previous_excepthook(cls, error, traceback)
        else:  # The server's refusals have their advice in the message.
            hint = "" if error.hint == ConfigError.hint else f"\n  {error.hint}"
            print(f"loscar: {error}{hint}", file=sys.stderr)

    def at_exit() -> None:
        if attached.session is not None and os.getpid() == pid:
            error = exit_watcher.find_failure()
            if not (attached.session.finished or attached.session.closed):
                # Scripts cast, move or merge their model to save it. Their training must still reach the final round.
                attached.session.internals.flat_model.reclaim_parameters()
                if stop_signals:  # Lightning and many scripts catch the interrupt, and exit with another status.
                    error = KeyboardInterrupt()
                    with suppress(OSError):
                        joined_marker.write_text(str(128 + stop_signals[0]), encoding="utf-8")
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl+C now ends any wait. Lightning has disabled it.
            try:
                attached.__exit__(type(error) if error else None, error, None)
            except LoscarError as exit_error:
                on_uncaught(type(exit_error), exit_error, exit_error.__traceback__)

    def on_signal(number: int, frame: FrameType | None) -> bool:
        if attached.session is None or os.getpid() != pid:
            return True
        if number == signal.SIGINT and not stop_signals:
            with suppress(OSError):
                joined_marker.with_name(INTERRUPT_RECEIPT_FILE).touch()
        stop_signals.append(number)
        attached.on_signal()
        if _is_synchronizing(frame):
            threading.Timer(SIGNAL_RETRY_S, _thread.interrupt_main, [number]).start()
            return False
        if number == signal.SIGTERM:
            attached.send_remaining_progress()
            attached.session.close()  # Otherwise the run would wait for this worker to reconnect.
        return True

    sys.excepthook = on_uncaught
    # `atexit` handlers run after thread pools have shut down, but reconnecting needs a thread pool.
    threading._register_atexit(at_exit)  # type: ignore[attr-defined]
    return on_signal


def _is_synchronizing(frame: FrameType | None) -> bool:
    """Return whether leaving `frame` could lose half of a merge, or it may hold a lock that the I/O thread needs."""
    modules = [caller.f_globals.get("__name__", "") for caller, _ in walk_stack(frame)]
    is_waiting = frame is not None and frame.f_code is threading.Condition.wait.__code__
    return not is_waiting and any(name.startswith(("loscar._sync.", "loscar._attach.work_")) for name in modules)


def _serve_metrics(metrics: Any, host: str, port: int, session: Session) -> None:
    from prometheus_client import REGISTRY, start_http_server

    metrics.session = session
    REGISTRY.register(metrics)
    start_http_server(port, host)
    log.info("metrics at http://%s/metrics", format_address(host, port))


def _on_join(
    joined_marker: Path,
    model_file: dict[str, Any] | None,
    gpus: str | None,
    serve_metrics: Callable[[Session], None] | None,
    session: Session,
) -> None:
    if gpus not in (None, os.environ.get("CUDA_VISIBLE_DEVICES")):
        log.warning("the script sets CUDA_VISIBLE_DEVICES, so its copies share a GPU; remove that, or add --workers 1")
    report_dir = joined_marker.parent
    # An orphaned script would train on beside the one that the user starts next.
    terminate_when_unlocked(report_dir / PARENT_LOCK_FILE)
    servers = session.internals.servers
    if servers is not None and serve_metrics is not None:
        serve_metrics(session)
    if servers is not None and model_file is not None:  # Of several ranks, only the first has the global model.
        # Save the final model when it arrives, before a crash can lose it.
        path = model_file["path"] and Path(model_file["path"])
        session.internals.on_final_model = FinalModelWriter(
            servers, path, Path(model_file["directory"]), report_dir
        ).write
    joined_marker.write_bytes(b"")  # It informs the parent process, and clears the exit code of an earlier attempt.


def _needs_traceback(error: LoscarError) -> bool:
    """Return whether the user asked for debug output, or the error is a bug whose cause only a traceback shows."""
    is_bug = error.exit_code in (LoscarError.exit_code, SessionFailedError.exit_code)
    return is_bug or log.isEnabledFor(logging.DEBUG)
