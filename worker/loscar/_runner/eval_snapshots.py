"""Passes the workers' local models to an evaluator process through memory-mapped files.

After merging every `eval_every`-th round, each worker copies its model into its own file. Stragglers do not, because
their rounds are numbered separately. The evaluator averages the models of one round and tests the result. A file has
two regions (slots) that are written alternately. Each has a header with the round, the elapsed time, the worker's
step count and a CRC that reveals incomplete writes.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from loscar_core.protocol.global_model_replica import Floats
from loscar_proto.system.atomic_files import open_atomic
from loscar_proto.system.files import reserve_space

_HEADER = struct.Struct("<QdQI4x")  # round, run time in s, steps, CRC-32 of the values
_VALUES_OFFSET = 64  # offset of the values in a slot; aligned
NUM_SNAPSHOTS_PER_FILE = 2


@dataclass(frozen=True, slots=True)
class EvalSnapshot:
    """One worker's parameters and buffers immediately after an evaluation round.

    Attributes:
        round: The round number.
        elapsed_s: Seconds since the start of the run.
        steps: Number of steps that the worker has taken.
        values: The parameters followed by the buffers, as one float32 vector.
    """

    round: int
    elapsed_s: float
    steps: int
    values: Floats


class EvalSnapshotWriter:
    """Writes copies of one worker's model to a memory-mapped file, from which an evaluator process reads them.

    Args:
        path: The file, which is replaced if it exists.
        size: Number of parameter and buffer values in the model.

    Raises:
        OSError: If the file cannot be created or the disk is full.
    """

    def __init__(self, path: Path, size: int) -> None:
        self._slot_bytes = _VALUES_OFFSET + 4 * size
        with open_atomic(path) as file:
            reserve_space(file, NUM_SNAPSHOTS_PER_FILE * self._slot_bytes)
        self._map = np.memmap(path, np.uint8, "r+")
        self._next_slot = 0

    def write(self, snapshot: EvalSnapshot) -> None:
        """Write a copy of the model to the file, replacing the older of the two copies that it holds."""
        slot = self._map[self._next_slot * self._slot_bytes :][: self._slot_bytes]
        self._next_slot = (self._next_slot + 1) % NUM_SNAPSHOTS_PER_FILE
        values = np.ascontiguousarray(snapshot.values, "<f4")
        data = values.view(np.uint8)
        slot[: _HEADER.size] = 0  # invalid until it is complete
        slot[_VALUES_OFFSET:] = data
        header = _HEADER.pack(snapshot.round, snapshot.elapsed_s, snapshot.steps, zlib.crc32(data.data))
        slot[: _HEADER.size] = np.frombuffer(header, np.uint8)


def read_rounds(path: Path) -> dict[int, float]:
    """Return the run time in seconds by round for the model copies in a worker's file, or {} if it is unreadable."""
    elapsed_by_round: dict[int, float] = {}
    try:
        size = path.stat().st_size
        if size == 0 or size % NUM_SNAPSHOTS_PER_FILE:
            return elapsed_by_round
        with path.open("rb") as file:
            for slot in range(NUM_SNAPSHOTS_PER_FILE):
                file.seek(slot * (size // NUM_SNAPSHOTS_PER_FILE))
                round_, elapsed_s, _, _ = _HEADER.unpack(file.read(_HEADER.size))
                if round_:
                    elapsed_by_round[round_] = elapsed_s
    except (OSError, struct.error):
        return {}
    return elapsed_by_round


def read_round(path: Path, round_: int) -> EvalSnapshot | None:
    """Return the model that a worker wrote to its file after round `round_`, or None if it is missing or incomplete."""
    try:
        data = path.read_bytes()
    except OSError:
        return None
    slot_bytes = len(data) // NUM_SNAPSHOTS_PER_FILE
    for slot in range(NUM_SNAPSHOTS_PER_FILE):
        slot_data = data[slot * slot_bytes : (slot + 1) * slot_bytes]
        if len(slot_data) < _VALUES_OFFSET:
            return None
        stored_round, elapsed_s, steps, crc = _HEADER.unpack_from(slot_data)
        if stored_round == round_ and zlib.crc32(slot_data[_VALUES_OFFSET:]) == crc:
            return EvalSnapshot(stored_round, elapsed_s, steps, np.frombuffer(slot_data[_VALUES_OFFSET:], "<f4"))
    return None
