"""Writes the run directory of a simulation, with the same files as a real run."""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import asdict
from typing import Any

import numpy as np

from loscar.round_record import RoundRecord
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core.system.atomic_files import write_json
from loscar_core.system.log_rotation import append_to_series
from loscar_lab.simulator.result import SimulatedEvaluation, SimulationResult
from loscar_proto.formats.model_file import save_model

STATUS_INTERVAL_S = 1.0
MAX_BUFFERED_LINES = 100


class Recorder:
    """Writes the rounds, evaluations and status of one simulation to a run directory.

    Attributes:
        status_interval_s: Virtual seconds between two lines of metrics.jsonl.
    """

    def __init__(self, run_dir: RunDirectory, workers: int) -> None:
        self.run_dir = run_dir
        # Lines are buffered, because the files of thousands of workers cannot all stay open.
        self._lines: dict[str, list[str]] = defaultdict(list)
        # A status lists every worker, so large simulations write it less often.
        self.status_interval_s = STATUS_INTERVAL_S * max(1.0, workers / 100)

    def record_round(self, name: str, record: RoundRecord) -> None:
        lines = self._lines[name]
        lines.append(json.dumps(asdict(record)) + "\n")
        if len(lines) >= MAX_BUFFERED_LINES:
            self._write(name)

    def record_evaluation(self, evaluation: SimulatedEvaluation) -> None:
        line: dict[str, Any] = {"round": evaluation.round, "elapsed_s": evaluation.time, "steps": evaluation.steps}
        line |= {"loss": evaluation.loss, "accuracy": evaluation.accuracy}
        append_to_series(self.run_dir.evaluations, json.dumps(line) + "\n", "elapsed_s")

    def finish(self, result: SimulationResult, summary: dict[str, Any]) -> None:
        """Write each worker's result, the models and the summary."""
        for worker in result.workers:
            write_json(self.run_dir.worker_result(worker["name"]), worker)
        if (model := result.global_model) is not None:
            save_model(self.run_dir.model, model.layout, model.parameters, model.buffers)
            for slot, values in result.local_models.items():
                parameters, buffers = np.split(values, [model.layout.num_parameters])
                save_model(self.run_dir.worker_model(f"w{slot}"), model.layout, parameters, buffers)
        self.run_dir.write_summary(summary)

    def flush(self) -> None:
        for name in list(self._lines):
            self._write(name)

    def _write(self, name: str) -> None:
        append_to_series(self.run_dir.worker_rounds(name), "".join(self._lines.pop(name, [])), "merged_s")
