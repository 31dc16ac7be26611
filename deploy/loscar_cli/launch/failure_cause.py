"""Finds the line of a failed program's output that best explains the failure, for messages that have only one line."""

from __future__ import annotations

import os
import re
import signal
import textwrap
from contextlib import suppress
from pathlib import Path

MAX_SEARCHED_BYTES = 8000
MAX_CAUSE_LENGTH = 300

SIGNAL_CAUSES = {
    "SIGKILL": "which the system usually sends when memory runs out",
    "SIGXCPU": "because it exceeded its limit of CPU time",
    "SIGBUS": "which often means that shared memory or a disk is full",
    "SIGILL": "which usually means that a library was built for another CPU",
    **dict.fromkeys(("SIGSEGV", "SIGABRT", "SIGFPE"), "a crash in native code that PYTHONFAULTHANDLER=1 can locate"),
}
"""The signals that end a process without a Python traceback, and their usual causes."""

_ERROR_LINE = re.compile(r"(\[rank\d+\]: )?[\w.]*(Error|Exception|ERROR|error)(:|$)")
"""The end of a Python traceback, or an error of pip."""

_OWN_LOG_LINE = re.compile(r'\d\d:\d\d:\d\d |\{"time"')
"""LOSCAR's log shares the script's output, and continues after the script has failed."""


def append_cause(event: str, output: str) -> str:
    """Return the description of a failure, followed by the last error in `output`, or else by its last line.

    Example:
        >>> append_cause("it exited", "KeyError: 'HF_TOKEN'\\n12:00:00 gpu1 left the run")
        "it exited: KeyError: 'HF_TOKEN'"
    """
    lines = [line for line in output.splitlines() if line.strip() and not _OWN_LOG_LINE.match(line)]
    if not lines:
        return event
    errors = list(filter(_ERROR_LINE.match, lines))
    cause = textwrap.shorten((errors or lines)[-1], MAX_CAUSE_LENGTH)
    return f"{event}: {cause}" if errors else f"{event} after printing: {cause}"


def explain_signal(number: int) -> str | None:
    """Return a clause with the name and the usual cause of a fatal signal, or None for any other number."""
    for name, cause in SIGNAL_CAUSES.items():
        if getattr(signal, name, None) == number:
            return f"it was killed by {name}, {cause}"
    return None


def read_log_end(log_file: Path) -> str:
    """Return the last `MAX_SEARCHED_BYTES` of a log, or an empty string if it cannot be read."""
    with suppress(OSError), log_file.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_SEARCHED_BYTES))
        return file.read().decode(errors="replace")
    return ""
