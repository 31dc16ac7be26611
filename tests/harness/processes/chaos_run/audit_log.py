"""Records a worker's steps and contributions for the audit, independently of the library's own accounting.

The log sums the optimizer steps in float64 and writes each contribution to a file before it is sent. The files are:

- `NAME.INCARNATION.PID.sent`: per contribution, a JSON line and δ̂ (float32).
- `NAME.json`, written on exit: the position, the digest and the contributions that count.
- `NAME.npz`, written on exit: the local model, the replica and the sum of the steps.

A worker that cannot tell whether its progress was included is reset to the global model. The log then restarts from
zero, because the discarded progress is unknown.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import nn
from torch.nn.utils import parameters_to_vector

from loscar.session import Session
from loscar_core.compression.dtypes import WireDtype
from loscar_core.system.atomic_files import write_json
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.effects import CatchUpUpdate, ModelUpdate
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_server.event_log import plan_to_fields
from tests.harness.processes.chaos_run.accounting import SentContribution
from tests.harness.processes.event_log_reader import plan_from_fields
from tests.harness.protocol.session_engine import engine_of


def read_sent(path: Path) -> Iterator[SentContribution]:
    """Yield the contributions in a file. A truncated last record was never sent and is skipped."""
    data, offset = path.read_bytes(), 0
    incarnation = bytes.fromhex(path.name.split(".")[-3])
    while (start := data.find(b"\n", offset) + 1) > 0:
        line = json.loads(data[offset:start])
        size = line["size"]
        offset = start + 4 * size
        if offset > len(data):
            return
        sent = np.frombuffer(data, "<f4", size, start).astype(np.float32)
        dtype = WireDtype(line["own_dtype"])
        yield SentContribution(
            incarnation,
            plan_from_fields(line),
            line["term"],
            line["base"],
            sent,
            wire_dtype=dtype,
            server_id=line["server"],
        )


def write_sent(file: int, record: ContributionRecord, term: int, base: int) -> None:
    """Append a contribution to an open file. `base` is the digest of the state that its progress is measured from."""
    line = {**plan_to_fields(record.plan), "term": term, "base": base, "size": record.sent.size}
    line["own_dtype"] = (record.messages[0].wire_dtype or record.plan.wire_dtype).value
    line["server"] = record.server_id
    os.write(file, json.dumps(line).encode() + b"\n" + record.sent.astype("<f4", copy=False).tobytes())


class AuditLog:
    """An `SyncObserver` that sums a worker's steps and writes its contributions to disk.

    Args:
        directory: Output directory.
        name: Base name of the JSON and NPZ files.
        model: The worker's model. All its parameters must be trainable.

    Attributes:
        learned: Sum of the steps in float64, minus the progress discarded after long absences.
    """

    def __init__(self, directory: Path, name: str, model: nn.Module) -> None:
        self._directory = directory
        self._name = name
        self._model = model
        self._file, self._file_name = -1, ""
        self.learned = np.zeros(self.live().size)
        self._step_offset = self._merge_offset = self.live()  # Model minus `learned`, before a step or merge.

    def live(self) -> NDArray[np.float64]:
        """Return the current parameters as a float64 vector."""
        parameters: NDArray[np.float64] = parameters_to_vector(self._model.parameters()).detach().double().numpy()
        return parameters

    # --- training -------------------------------------------------------------------------------------------

    def before_step(self, *_: object) -> None:
        """Record the model before an optimizer step."""
        self._step_offset = self.live() - self.learned

    def after_step(self, *_: object) -> None:
        """Add the optimizer step that just finished to `learned`."""
        self.learned = self.live() - self._step_offset

    # --- events of the session ------------------------------------------------------------------------------

    def on_contribution(self, engine: WorkerStateMachine, record: ContributionRecord) -> None:
        if self._file < 0:  # The incarnation is known only after joining.
            self._file_name = f"{engine.membership.name}.{engine.membership.incarnation.hex()}.{os.getpid()}.sent"
            self._file = os.open(self._directory / self._file_name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        write_sent(self._file, record, engine.progress.term, engine.replica.digest)

    def before_merge(self, update: ModelUpdate) -> None:
        if isinstance(update, CatchUpUpdate):
            self._merge_offset = self.live() - self.learned

    def after_merge(self, update: ModelUpdate) -> None:
        if isinstance(update, CatchUpUpdate) and update.long_absence:
            change = update.new_replica.astype(np.float64) - update.replica
            self.learned = self.live() - self._merge_offset
            self.learned[update.indices] -= change

    # --- records --------------------------------------------------------------------------------------------

    def close(self, session: Session) -> None:
        """Write the worker's final JSON and NPZ files."""
        replica = engine_of(session).replica
        live = self.live()
        replica_vector = (
            replica.vector if replica.vector.size else live.astype(np.float32)
        )  # Equal after the final round.
        np.savez(self._directory / f"{self._name}.npz", live=live, replica=replica_vector, learned=self.learned)
        values: dict[str, Any] = {
            "name": self._name,
            "finished": session.finished,
            "file": self._file_name,
            "position": [replica.position.term, replica.position.round],
            "digest": replica.digest,
            "steps": session.steps,
            "contributions": session.status.contributions,
            "reconnects": session.status.reconnects,
            "idle_seconds": session.status.idle_s,
        }
        write_json(self._directory / f"{self._name}.json", values)
