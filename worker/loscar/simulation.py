"""Runs a worker's real synchronization code without threads, sockets or a real clock.

This is the interface through which `loscar_lab` and the benchmarks use the parts of a worker. It is not a stable API.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from loscar._sync.communicator import Communicator
from loscar._sync.drift_correction import DRIFT_RATE, DRIFT_STRENGTH, DriftCorrection
from loscar._sync.model_sync import ModelSync, SyncScheduleOverrides
from loscar._sync.server_group import ServerGroup
from loscar._sync.training_stats import TrainingStats
from loscar._sync.update_observer import SyncObserver
from loscar._torch.flat_model import FlatModel
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.worker.effects import SendMessage, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_core.worker.sync_schedule import TrainingAction

__all__ = [
    "DRIFT_RATE",
    "DRIFT_STRENGTH",
    "DriftCorrection",
    "FlatModel",
    "SimulatedSync",
    "SyncScheduleOverrides",
    "merge_only_in_step",
]


def merge_only_in_step(session: Session) -> None:
    """Synchronize in `session.step` instead of the optimizer's step, so that an emulated machine can sleep between."""
    session._worker.step_counter.counts_in_hook = False


class SimulatedSync(ServerGroup):
    """Synchronizes one simulated worker with one server. The simulator plays both of the worker's threads.

    Args:
        flat_model: The worker's model.
        engine: The worker's protocol state machine.
        send: Passes a message to the simulated server.
        overrides: The worker's own settings for when it sends parameters and merges averages.
        clock: Returns the simulated time in seconds.
        call_later: Schedules a function after a delay in simulated seconds.
        call_soon: Schedules a function on the simulated I/O thread. It must preserve the order of calls.
        on_round: Called with a record of every merged round.
        observer: Notified of every contribution and every update of the model.

    Attributes:
        has_joined: Whether training has started for this worker.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        engine: WorkerStateMachine,
        send: Callable[[WorkerMessage], None],
        overrides: SyncScheduleOverrides = SyncScheduleOverrides(),
        *,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], None] = lambda _, callback: callback(),
        call_soon: Callable[[Callable[[], None]], None] = lambda callback: callback(),
        on_round: Callable[[RoundRecord], None] | None = None,
        observer: SyncObserver | None = None,
    ) -> None:
        def send_all(messages: Iterable[WorkerMessage]) -> None:
            for message in messages:
                send(message)

        self.engine = engine
        stats = TrainingStats(clock)
        self.communicator = Communicator(engine, flat_model, send_all, call_soon, call_later, stats, observer)
        self.mailbox = self.communicator.mailbox
        super().__init__(flat_model, [ModelSync(flat_model, self.communicator, stats, on_round)], stats)
        self.has_joined = False
        self._overrides = overrides
        self._send = send

    def receive(self, message: ServerMessage) -> Sequence[WorkerEffect]:
        """Process a message from the server, and return the actions that the protocol state machine requested."""
        effects = self.engine.on_message(message)
        for effect in effects:
            if isinstance(effect, SendMessage):
                self._send(effect.message)
        self.communicator.deliver_to_training_thread(effects)
        return effects

    def on_disconnect(self) -> None:
        """Handle the loss of the connection to the server."""
        self.engine.on_disconnect()
        self.communicator.publish_status()

    def make_heartbeat(self, timestamp_ns: int, rtt_s: float) -> WorkerMessage:
        report = self.stats.make_report(self.communicator.publish_status())
        return self.engine.make_heartbeat(timestamp_ns, replace(report, rtt_s=rtt_s))

    def try_join(self) -> bool:
        """Start training if the initial model has arrived and the run has started. Return whether it is training."""
        run_started = self.mailbox.pending_round is not None or self.mailbox.run_end is not None
        if not self.has_joined and self.engine.run.initialized and run_started:
            self.start_training(self._overrides)
            self.has_joined = True
        return self.has_joined

    def advance_until_trainable(self) -> bool:
        """Merge averages and send parameters as far as is due, and return whether the worker may take its next step."""
        action, _ = self.advance()
        return action is TrainingAction.TRAIN and not self.finished
