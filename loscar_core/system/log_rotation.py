"""Keeps the log files of a long run below a fixed size."""

from __future__ import annotations

import math
import os
import re
import shutil
from pathlib import Path

from loscar_core.system.atomic_files import append_lines, write_atomic
from loscar_core.system.new_files import move_aside

MAX_FILE_BYTES = 16 << 20


def rotate_if_large(path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
    """Move a log's lines to PATH.1 if it has grown beyond `max_bytes`.

    The file is copied and truncated, so processes that have opened it for appending need not open it again.

    Raises:
        OSError: The file cannot be read, or its copy cannot be written.
    """
    if path.stat().st_size > max_bytes:
        # An earlier rotation has left a file above the limit, so a smaller file or a link is not from this log.
        rotated = Path(f"{path}.1")
        if rotated.is_symlink() or (rotated.exists() and 0 < rotated.stat().st_size <= max_bytes):
            move_aside(rotated)
        shutil.copyfile(path, rotated)
        os.truncate(path, 0)


def append_to_series(path: Path, lines: str, time_field: str, max_bytes: int = MAX_FILE_BYTES) -> None:
    """Append to a time series in JSON lines, and downsample its older part if the file has grown beyond `max_bytes`.

    Afterwards a quarter of `max_bytes` holds the newest lines, and another quarter lines at even intervals since the
    beginning. Plots therefore still cover the whole run.

    Args:
        lines: Complete lines.
        time_field: The field with each line's time in seconds.

    Raises:
        OSError: The file cannot be written.
    """
    with path.open("ab", buffering=0) as file:
        append_lines(file, lines)
        size = os.fstat(file.fileno()).st_size
    if size > max_bytes:
        content = path.read_bytes()
        recent_start = content.rfind(b"\n", 0, len(content) - max_bytes // 4) + 1
        older = _downsampled(content[:recent_start].splitlines(keepends=True), time_field, max_bytes // 4)
        write_atomic(path, older + content[recent_start:])


def _downsampled(lines: list[bytes], time_field: str, budget_bytes: int) -> bytes:
    """Return the first line of each time interval, with as many intervals as fit into the budget."""
    pattern = re.compile(rb'"%s": ?(-?[\d.]+(?:e[-+]?\d+)?)' % time_field.encode())
    timed = [(float(match[1]), line) for line in lines if (match := pattern.search(line))]
    if not timed:
        return b""
    times = [seconds for seconds, _ in timed]
    num_intervals = max(1, budget_bytes * len(timed) // sum(len(line) for _, line in timed))
    # With a power of two, the lines that an earlier call has kept are still the first ones of their intervals.
    interval_s = 2.0 ** math.ceil(math.log2((max(times) - min(times)) / num_intervals or 1.0))
    first_lines: dict[int, bytes] = {}
    for seconds, line in timed:
        first_lines.setdefault(int(seconds // interval_s), line)
    return b"".join(first_lines.values())
