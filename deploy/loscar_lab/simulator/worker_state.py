"""The state that a simulation keeps for each worker and its link."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from loscar.simulation import DriftCorrection, SimulatedLoop, SimulatedSync
from loscar_cli.netem.link_model import OrderedChannel
from loscar_lab.simulator.cpu import Processor
from loscar_lab.trainer import Trainer


@dataclass(eq=False)
class SimulatedWorker:
    """One simulated worker process. After a crash, a new instance replaces it.

    Attributes:
        incarnation: Number of earlier workers with this index.
        step_s: Virtual duration of one optimizer step.
        processor: The core that encodes and decodes the worker's messages.
        loop: The script's loop if the run splits work, and otherwise None.
        heartbeat_due_s: Virtual time of the next regular heartbeat.
        awaits_reply: Whether no reply has arrived since the latest heartbeat. An early report then waits, as on a real
            worker, so that reports cannot pile up on a slow link.
        peer: ID of the worker's stream at the server. None while the worker is disconnected.
        outbox_empty_s: Virtual time at which the server's last queued message for this worker will have been sent. None
            if no message is queued.
        waiting_since_s: Virtual time since which training has been blocked by a round. None if it is not blocked.
        died_s: Elapsed time of the run when churn killed the worker.
    """

    index: int
    incarnation: int
    step_s: float
    uplink: OrderedChannel
    downlink: OrderedChannel
    session: SimulatedSync
    trainer: Trainer
    processor: Processor
    loop: SimulatedLoop | None = None
    heartbeat_due_s: float = 0.0
    awaits_reply: bool = False
    drift_correction: DriftCorrection | None = None
    peer: int | None = None
    outbox_empty_s: float | None = None
    waiting_since_s: float | None = None
    alive: bool = True
    died_s: float = 0.0

    @property
    def is_running(self) -> bool:
        """Whether the worker is alive and has not finished the run."""
        return self.alive and not self.session.finished

    def collect_results(self) -> dict[str, Any]:
        """Return the worker's final metrics, in the format of a real worker's file in the run directory."""
        session = self.session
        return {
            "name": f"w{self.index}",
            "slot": self.index,
            "finished": session.finished,
            "steps": session.stats.steps,
            "run_seconds": session.stats.elapsed_s if self.alive else self.died_s,
            "idle_fraction": session.stats.idle_fraction,
            "step_seconds_median": self.step_s,
            "bytes_up": session.engine.builder.bytes_up,
            "bytes_down": session.engine.bytes_down,
            "contributions": session.count_contributions(),
            "reconnects": 0,
        }
