"""The log of a command: text for people, or JSON lines for log collectors.

A JSON line has `time` (ISO 8601, UTC), `level`, `logger`, `message`, `role`, `run`, `run_id` and `worker` (null until
they are known), and `exception` if there is a traceback. The error that ends a command is logged too, with `hint` and
`exit_code`, and so are Python's warnings and uncaught exceptions. Everything goes to standard error.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
from datetime import UTC, datetime
from types import TracebackType
from typing import Any

from loscar._sync.log_handler import TqdmLogHandler
from loscar_core.errors import ConfigError, LoscarError

FORMATS = ("auto", "text", "json")
FORMAT_ENV_VAR = "LOSCAR_LOG_FORMAT"
EXTRA_FIELDS = ("hint", "exit_code")

log = logging.getLogger("loscar")


class TextFormatter(logging.Formatter):
    """One line of text per record. Unprintable characters are escaped, since peers choose their names."""

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(message)s", "%H:%M:%S")

    def formatMessage(self, record: logging.LogRecord) -> str:
        line = super().formatMessage(record)
        return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in line)


class JsonFormatter(logging.Formatter):
    """One JSON object per record.

    Attributes:
        context: fields of every line.
    """

    def __init__(self) -> None:
        super().__init__()
        self.context: dict[str, str | None] = {"role": None, "run": None, "run_id": None, "worker": None}

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self.context,
        }
        line |= {name: getattr(record, name) for name in EXTRA_FIELDS if hasattr(record, name)}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


_json: JsonFormatter | None = None


def default_format() -> str:
    """The format that the environment asks for, else `auto`: text on a terminal, JSON lines otherwise."""
    return os.environ.get(FORMAT_ENV_VAR) or "auto"


def configure(level: str, style: str) -> None:
    """Set up this process's log.

    Args:
        level: debug, info, warning or error.
        style: text, json, or auto: text on a terminal, JSON lines otherwise.

    Raises:
        ConfigError: the style is another one.
    """
    global _json
    if style not in FORMATS:
        raise ConfigError(f"{FORMAT_ENV_VAR}={style}: it must be one of {', '.join(FORMATS)}")
    handler = TqdmLogHandler()
    if style == "text" or (style == "auto" and sys.stderr.isatty()):
        handler.setFormatter(TextFormatter())
        logging.basicConfig(level=level.upper(), handlers=[handler])
        return
    _json = JsonFormatter()
    handler.setFormatter(_json)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    logging.captureWarnings(True)
    sys.excepthook = _uncaught
    threading.excepthook = lambda args: _uncaught(args.exc_type, args.exc_value, args.exc_traceback)


def set_context(**context: str) -> None:
    """Set fields of all further JSON lines: `role`, `run` (its name), `run_id`, `worker`."""
    if _json is not None:
        _json.context = {**_json.context, **context}


def stdout_is_collected() -> bool:
    """Whether standard output goes to a collector of JSON lines, as the log does: no text belongs there then."""
    return _json is not None and not sys.stdout.isatty()


def report_error(error: LoscarError) -> None:
    """Print the error that ends the command, and its hint."""
    if _json is not None:
        log.error("%s", error, extra={"hint": error.hint, "exit_code": error.exit_code})
        return
    print(f"loscar: {error}", file=sys.stderr)
    print(f"  {error.hint}", file=sys.stderr)


def _uncaught(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None) -> None:
    if error is not None and issubclass(kind, Exception):
        log.critical("%r", error, exc_info=(kind, error, trace))
