"""Tests of how `benchmarks/server/simulated_cpu.py` turns measurements into the simulator's CPU costs."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.server import cpu_cost, simulated_cpu
from loscar_lab.simulator.cpu import CpuCosts


def test_outer_step_time_is_not_charged_to_contributions(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def measure(case: dict[str, Any], script: str) -> dict[str, Any]:
        server_ns = 10.0 if case.get("outer_step") == "off" else 17.0
        return {"worker_ns": 7.0, "server_ns": server_ns, "million_values_per_s": 50.0, "steps_per_s": 10.0}

    simulated_costs = []

    def simulate_rate(millions: int, step_s: float, costs: CpuCosts) -> float:
        simulated_costs.append(costs)
        return 50.0

    monkeypatch.setattr(cpu_cost, "measure", measure)
    monkeypatch.setattr(simulated_cpu, "simulate_rate", simulate_rate)
    monkeypatch.setattr(sys, "argv", ["simulated_cpu.py", "--output", str(tmp_path / "result.json")])
    assert simulated_cpu.main() == 0
    assert simulated_costs[-1] == CpuCosts(worker_ns=7.0, server_ns_per_contribution=5.0, outer_step_ns=7.0)
