"""Standard output and standard error of a process that has more important things to do than to write there."""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import sys
from typing import IO, Any

ASCII_FALLBACKS = str.maketrans(
    dict(zip("▁▂▃▄▅▆▇█", "12345678", strict=True))
    | {"·": "-", "–": "-", "−": "-", "×": "x", "±": "~", "≤": "<=", "≥": ">=", "…": "..."}
)
"""What is written where an encoding lacks these characters; one for one where they may be in a table."""


def _plainly(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end].translate(ASCII_FALLBACKS)
    return text.encode("ascii", "replace").decode("ascii"), error.end


codecs.register_error("plainly", _plainly)


class _Leaking(io.FileIO):
    """Loses what it cannot write."""

    def write(self, data: Any) -> int:
        with contextlib.suppress(OSError):
            return super().write(data) or len(data)
        return len(data)


def best_effort_stream(stream: IO[str]) -> IO[str]:
    """A stream to the same file, on which writing never fails: what cannot be written is lost.

    The reader of a log may end before the process does (a pipe, a terminal), and the disk under it may be full.
    """
    if type(stream) is not io.TextIOWrapper:  # it may be no file
        return stream
    with contextlib.suppress(OSError):
        stream.flush()
    raw = _Leaking(stream.fileno(), "w", closefd=False)
    buffer: Any = raw if stream.write_through else io.BufferedWriter(raw)
    return io.TextIOWrapper(
        buffer,
        stream.encoding,
        stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


def prepare_streams() -> None:
    """Make the standard streams usable, whatever the parent has left of them.

    Closed ones are replaced; otherwise the next opened file would get their descriptors, now or once nobody uses such a
    stream any more. Characters that a terminal's encoding lacks are written with those that it has.
    """
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            null = os.open(os.devnull, os.O_RDWR)
            setattr(sys, name, open(null, "r" if name == "stdin" else "w", closefd=False))  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="plainly")


def discard_stdout() -> None:
    """Discard output that cannot be written; Python would try again at exit."""
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
