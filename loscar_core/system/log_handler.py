"""Writes log lines to standard error, as text or JSON, without corrupting tqdm progress bars.

Beside a training script, the terminal belongs to the script. It then shows only warnings and key facts, and all other
records, the *details*, go to a file.
"""

from __future__ import annotations

import json
import logging
import sys
from contextlib import nullcontext, suppress
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from loscar_core.system.log_rotation import rotate_if_large

EXTRA_FIELDS = ("hint", "exit_code")

KEY_FACT = {"is_key_fact": True}
"""The `extra` of an informational record without which a user would miss an action or misread the script's output."""


class JsonFormatter(logging.Formatter):
    """Formats a record as one JSON object.

    Attributes:
        context: Fields that are added to every line.
    """

    def __init__(self) -> None:
        super().__init__()
        self.context: dict[str, str | None] = {"role": None, "run": None, "run_id": None, "worker": None}

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, timezone.utc).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self.context,
        }
        line |= {name: getattr(record, name) for name in EXTRA_FIELDS if hasattr(record, name)}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


class TqdmLogHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to standard error. It clears any tqdm progress bars first and redraws them below the line.

    Attributes:
        detail_file: The file that receives the details in place of standard error, or None.
        terminal_level: The lowest level of the records that are no details.
    """

    detail_file: Path | None = None
    terminal_level = logging.WARNING

    def emit(self, record: logging.LogRecord) -> None:
        is_detail = record.levelno < self.terminal_level and not hasattr(record, "is_key_fact")
        if is_detail and self.detail_file is not None:
            with suppress(OSError):  # If the file cannot be written, the line goes to standard error.
                _append_line(self.detail_file, self.format(record))
                return

        self.stream = sys.stderr  # Notebooks and tests replace it at run time.
        tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)
        # Without a bar, this would create tqdm's semaphore, which Python 3.14 reports as a leak after a signal.
        with tqdm.external_write_mode(self.stream) if tqdm and getattr(tqdm, "_instances", True) else nullcontext():
            super().emit(record)


def _append_line(path: Path, line: str) -> None:
    """Append to a log that several processes share. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a", encoding="utf-8", errors="backslashreplace") as file:
        file.write(f"{line}\n")
    rotate_if_large(path)


class _DefaultHandler(TqdmLogHandler):
    """Takes the place of `logging.lastResort` for LOSCAR's own records, so that they do not break progress bars."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return  # The application has configured logging.
            logger = logger.parent if logger.propagate else None
        if logging.lastResort is not None:
            super().emit(record)


_default_handler = _DefaultHandler()
_default_handler.setLevel(logging.WARNING)


def install_default_handler() -> None:
    """Print LOSCAR's warnings while the application has configured no logging. Other loggers are not affected."""
    logging.getLogger("loscar").addHandler(_default_handler)
