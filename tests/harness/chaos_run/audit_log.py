"""Keeps a worker's books for the audit: all that it has learned, and all that it has contributed.

Beside the training they sum up the optimizer steps in float64, and write every contribution to a file before any of it
is sent. At the end they write the live vector and the anchor. So `audit` can balance them independently of the library:

    NAME.INCARNATION.PID.sent    for each contribution a JSON line, then δ̂ (float32), and with an explicit selection its
                                 coordinates (int64)
    NAME.json, NAME.npz          at the end: position, digest and whose contributions count; live, anchor, learned

The books are saved and resumed with the worker's state: what a killed process did after its last save is not in them.
If that may have been sent, the resumed worker drops its progress and goes on from the consensus. Then its books begin
anew, since nobody can tell what was dropped.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn.utils import parameters_to_vector

from chaos_run.accounting import Taken
from loscar.session import Session
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import CatchUpUpdate, ModelUpdate, ResetUpdate
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.formats.checkpoint import decode_worker_state
from loscar_proto.system.atomic_files import write_json
from loscar_server.event_log import plan_from_fields, plan_to_fields

Lives = list[tuple[str, int, int]]
"""Files of contributions, and which records of each count: from the first number up to, without, the second."""


def read_sent(path: Path) -> Iterator[Taken]:
    """Every contribution in a file, without a half-written last one, which was never sent."""
    data, at = path.read_bytes(), 0
    incarnation = bytes.fromhex(path.name.split(".")[-3])
    while (start := data.find(b"\n", at) + 1) > 0:
        line = json.loads(data[at:start])
        size, chosen = line["size"], None
        at = start + 4 * size + (8 * size if line["chosen"] else 0)
        if at > len(data):
            return
        if line["chosen"]:
            chosen = np.frombuffer(data, "<i8", size, start + 4 * size).astype(np.int64)
        sent = np.frombuffer(data, "<f4", size, start).astype(np.float32)
        yield Taken(incarnation, plan_from_fields(line), line["term"], line["base"], sent, chosen)


def write_sent(file: int, record: ContributionRecord, base: int) -> None:
    """Append a contribution that was just taken to an open file; `base` as for `Taken`."""
    (term,), explicit = record.terms, record.plan.is_top_k
    line = {**plan_to_fields(record.plan), "term": term, "base": base, "size": record.sent.size, "chosen": explicit}
    chosen = record.indices.astype("<i8").tobytes() if explicit else b""
    os.write(file, json.dumps(line).encode() + b"\n" + record.sent.astype("<f4", copy=False).tobytes() + chosen)


class AuditLog:
    """An `Observer` that sums up what a worker learns, and writes down what it contributes.

    Args:
        folder: for the files.
        name: of the last two.
        model: all its parameters are trainable.
        export_state: from `saved`, for a resumed worker.

    Attributes:
        learned: the sum of its steps, d float64, without what it dropped after long absences.
        lives: what counts of the contributions of earlier processes.
    """

    def __init__(self, folder: Path, name: str, model: nn.Module, saved: Mapping[str, Any] | None = None) -> None:
        self._folder = folder
        self._name = name
        self._model = model
        self._file, self._file_name = -1, ""
        self._taken = 0  # by this process
        self._first = 0  # of these, the first that counts
        self._sent_before = 0 if saved is None else saved["sent"]
        self.lives: Lives = [] if saved is None else [(file, first, end) for file, first, end in saved["lives"]]
        self.learned = np.zeros(self.live().size) if saved is None else saved["learned"].numpy().copy()
        self._beside_step = self._beside_merge = self.live()  # what the model has besides `learned`, before either

    def live(self) -> NDArray[np.float64]:
        """The model's parameters now."""
        found: NDArray[np.float64] = parameters_to_vector(self._model.parameters()).detach().double().numpy()
        return found

    # --- training -------------------------------------------------------------------------------------------

    def stepping(self, *_: object) -> None:
        """The model is about to change by an optimizer step."""
        self._beside_step = self.live() - self.learned

    def stepped(self, *_: object) -> None:
        """It has changed."""
        self.learned = self.live() - self._beside_step

    # --- events of the session ------------------------------------------------------------------------------

    def on_contribution(self, engine: WorkerEngine, record: ContributionRecord) -> None:
        if self._file < 0:  # a resumed worker gets its name only when it joins
            self._file_name = f"{engine.name}.{engine.incarnation.hex()}.{os.getpid()}.sent"
            self._file = os.open(self._folder / self._file_name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        write_sent(self._file, record, engine.anchor.digest)
        self._taken += 1

    def before_merge(self, update: ModelUpdate) -> None:
        if isinstance(update, CatchUpUpdate | ResetUpdate):
            self._beside_merge = self.live() - self.learned

    def after_merge(self, update: ModelUpdate) -> None:
        match update:
            case ResetUpdate(indices=None):
                self.learned[:] = 0
                self.lives, self._first = [], self._taken
            case ResetUpdate():
                self.learned = self.live() - self._beside_merge
            case CatchUpUpdate(indices, anchor, new_anchor, long_absence=True):
                self.learned = self.live() - self._beside_merge
                self.learned[slice(None) if indices is None else indices] -= new_anchor.astype(np.float64) - anchor

    # --- records --------------------------------------------------------------------------------------------

    def _all_lives(self, sent: int) -> Lives:
        """What counts of all processes; `sent` is the number of contributions in the worker's ledger."""
        return [*self.lives, (self._file_name, self._first, sent - self._sent_before)]

    def export_state(self, session_state: Mapping[str, Any]) -> dict[str, Any]:
        """What belongs into a worker's saved state, beside the session's that was just made."""
        (shard,) = session_state["shards"]
        sent = decode_worker_state({name: tensor.numpy() for name, tensor in shard.items()}).contribution_log.sent
        return {"learned": torch.from_numpy(self.learned.copy()), "lives": self._all_lives(sent), "sent": sent}

    def close(self, session: Session) -> None:
        """Write the worker's final record; see the module."""
        anchor, sent = session._engine.anchor, session._engine.contribution_log.sent
        live = self.live()
        known = anchor.vector if anchor.vector.size else live.astype(np.float32)  # at the run's end they are the same
        np.savez(self._folder / f"{self._name}.npz", live=live, anchor=known, learned=self.learned)
        values: dict[str, Any] = {
            "name": self._name,
            "finished": session.finished,
            "lives": self._all_lives(sent),
            "position": [anchor.position.term, anchor.position.round],
            "digest": anchor.digest,
            "steps": session.steps,
            "contributions": session.contributions,
            "reconnects": session.reconnects,
            "idle_seconds": session.idle_s,
        }
        write_json(self._folder / f"{self._name}.json", values)
