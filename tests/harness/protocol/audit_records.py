"""Converts an in-memory run to the records that real processes write, so that the chaos audit can check it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from loscar_core.protocol.transfer_sizes import TransferSizes
from tests.harness.processes.chaos_run.audit import AuditResult, FinalRecord, RunRecords, audit
from tests.harness.protocol.cluster import Cluster
from tests.harness.protocol.sim_worker import SimWorker


@dataclass
class AuditRecords:
    """Records of a run, together with the settings that the audit needs."""

    run_records: RunRecords
    seed: int
    start: np.ndarray
    sizes: TransferSizes

    @classmethod
    def from_cluster(cls, run: Cluster) -> AuditRecords:
        assert run.oracle is not None
        sent = {_file_name(i): list(contributions) for i, contributions in run.oracle.contributions.items()}
        evidence = RunRecords(run.log, sent, [_final_record(w) for w in run.workers])
        start = np.random.default_rng(run.seed * 1000).normal(size=run.layout.num_parameters).astype(np.float32)
        return cls(evidence, run.config.seed, start, run.limits.sizes)

    def run_audit(self) -> AuditResult:
        with pytest.MonkeyPatch.context() as patch:  # Simulated steps have magnitude 1 rather than 0.01.
            patch.setattr("tests.harness.processes.chaos_run.audit.ROUNDING", Cluster.tolerance)
            names = [f"w{i}" for i in range(len(self.run_records.final_records))]
            return audit(self.run_records, names, self.seed, self.start, self.sizes)


def _file_name(incarnation: bytes) -> str:
    return f"worker.{incarnation.hex()}.1.sent"


def _final_record(worker: SimWorker) -> FinalRecord:
    replica, contribution_log = worker.engine.replica, worker.engine.contribution_log
    values: dict[str, Any] = {"name": worker.name, "steps": worker.steps, "reconnects": 0, "digest": replica.digest}
    values |= {"position": [replica.position.term, replica.position.round]}
    values |= {"file": _file_name(worker.engine.membership.incarnation)}
    values |= {"contributions": {"sent": contribution_log.sent, "included": contribution_log.included}}
    return FinalRecord(values, worker.live.astype(np.float64), replica.vector, worker.progress)
