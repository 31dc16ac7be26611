"""Configures logging to standard error, as text for people or as JSON lines for log collectors.

A JSON line has the fields `time` (ISO 8601, UTC), `level`, `logger`, `message`, `role`, `run`, `run_id` and `worker`
(null until known), and `exception` if there is a traceback. In JSON mode, Python warnings, uncaught exceptions and the
error that ends a command (with `hint` and `exit_code`) are logged too. With the format "auto", that error stays text
if standard input is a terminal.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import TracebackType

from loscar_core.errors import ConfigError, LoscarError
from loscar_core.system.log_handler import JsonFormatter, TqdmLogHandler

LOG_FORMATS = ("auto", "text", "json")
FORMAT_ENV_VAR = "LOSCAR_LOG_FORMAT"

FILE_ENV_VAR = "LOSCAR_LOG_FILE"
"""Names the file for the details, which are all text records except warnings and key facts. "-" is standard error."""

PATH_MAP_ENV_VAR = "LOSCAR_PATH_MAP"
"""With the value OLD=NEW, text messages name the files in the directory OLD as if they were in NEW."""

log = logging.getLogger("loscar")


class TextFormatter(logging.Formatter):
    """Formats a record as one line. Unprintable characters are escaped, because remote peers choose their own names."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return _to_display(super().formatMessage(record))


def _to_display(line: str) -> str:
    """Return an escaped line with the user's paths."""
    old, _, new = os.environ.get(PATH_MAP_ENV_VAR, "").partition("=")
    if old:
        line = line.replace(f" {old}/", f" {os.path.join(new, '')}")
    return escape(line)


def escape(text: str) -> str:
    """Return a text with escape sequences in place of its unprintable characters."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


class WarningRelay(logging.Handler):
    """Passes the warnings of a server process to the run's status, including those from before `connect` was called.

    A warning lasts as long as the process, unless its record has one of these attributes: `applies`, a function that
    tells whether the problem persists, or `is_in_status`, if the status has another source for it.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._pending: list[logging.LogRecord] = []
        self._add_condition: Callable[[Callable[[], bool], str], None] | None = None

    def emit(self, record: logging.LogRecord) -> None:
        if self._add_condition is None:
            self._pending.append(record)
        elif not getattr(record, "is_in_status", False):
            self._add_condition(getattr(record, "applies", lambda: True), record.getMessage())

    def connect(self, add_condition: Callable[[Callable[[], bool], str], None]) -> None:
        self._add_condition = add_condition
        for record in self._pending:
            self.emit(record)


_handler = TqdmLogHandler()
_json_formatter: JsonFormatter | None = None
_report_errors_as_json = False


def default_format(*, runs_command: bool = False) -> str:
    """Return the log format named by `LOSCAR_LOG_FORMAT`, else "text" beside a training command, else "auto"."""
    return os.environ.get(FORMAT_ENV_VAR) or ("text" if runs_command else "auto")


def configure(level: str, style: str) -> None:
    """Configure logging for this process.

    Args:
        level: "debug", "info", "warning" or "error".
        style: "text", "json", or "auto" for text on a terminal and JSON lines otherwise.

    Raises:
        ConfigError: If `style` is not one of these values.
    """
    global _json_formatter, _report_errors_as_json
    if style not in LOG_FORMATS:
        raise ConfigError(f"{FORMAT_ENV_VAR}={style}: it must be one of {', '.join(LOG_FORMATS)}")
    if style == "text" or (style == "auto" and sys.stderr.isatty()):
        _handler.setFormatter(TextFormatter("%(asctime)s %(message)s", "%H:%M:%S"))
        logging.basicConfig(level=level.upper(), handlers=[_handler])
        divert_details()
        return
    _json_formatter = JsonFormatter()
    # A person who pipes the log, as in `loscar server 2>&1 | tee log`, still has to read why the command failed.
    _report_errors_as_json = style == "json" or not os.isatty(0)
    _handler.setFormatter(_json_formatter)
    logging.basicConfig(level=level.upper(), handlers=[_handler], force=True)
    logging.captureWarnings(True)
    sys.excepthook = _log_uncaught_exception
    threading.excepthook = lambda args: _log_uncaught_exception(args.exc_type, args.exc_value, args.exc_traceback)


def divert_details(default_file: str = "-") -> str | None:
    """Send the details to the file in `LOSCAR_LOG_FILE`, or else to `default_file`, and return its absolute path.

    Return None if they stay on standard error, as they always do in a JSON log and at the level "debug".
    """
    name = os.environ.get(FILE_ENV_VAR) or default_file
    if name == "-" or _json_formatter is not None or log.isEnabledFor(logging.DEBUG):
        _handler.detail_file = None
        return None
    _handler.detail_file = Path(name).absolute()
    return str(_handler.detail_file)


def divert_warnings() -> None:
    """Treat warnings as details, because another process shows them."""
    _handler.terminal_level = logging.ERROR


def set_context(**context: str) -> None:
    """Set the fields `role`, `run` (the run's name), `run_id` or `worker` in all later JSON log lines."""
    if _json_formatter is not None:
        _json_formatter.context = {**_json_formatter.context, **context}


def json_context() -> dict[str, str | None] | None:
    """Return the fields that all JSON log lines have, or None if the log is text."""
    return None if _json_formatter is None else _json_formatter.context


def stdout_goes_to_log_collector() -> bool:
    """Return whether logs are JSON and standard output is not a terminal, so that plain text must not be printed."""
    return _json_formatter is not None and not sys.stdout.isatty()


def announces_to_terminal() -> bool:
    """Return whether `announce` writes to a terminal, which is the only place for a secret."""
    return sys.stderr.isatty()


class WarningLine(str):
    """Marks a line for `announce` as a warning, which is also shown with `--log-level warning`."""

    __slots__ = ()


class DetailLine(str):
    """Marks a line for `announce` as a detail, which belongs in the log file if there is one."""

    __slots__ = ()


def announce(*lines: str) -> None:
    """Print lines for the user between the output of a training command, or log them if the format is JSON."""
    for line in lines:
        level = logging.WARNING if isinstance(line, WarningLine) else logging.INFO
        if _json_formatter is not None or isinstance(line, DetailLine):
            log.log(level, "%s", line)
        elif log.isEnabledFor(level):
            # The command's progress bar may occupy the terminal's line. It is drawn again at its next update.
            prefix = f"\r{' ' * (shutil.get_terminal_size().columns - 1)}\r" if sys.stderr.isatty() else ""
            print(f"{prefix}{_to_display(line)}", file=sys.stderr, flush=True)


def report_error(error: LoscarError) -> None:
    """Print or log the error that ends the command, together with its hint."""
    if _json_formatter is not None and _report_errors_as_json:
        log.error("%s", error, extra={"hint": error.hint, "exit_code": error.exit_code})
        return
    print(f"loscar: {error}", file=sys.stderr)
    print(f"  {error.hint}", file=sys.stderr)


def _log_uncaught_exception(
    exc_type: type[BaseException], error: BaseException | None, traceback: TracebackType | None
) -> None:
    if error is not None and issubclass(exc_type, Exception):
        log.critical("%r", error, exc_info=(exc_type, error, traceback))
