"""Keeps closed pipes, full disks and limited encodings on the standard streams from crashing a run."""

from __future__ import annotations

import codecs
import contextlib
import io
import os
import sys
from typing import IO, Any

ASCII_FALLBACKS = str.maketrans({"·": "-", "–": "-", "−": "-", "×": "x", "±": "~", "≤": "<=", "≥": ">=", "…": "..."})
"""ASCII replacements for characters that an encoding lacks. Those used in tables keep their width."""


def _replace_with_ascii(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end].translate(ASCII_FALLBACKS)
    return text.encode("ascii", "replace").decode("ascii"), error.end


codecs.register_error("ascii_fallback", _replace_with_ascii)


class _BestEffortFile(io.FileIO):
    """A file that silently discards the data that it cannot write."""

    def write(self, data: Any) -> int:
        with contextlib.suppress(OSError):
            return super().write(data) or len(data)
        return len(data)


def best_effort_stream(stream: IO[str]) -> IO[str]:
    """Return a stream to the same file descriptor that discards output instead of raising an error.

    A run must continue when the reader of its log (a pipe or terminal) exits, or when the log's disk is full.
    """
    if type(stream) is not io.TextIOWrapper:  # A replaced stream may have no file descriptor.
        return stream
    if not isinstance(getattr(stream.buffer, "raw", stream.buffer), io.FileIO):
        return stream  # A Windows console would show the UTF-8 that is written to its descriptor in another encoding.
    with contextlib.suppress(OSError):
        stream.flush()
    raw = _BestEffortFile(stream.fileno(), "w", closefd=False)
    buffer: Any = raw if stream.write_through else io.BufferedWriter(raw)
    return io.TextIOWrapper(
        buffer,
        stream.encoding,
        stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


def prepare_streams() -> None:
    """Replace closed standard streams with the null device, and fall back to ASCII for unencodable characters.

    If a standard descriptor stayed closed, the next file to be opened would reuse it and receive stray output.
    """
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            null = os.open(os.devnull, os.O_RDWR)
            setattr(sys, name, open(null, "r" if name == "stdin" else "w", closefd=False))  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="ascii_fallback")


def discard_stdout() -> None:
    """Redirect standard output to the null device, so that Python's flush at exit does not fail again."""
    with contextlib.suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def confirm(question: str) -> bool:
    """Ask on standard error, and return whether the next line of the input says yes. An empty input means no."""
    print(f"{question} [y/N] ", end="" if sys.stdin.isatty() else "\n", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
