"""A worker for in-memory runs: the production sync code, a vector as the model, and random training steps.

Work that a real worker hands to its I/O thread is queued here until the schedule runs it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

import numpy as np
import torch
from torch import nn

from loscar._sync.model_sync import ModelSync
from loscar._torch.flat_model import FlatModel
from loscar.simulation import SimulatedSync
from loscar_core.errors import LoscarError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import CatchUp, Heartbeat, HeartbeatReply, ServerMessage, WorkerMessage
from loscar_core.protocol.round_plan import RoundKind
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker import effects as we
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.oracle import ObservedContribution, Oracle
from tests.harness.protocol.session_engine import merge_pending
from tests.harness.protocol.split_loop import SplitLoop


@dataclass(eq=False)
class Stream:
    """One connection between a worker and a server."""

    peer: int
    worker: SimWorker
    server: ServerStateMachine
    up: deque[WorkerMessage] = field(default_factory=deque)
    outbox: deque[ServerMessage] = field(default_factory=deque)
    wire: deque[ServerMessage] = field(default_factory=deque)
    """Numbers of messages that the stream has delivered."""
    closing: bool = False
    """Whether the server has closed the stream. Queued messages are still delivered."""

    @property
    def down(self) -> list[ServerMessage]:
        return [*self.wire, *self.outbox]


class Vector(nn.Module):
    """A model with one parameter tensor and an optional buffer."""

    def __init__(self, values: Floats, buffer_size: int = 0) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.from_numpy(values))
        self.running_mean: torch.Tensor | None
        self.register_buffer("running_mean", torch.zeros(buffer_size) if buffer_size else None)


class SimWorker:
    """A simulated worker process.

    Args:
        model: The local model with its initial values.
        view: Flat view of `model`.
        engine: Protocol state machine of the worker.
        rng: Source of the random training steps.
        clock: Returns the cluster's time in seconds.
        oracle: Learns of each contribution, and of those that are in flight when the worker changes servers.

    Attributes:
        session: The production synchronization code.
        stream: Current connection, if any.
        last_server: Server that most recently opened a round for this worker.
        speed: Probability that the worker trains when the schedule picks it.
        link: Probability that the worker receives when the schedule picks it.
        malicious: Whether the worker has started to misbehave (see `random_schedules`).
        progress: Sum of the steps since the model was initialized, adjusted after long absences, float64.
        overwritten: Whether a final round has replaced each local value by the global one.
        joined_round: Round whose global model initialized this worker, or 0 for the initial model.
        posted: Callbacks queued for the I/O thread.
        loop: The script's loop, if the run splits work.
        history: Updates that the worker has merged.
    """

    def __init__(
        self,
        model: Vector,
        view: FlatModel,
        engine: WorkerStateMachine,
        rng: np.random.Generator,
        clock: Callable[[], float],
        oracle: Oracle | None,
    ) -> None:
        self.name = engine.membership.name
        self.engine = engine
        self.rng = rng
        self.stream: Stream | None = None
        self.last_server: ServerStateMachine | None = None
        self.speed = self.link = 1.0
        self.crashed = self.malicious = False
        self.error: LoscarError | None = None
        self.progress = np.zeros(view.layout.num_parameters)
        self.overwritten = np.zeros(view.layout.num_parameters, bool)
        self.joined_round = 0
        self.posted: deque[Callable[[], None]] = deque()
        self.history: list[we.ModelUpdate] = []
        self.loop: SplitLoop | None = None
        self._model = model
        self._view = view
        self._clock = clock
        self._oracle = oracle
        self._latest: tuple[ObservedContribution, ServerStateMachine | None] | None = None  # With its server.
        self._timers: list[tuple[float, Callable[[], None]]] = []
        self._before = self.live
        self.session = SimulatedSync(
            view,
            engine,
            lambda message: self.send([message]),
            clock=clock,
            call_later=lambda seconds, callback: self._timers.append((clock() + seconds, callback)),
            call_soon=self.posted.append,
            observer=self,
        )

    # --- its model ------------------------------------------------------------------------------------------

    @property
    def live(self) -> Floats:
        """Writable view of the model's parameters."""
        parameters: Floats = self._view.storages[0].numpy()
        return parameters

    @live.setter
    def live(self, values: Floats) -> None:
        self.live[:] = values

    @property
    def buffers(self) -> Floats:
        """Writable view of the model's buffer."""
        buffer = self._model.running_mean
        return np.empty(0, np.float32) if buffer is None else buffer.numpy()

    @buffers.setter
    def buffers(self, values: Floats) -> None:
        self.buffers[:] = values

    # --- its state ------------------------------------------------------------------------------------------

    @property
    def peer(self) -> int | None:
        return None if self.stream is None else self.stream.peer

    @property
    def model_sync(self) -> ModelSync:
        return self.session.primary

    @property
    def steps(self) -> int:
        return self.session.stats.steps

    @property
    def merged_round(self) -> int:
        return self.session.primary.round

    @property
    def finished(self) -> bool:
        return self.session.finished

    @property
    def open(self) -> we.RoundOpened | None:
        """The open round that is waiting for the training thread, if any."""
        pending = self.session.mailbox.pending_round
        return None if pending is None else pending.announcement

    @property
    def updates(self) -> list[we.ModelUpdate]:
        """Updates that have not been merged yet."""
        return [ready.update for ready in self.session.mailbox.updates]

    @property
    def stopped(self) -> bool:
        """Whether the worker has finished, crashed, failed or turned malicious."""
        return self.finished or self.crashed or self.malicious or self.error is not None

    def merged_parameters(self, scratch_model: FlatModel) -> Floats | None:
        """Return the parameters as they will be after all pending merges, or None after a long absence.

        Args:
            scratch_model: A model with the same layout, whose values are overwritten.
        """
        waiting = self.session.mailbox.updates
        if any(isinstance(ready.update, we.CatchUpUpdate) and ready.update.long_absence for ready in waiting):
            return None
        if not waiting:
            return self.live.copy()
        scratch_model.load_parameters(self.live)
        for ready in waiting:
            scratch_model.update_values(ready.selection, ready.apply_to)
        return scratch_model.read_parameters()

    # --- events ------ ---------------------------------------------------------------------------------------

    def train(self) -> None:
        """Do the work that is due between two steps, then take a step if training may continue."""
        if not (self.session.try_join() and self.session.advance_until_trainable()):
            return
        if self.loop is None or self.loop.advance_to_update():
            self.step()
        elif self.loop.has_ended and not self.session.stats.draining:
            self.session.start_drain(leave_when_drained=False)
            self.session.stats.draining = True
        # As in a real worker, an early report waits for the reply to the last one, or both would pile up on the link.
        if self.loop is not None and not self._awaits_reply and self.loop.cursor.claim_early_report():
            self.send_heartbeat()

    @property
    def _awaits_reply(self) -> bool:
        in_flight = [] if self.stream is None else [*self.stream.up, *self.stream.down]
        return any(isinstance(message, Heartbeat | HeartbeatReply) for message in in_flight)

    def send_heartbeat(self) -> None:
        heartbeat = self.session.make_heartbeat(0, rtt_s=0.1 / self.link)
        if self.loop is not None and self.session.has_joined:
            heartbeat = replace(heartbeat, micro_batches=self.loop.make_report())
        self.send([heartbeat])

    def step(self) -> None:
        assert not self.session.in_final_round, "this step would be lost"
        step = self.rng.normal(size=self.live.size).astype(np.float32)
        self.live += step
        self.progress += step
        self.buffers += self.rng.normal(size=self.buffers.size).astype(np.float32)
        self.session.record_step()

    def capture(self) -> None:
        """Capture the values for the open round, regardless of the sync schedule."""
        assert self.session.try_join()
        opened = self.session.mailbox.pending_round
        assert opened is not None
        self.model_sync._capture(opened)

    def merge(self) -> None:
        """Merge all pending updates, regardless of the sync schedule."""
        merge_pending(self.model_sync)

    def run_io_callbacks(self) -> None:
        """Run the callbacks queued for the I/O thread."""
        while self.posted:
            self.posted.popleft()()

    def pass_time(self) -> None:
        """Run the I/O thread's timers that are due."""
        if not self._timers:
            return
        due = [timer for timer in self._timers if timer[0] <= self._clock()]
        self._timers = [timer for timer in self._timers if timer not in due]
        for _, callback in due:
            callback()

    def send(self, messages: Iterable[WorkerMessage]) -> None:
        if self.stream is not None:
            self.stream.up.extend(messages)

    def receive(self, message: ServerMessage) -> None:
        if isinstance(message, CatchUp) and self._oracle and self._latest and self.engine.contribution_log.record:
            in_flight, server = self._latest
            if server is not (self.stream and self.stream.server):
                self._oracle.on_server_changed(in_flight)
        for effect in self.session.receive(message):
            match effect:
                case we.InitializeModel():
                    self.progress[:] = 0
                    self.joined_round = self.engine.replica.position.round
                case we.RoundOpened():
                    self.last_server = None if self.stream is None else self.stream.server

    # --- as the session's observer --------------------------------------------------------------------------

    def on_contribution(self, engine: WorkerStateMachine, record: ContributionRecord) -> None:
        if self._oracle is not None:
            self._latest = ObservedContribution.from_record(engine, record), self.stream and self.stream.server
            self._oracle.record(self._latest[0])

    def before_merge(self, update: we.ModelUpdate) -> None:
        self._before = self.live.copy()

    def after_merge(self, update: we.ModelUpdate) -> None:
        self.history.append(update)
        if isinstance(update, we.AggregateUpdate) and update.plan.kind is RoundKind.FINAL:
            self.overwritten[update.plan.indexer(self.engine.run.require_config().seed, self.live.size)] = True
        if isinstance(update, we.CatchUpUpdate) and update.long_absence:
            # Rejoining after a long absence may discard part of the progress.
            indices = update.indices
            self.progress[indices] += (self.live - self._before)[indices] - (update.new_replica - update.replica)
