"""Lets a restarted script see the losses and metrics of its first start, so that it takes the same decisions.

While a script skips forward, its model does not change. Its evaluations would show a plateau, on which it might stop
early or lower its learning rate. Each number that the script's own code takes out of a tensor is therefore recorded,
and returned at the same step and line after a restart. The training thread owns these objects.
"""

from __future__ import annotations

import base64
import json
import linecache
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, BinaryIO

import numpy as np
import torch
from torch import Tensor

from loscar._attach.loops.step_position import StepPosition
from loscar._attach.restarts.arrays import decode_numpy, encode_array

MAX_BYTES_PER_LINE_OF_CODE, NUMBER_BYTES = 64 << 20, 16
"""A line that has taken so much out of tensors is no longer recorded. It then sees the model of the restart."""


class NumberLog:
    """A file with a JSON array for each step: the step, and the pairs of a source line's checksum and a value.

    Args:
        replayed_bytes: The length of the part that is replayed before `start_recording`.

    Attributes:
        has_replayed: Whether the script has received a recorded value.
    """

    def __init__(self, path: Path, position: StepPosition, replayed_bytes: int) -> None:
        self.has_replayed = False
        self._path = path
        self._position = position
        self._sites: dict[tuple[CodeType, int], int] = {}
        self._file: BinaryIO | None = None
        self._is_recording = False
        self._num_bytes: Counter[int] = Counter()
        self._step = -1
        self._pending: list[tuple[int, object]] = []  # Of that step.
        self._replayed: dict[int, deque[Any]] = {}  # Likewise, by site.
        self._steps = self._read_steps(replayed_bytes)
        self._next_step = next(self._steps, None)

    def _read_steps(self, num_bytes: int) -> Iterator[tuple[int, list[Any]]]:
        with suppress(OSError, ValueError), self._path.open("rb") as file:
            lines = iter(lambda: file.readline(num_bytes - file.tell()), b"")
            for step, entries in groupby(map(json.loads, lines), itemgetter(0)):
                yield step, [pair for _, pairs in entries for pair in pairs]

    def start_recording(self, kept_bytes: int) -> None:
        """End the replay, and append to the file's first `kept_bytes`."""
        self.close()
        self._is_recording = True
        with suppress(OSError):
            self._file = self._path.open("ab")
            self._file.truncate(min(kept_bytes, self._file.tell()))

    def flush(self) -> int:
        """Write what has been recorded, and return the length of the file."""
        self._write_pending()
        if self._file is None:
            return 0
        with suppress(OSError):
            self._file.flush()
        return self._path.stat().st_size

    def close(self) -> None:
        self._steps, self._next_step, self._replayed = iter(()), None, {}
        with suppress(OSError):
            if self._file is not None:
                self._file.close()
        self._file = None

    def _write_pending(self) -> None:
        pending, self._pending = self._pending, []
        if pending and self._file is not None:
            with suppress(OSError):  # A full disk must not fail the script.
                self._file.write(json.dumps([self._step, pending], separators=(",", ":")).encode() + b"\n")

    def _begin_step(self) -> None:
        self._write_pending()
        self._step = self._position.steps_taken
        self._replayed = defaultdict(deque)
        while self._next_step is not None and self._next_step[0] <= self._step:
            for site, value in self._next_step[1] if self._next_step[0] == self._step else ():
                self._replayed[site].append(value)
            self._next_step = next(self._steps, None)

    def _find_site(self, caller: FrameType, name: str) -> int:
        """Return a number for the caller's line that survives edits of other lines, or 0 within a model."""
        code = caller.f_code
        if (site := self._sites.get((code, caller.f_lasti))) is None:
            text = linecache.getline(code.co_filename, caller.f_lineno).strip() or caller.f_lineno
            site = 0 if code.co_name == "forward" else 1 + zlib.crc32(f"{code.co_name}:{name}:{text}".encode())
            self._sites[code, caller.f_lasti] = site
        return site

    def on_conversion(self, caller: FrameType, name: str, tensor: Tensor, convert: Callable[[], Any]) -> Any:
        """Return the result of the method `name` of `tensor`, which `convert` computes, or the recorded one."""
        if self._step != self._position.steps_taken:
            self._begin_step()
        site = self._find_site(caller, name)
        if not self._is_recording:
            if not (values := self._replayed.get(site)):
                return convert()
            self.has_replayed = True
            return _decode(values.popleft(), convert)

        value = convert()
        if site and self._num_bytes[site] <= MAX_BYTES_PER_LINE_OF_CODE:
            is_array = isinstance(value, np.ndarray | list)
            self._num_bytes[site] += NUMBER_BYTES * (tensor.numel() if is_array else 1)
            if self._num_bytes[site] <= MAX_BYTES_PER_LINE_OF_CODE and not (name != "numpy" and tensor.is_complex()):
                self._pending.append((site, _encode(value) if is_array else value))
        return value


def _encode(value: Any) -> str | dict[str, str]:
    """Return a copy of a list or an array, which the script may change."""
    if isinstance(value, list):
        return json.dumps(value)
    return {"array": base64.b64encode(encode_array(value).numpy().tobytes()).decode()}


def _decode(value: Any, convert: Callable[[], Any]) -> Any:
    if not isinstance(value, dict):
        return json.loads(value) if isinstance(value, str) else value
    array = decode_numpy(torch.frombuffer(bytearray(base64.b64decode(value["array"])), dtype=torch.uint8))
    present = convert()  # The script may use the array to write to its tensor.
    return present if np.array_equal(present, array) else array
