"""Lets a test observe the merges of a simulation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from loscar import RoundRecord
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.simulator import Simulation


@dataclass(frozen=True, slots=True)
class SimulatedMerge:
    """A round that worker number `worker` has merged, with the total bytes on the worker's downlink until then."""

    worker: int
    record: RoundRecord
    wire_down: int


class ObservedSimulation(Simulation):
    """A simulation that calls `on_merge` after each merge of each worker."""

    def __init__(self, plan: SimulationPlan, on_merge: Callable[[SimulatedMerge], None]) -> None:
        super().__init__(plan)
        self._on_merge = on_merge

    def _record_round(self, index: int, record: RoundRecord) -> None:
        self._on_merge(SimulatedMerge(index, record, self._workers[index].downlink.bytes_sent))
        super()._record_round(index, record)
