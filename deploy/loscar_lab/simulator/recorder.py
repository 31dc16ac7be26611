"""Writes the run directory of a simulation, with the same files as a real run."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import numpy as np

from loscar.round_record import RoundRecord
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.server.status import RunStatus
from loscar_proto.formats.model_file import save_model
from loscar_proto.system.atomic_files import write_json
from loscar_proto.system.log_rotation import append_to_series

if TYPE_CHECKING:
    from loscar_lab.simulator.result import SimulatedEvaluation, SimulationPlan, SimulationResult

STATUS_INTERVAL_S = 1.0
MAX_BUFFERED_LINES = 100


class Recorder:
    """Writes the rounds, evaluations and status of one simulation to a run directory.

    Args:
        run_dir: The directory to write to.
        workers: Number of workers. Above 100, the status is written less often.

    Attributes:
        status_interval_s: Virtual seconds between two calls of `record_status`.
    """

    def __init__(self, run_dir: RunDirectory, workers: int) -> None:
        self._run_dir = run_dir
        # Lines are buffered, because the files of thousands of workers cannot all stay open.
        self._lines: dict[str, list[str]] = defaultdict(list)
        self.status_interval_s = STATUS_INTERVAL_S * max(1.0, workers / 100)

    def record_round(self, name: str, record: RoundRecord) -> None:
        """Append the record of a merged round to the log of worker `name`."""
        lines = self._lines[name]
        lines.append(json.dumps(asdict(record)) + "\n")
        if len(lines) >= MAX_BUFFERED_LINES:
            self._write(name)

    def record_status(self, status: RunStatus) -> None:
        self._run_dir.append_metrics(status)

    def record_evaluation(self, evaluation: SimulatedEvaluation) -> None:
        line = {"round": evaluation.round, "elapsed_s": evaluation.time, "steps": evaluation.steps}
        self._run_dir.append_evaluation({**line, "loss": evaluation.loss, "accuracy": evaluation.accuracy})

    def finish(self, plan: SimulationPlan, result: SimulationResult, summary: dict[str, Any]) -> None:
        """Write each worker's result, the models and the summary."""
        per_worker = result.per_worker
        for slot in range(plan.workers):
            name = f"w{slot}"
            worker_result = {
                "name": name,
                "slot": slot,
                "finished": per_worker.finished[slot],
                "steps": per_worker.steps[slot],
                "run_seconds": per_worker.run_seconds[slot],
                "idle_fraction": per_worker.idle_fraction[slot],
                "step_seconds_median": plan.step_s[slot],
                "bytes_up": per_worker.bytes_up[slot],
                "bytes_down": per_worker.bytes_down[slot],
                "contributions": per_worker.contributions[slot],
                "reconnects": 0,
            }
            write_json(self._run_dir.worker_result(name), worker_result)
        if (model := result.global_model) is not None:
            save_model(self._run_dir.model, model.layout, model.parameters, model.buffers)
            for slot, values in result.local_models.items():
                parameters, buffers = np.split(values, [model.layout.num_parameters])
                save_model(self._run_dir.worker_model(f"w{slot}"), model.layout, parameters, buffers)
        self._run_dir.write_summary(summary)

    def flush(self) -> None:
        """Write the buffered round records of all workers."""
        for name in list(self._lines):
            self._write(name)

    def _write(self, name: str) -> None:
        append_to_series(self._run_dir.worker_rounds(name), "".join(self._lines.pop(name, [])), "merged_s")
