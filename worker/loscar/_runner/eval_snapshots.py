"""The files through which an evaluator gets the workers' live models while they train.

Every `eval_every`-th round is an evaluation round. Right after merging one, each worker copies its vector into its
own memory-mapped file. Only those aside do not, since their rounds have other numbers. So another process can average
vectors of the same round and test the result. A file has two slots, used in turn. Each holds a round's number, the run
time, the worker's steps and a CRC that reveals half-written values.
"""

from __future__ import annotations

import os
import struct
import zlib
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from loscar_core.protocol.replica import Floats
from loscar_proto.system.atomic_files import open_atomic

_HEADER = struct.Struct("<QdQI4x")  # round, run time in s, steps, CRC-32 of the values
_START = 64  # offset of the values in a slot; aligned
NUM_FILE_SLOTS = 2


@dataclass(frozen=True, slots=True)
class EvalSnapshot:
    """One worker's parameters and statistics right after a round.

    Attributes:
        round: the evaluation round.
        elapsed_s: run time at that round.
        steps: the worker's steps at that round.
        values: parameters, then statistics; float32.
    """

    round: int
    elapsed_s: float
    steps: int
    values: Floats


class EvalSnapshotWriter:
    """Writes a worker's file.

    Args:
        path: the file; replaced if it exists.
        size: number of values.

    Raises:
        OSError: the disk has no room for it.
    """

    def __init__(self, path: Path, size: int) -> None:
        self._slot_bytes = _START + 4 * size
        with open_atomic(path) as file:
            file.truncate(NUM_FILE_SLOTS * self._slot_bytes)
            if hasattr(os, "posix_fallocate"):  # a page for which the disk has no room later ends the process
                os.posix_fallocate(file.fileno(), 0, NUM_FILE_SLOTS * self._slot_bytes)
        self._map = np.memmap(path, np.uint8, "r+")
        self._turn = 0

    def write(self, snapshot: EvalSnapshot) -> None:
        """Copy a vector into the next slot."""
        slot = self._map[self._turn * self._slot_bytes :][: self._slot_bytes]
        self._turn = (self._turn + 1) % NUM_FILE_SLOTS
        values = np.ascontiguousarray(snapshot.values, "<f4")
        data = values.view(np.uint8)
        slot[: _HEADER.size] = 0  # invalid until it is complete
        slot[_START:] = data
        header = _HEADER.pack(snapshot.round, snapshot.elapsed_s, snapshot.steps, zlib.crc32(data.data))
        slot[: _HEADER.size] = np.frombuffer(header, np.uint8)


def read_rounds(path: Path) -> dict[int, float]:
    """The rounds in a worker's file with their run times; empty if there is no file yet. Does not read the values."""
    found: dict[int, float] = {}
    try:
        size = path.stat().st_size
        if size == 0 or size % NUM_FILE_SLOTS:
            return found
        with path.open("rb") as file:
            for slot in range(NUM_FILE_SLOTS):
                file.seek(slot * (size // NUM_FILE_SLOTS))
                round_, elapsed_s, _, _ = _HEADER.unpack(file.read(_HEADER.size))
                if round_:
                    found[round_] = elapsed_s
    except (OSError, struct.error):
        return {}
    return found


def read_round(path: Path, round_: int) -> EvalSnapshot | None:
    """A worker's vector of one round, or None if it is missing or incomplete."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    half = len(data) // NUM_FILE_SLOTS
    for slot in range(NUM_FILE_SLOTS):
        piece = data[slot * half : (slot + 1) * half]
        if len(piece) < _START:
            return None
        number, elapsed_s, steps, crc = _HEADER.unpack_from(piece)
        if number == round_ and zlib.crc32(piece[_START:]) == crc:
            return EvalSnapshot(number, elapsed_s, steps, np.frombuffer(piece[_START:], "<f4"))
    return None
