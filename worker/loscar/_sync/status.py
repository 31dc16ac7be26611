"""Immutable views of a worker's state: `EngineStatus` crosses threads, and `SessionStatus` is for the user."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from loscar_core.methods import Method
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Welcome
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.worker.run_steps import to_run_steps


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


class EngineStatus(NamedTuple):
    """The state of a worker's protocol engine at one moment, as the I/O thread publishes it. Any thread may read it.

    Attributes:
        incarnation: Identifier of this worker process, 16 bytes.
        run_id: Identifier of the run, 16 bytes. Empty until the worker knows which run it joins.
        slot: Index that the server assigned to the worker, or -1 before the first welcome message.
        welcome: Latest welcome message of the server, or None before the first.
        config: Configuration of the run. Before the first welcome message, it has the default settings.
        position: Term and round of the last update in the worker's replica.
        last_round: Latest round of the run that the worker knows of. For a straggler, it can differ from `position`.
        members: Number of members of the last committed round.
        plan: Describes the open round, or is None if no round is open, for example while the server is unreachable.
        elapsed_s: Run time at which the latest round opened. Negative before the run starts.
        global_steps: The run's step count, as last reported by the server.
        step_offset: The run's step count in the local model, minus the worker's own; None if it is unknown.
        pending_workers: Number of workers that the start or the end of the run still waits for.
        wants_gradients: Whether the server asks for mean gradients, because the workers' data may differ.
        min_step_s: Seconds that each step should take at least, so that the loop does not end before the others.
        data_are_alike: Whether the server has found the workers' data alike.
    """

    name: str
    incarnation: bytes
    run_id: bytes
    slot: int
    welcome: Welcome | None
    config: RunConfig
    position: Position
    last_round: int
    members: int
    plan: RoundPlan | None
    elapsed_s: float
    global_steps: int
    step_offset: int | None
    pending_workers: int
    wants_gradients: bool
    min_step_s: float
    data_are_alike: bool
    traffic: TrafficCounters

    @property
    def run_name(self) -> str:
        return self.config.name or self.run_id.hex()

    @property
    def is_main_worker(self) -> bool:
        """Whether this is the main worker of a run that splits work. In other runs, every worker counts as one."""
        return not self.config.split_work or self.config.main_worker == self.name

    @property
    def has_peers(self) -> bool:
        """Whether other workers take part in the run. A straggler's rounds have only one member."""
        return self.members > 1 or (self.plan is not None and self.plan.kind.is_async)

    @property
    def run_finished(self) -> bool:
        """Whether the server has announced the end of the run. The final model may still be downloading."""
        return self.plan is not None and self.plan.kind is RoundKind.END

    def run_progress(self, elapsed_s: float, own_steps: int) -> float | None:
        """Return the completed fraction of the run at this run time and worker's step count; None without a set end."""
        config = self.config
        # If a script's work is split, the server counts the script's steps, to which several workers contribute.
        steps = own_steps if config.split_work else to_run_steps(own_steps, self.step_offset)
        return config.progress(self.last_round, elapsed_s, max(steps, self.global_steps))


@dataclass(frozen=True, slots=True)
class SessionStatus:
    """The state of a worker at one moment, as `Session.status` returns it.

    Attributes:
        name: Name of this worker, which is unique in the run.
        slot: Index that the server assigned to this worker, from 0.
        incarnation: Identifier of this worker's process, as 32 hexadecimal digits.
        run_name: The server's `--run-name`, or `run_id` if the run has no name.
        run_id: Identifier of the run, as 32 hexadecimal digits.
        start_id: 16 random hexadecimal digits, which distinguish this run from others with the same name and `run_id`.
        seed: The server's `--seed`.
        method: The training method that the server has chosen for the run.
        splits_work: Whether the server assigns micro-batches, because it has `--steps` or `--split-work`.
        is_main_worker: False if the run splits work and another worker's evaluations, logs and files are the run's.
        joined_at_start: Whether this worker joined before the first round was committed.
        draining: Whether the worker has called `Session.finish` and waits for the end of the run.
        in_final_round: Whether the worker has sent its model for the run's final round and waits for the result.
        finished: Whether the run has ended and the model holds its final values.
        steps: Number of optimizer steps that this worker has taken.
        round: Number of the last round that was merged into the model, or 0 before the first merge.
        open_round: Number of the latest round that was open while the model had merged all earlier ones. It is kept
            only if the local or overlap steps are fixed.
        position: Server term and round number of the last global update received. It may not be merged yet.
        progress: Completed fraction of the run, from 0 to 1, or None if the run has no set end.
        loss: Mean of the losses that were reported between two recent heartbeats, or None before the first of them.
        elapsed_s: Seconds since the start of the run, including the time before this worker joined.
        idle_s: Seconds for which the training thread has waited for the server.
        idle_fraction: `idle_s` as a fraction of the time since `join`.
        overhead_s: Seconds that the training thread has spent on synchronization, excluding waits.
        bytes_up: Payload bytes of all model updates that this worker has sent.
        bytes_down: Payload bytes of all averaged updates that this worker has received.
        contributions: Number of model updates that this worker has "sent". Each of them is "included" in a round's
            average, "deferred" to a later round, or still "outstanding".
        connected: Whether the worker is connected to all of its servers. Training continues while it reconnects.
        reconnects: Number of times that the worker has reconnected to a server.
        rtt_s: Round-trip time of the last heartbeat in seconds, to the slowest server, or None before the first reply.

    Example:
        >>> session.step(train_step())
        >>> status = session.status
        >>> status.steps, list(status.contributions)
        (1, ['sent', 'included', 'deferred', 'outstanding'])
    """

    name: str
    slot: int
    incarnation: str
    run_name: str
    run_id: str
    start_id: str
    seed: int
    method: Method
    splits_work: bool
    is_main_worker: bool
    joined_at_start: bool
    draining: bool
    in_final_round: bool
    finished: bool
    steps: int
    round: int
    open_round: int
    position: Position
    progress: float | None
    loss: float | None
    elapsed_s: float
    idle_s: float
    idle_fraction: float
    overhead_s: float
    bytes_up: int
    bytes_down: int
    contributions: dict[str, int]
    connected: bool
    reconnects: int
    rtt_s: float | None
