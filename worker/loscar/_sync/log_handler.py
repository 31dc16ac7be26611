"""Log lines on standard error, beside the progress bars of others."""

from __future__ import annotations

import logging
import sys
from contextlib import nullcontext


class TqdmLogHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to standard error. Bars of tqdm make room for each line, and come back below it."""

    def emit(self, record: logging.LogRecord) -> None:
        self.stream = sys.stderr  # as it is now: a notebook or a test replaces it
        bars = getattr(sys.modules.get("tqdm"), "tqdm", None)
        with nullcontext() if bars is None else bars.external_write_mode(self.stream):
            super().emit(record)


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
