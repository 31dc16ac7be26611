"""The immutable view of the protocol state that the I/O thread publishes for the training thread."""

from __future__ import annotations

from typing import NamedTuple

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Welcome
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.term_history import Position


class TrafficCounters(NamedTuple):
    """What a worker has exchanged with one server so far.

    Attributes:
        bytes_up: Payload bytes of the contributions sent.
        bytes_down: Payload bytes of the aggregates received.
        sent: Number of contributions sent.
        included: Number of contributions that were included in an aggregate.
        deferred: Number of contributions that were left out, so that their progress is sent in a later round.
    """

    bytes_up: int
    bytes_down: int
    sent: int
    included: int
    deferred: int


class WorkerStatus(NamedTuple):
    """The state of a worker's protocol engine at one moment. Any thread may read it.

    Attributes:
        name: Name of the worker.
        incarnation: Identifier of this worker process, 16 bytes.
        run_id: Identifier of the run, 16 bytes. Empty until the worker knows which run it joins.
        slot: Index that the server assigned to the worker, or -1 before the first welcome message.
        welcome: Latest welcome message of the server, or None before the first.
        config: Configuration of the run, or None while it is unknown.
        position: Term and round of the last update in the worker's copy of the global model.
        last_round: Latest round of the run that the worker knows of. For a straggler, it can differ from `position`.
        plan: Describes the open round, or is None if no round is open, for example while the server is unreachable.
        elapsed_s: Run time at which the latest round opened. Negative before the run starts.
        global_steps: Largest step count of any worker, as last reported by the server.
        pending_workers: Number of workers that the start or the end of the run still waits for.
        traffic: Byte and contribution counters.
    """

    name: str
    incarnation: bytes
    run_id: bytes
    slot: int
    welcome: Welcome | None
    config: RunConfig | None
    position: Position
    last_round: int
    plan: RoundPlan | None
    elapsed_s: float
    global_steps: int
    pending_workers: int
    traffic: TrafficCounters

    @property
    def run_finished(self) -> bool:
        """Whether the server has announced the end of the run. The final model may still be downloading."""
        return self.plan is not None and self.plan.kind is RoundKind.END

    def run_progress(self, elapsed_s: float, steps: int) -> float | None:
        """Return the completed fraction of the run at this run time and step count, or None if it has no set end."""
        return None if self.config is None else self.config.progress(self.last_round, elapsed_s, steps)
