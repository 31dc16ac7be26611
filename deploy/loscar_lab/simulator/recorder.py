"""Writes the run folder of a simulation, with the same files as that of a real run."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from loscar.round_record import RoundRecord
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.server.status import RunStatus
from loscar_proto.formats.model_file import save_model
from loscar_proto.system.atomic_files import write_json
from loscar_proto.system.log_rotation import append_to_series

if TYPE_CHECKING:
    from loscar_lab.simulator.result import SimulatedEvaluation, SimulationPlan, SimulationResult

STATUS_EVERY_S = 1.0
LINES_KEPT = 100


class Recorder:
    """Records one simulation.

    Args:
        folder: the run folder.
        workers: their number; with very many, the status is written less often.

    Attributes:
        status_every_s: interval at which `status` should be called.
    """

    def __init__(self, folder: RunDirectory, workers: int) -> None:
        self._folder = folder
        # Lines are collected here, since the files of thousands of workers cannot all be open.
        self._lines: dict[str, list[str]] = defaultdict(list)
        self.status_every_s = STATUS_EVERY_S * max(1.0, workers / 100)

    def round(self, name: str, record: RoundRecord) -> None:
        """Record a worker's merge of a round."""
        lines = self._lines[name]
        lines.append(json.dumps(asdict(record)) + "\n")
        if len(lines) >= LINES_KEPT:
            self._write(name)

    def status(self, found: RunStatus) -> None:
        """Record the server's status."""
        self._folder.append_metrics(found)

    def evaluation(self, found: SimulatedEvaluation) -> None:
        """Record a test of the live models' average."""
        line = {"round": found.round, "elapsed_s": found.time, "steps": found.steps}
        self._folder.append_evaluation({**line, "loss": found.loss, "accuracy": found.accuracy})

    def finish(self, plan: SimulationPlan, result: SimulationResult, summary: dict[str, Any]) -> None:
        """Write the rest of the folder: each worker's figures, the model, the summary."""
        for i in range(plan.workers):
            name = f"w{i}"
            figures = {"name": name, "slot": i, "finished": result.finished[i], "steps": result.steps[i]}
            figures |= {"run_seconds": result.run_seconds[i], "idle_fraction": result.idle_fraction[i]}
            figures |= {"step_seconds_median": plan.step_s[i]}
            figures |= {"bytes_up": result.bytes_up[i], "bytes_down": result.bytes_down[i]}
            figures |= {"contributions": result.ledgers[i], "reconnects": 0}
            write_json(self._folder.worker_result(name), figures)
        if result.layout is not None and result.consensus is not None and result.statistics is not None:
            save_model(self._folder.model, result.layout, result.consensus, result.statistics)
        self._folder.write_summary(summary)

    def flush(self) -> None:
        """Write the collected lines."""
        for name in list(self._lines):
            self._write(name)

    def _write(self, name: str) -> None:
        append_to_series(self._folder.worker_rounds(name), "".join(self._lines.pop(name, [])), "merged_s")
