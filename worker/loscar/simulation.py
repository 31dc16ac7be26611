"""Runs a worker's real synchronization code without threads, sockets or a real clock.

This is the interface through which `loscar_lab` and the benchmarks use the parts of a worker. It is not a stable API.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from torch import Tensor
from torch.optim import Optimizer

from loscar._hooks.tensors import NormBase
from loscar._sync.communicator import Communicator
from loscar._sync.drift_correction import DRIFT_RATE, DRIFT_STRENGTH, DriftCorrection, GradientExchange
from loscar._sync.model_sync import ModelSync, SyncScheduleOverrides
from loscar._sync.server_group import ServerGroup
from loscar._sync.splitting.step_scaling import OptimizerScaler, scale_running_statistics, scale_update
from loscar._sync.training_stats import TrainingStats
from loscar._sync.update_observer import NO_OBSERVER, SyncObserver
from loscar._torch.flat_model import FlatModel
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.protocol.messages import Heartbeat, HeartbeatReply, ServerMessage, WorkerMessage
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReport,
    StepFingerprint,
)
from loscar_core.worker.effects import SendMessage, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_core.worker.sync_schedule import TrainingAction

__all__ = [
    "DRIFT_RATE",
    "DRIFT_STRENGTH",
    "DriftCorrection",
    "FlatModel",
    "SimulatedLoop",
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
        gradients: Exchanges the gradients of a drift correction.
        cursor: The worker's micro-batches in a run that splits work.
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
        observer: SyncObserver = NO_OBSERVER,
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
        self.gradients = GradientExchange(flat_model, self)
        self.cursor = MicroBatchCursor()
        self._overrides = overrides
        self._send = send

    def receive(self, message: ServerMessage) -> Sequence[WorkerEffect]:
        """Process a message from the server, and return the actions that the protocol state machine requested."""
        effects = self.engine.on_message(message)
        for effect in effects:
            match effect:
                case SendMessage():
                    self._send(effect.message)
                case MicroBatchAssignment():
                    self.cursor.on_assignment(effect)
                case HeartbeatReply():
                    self.cursor.receipt = effect.micro_batches or self.cursor.receipt
        self.communicator.deliver_to_training_thread(effects)
        return effects

    def on_disconnect(self) -> None:
        """Handle the loss of the connection to the server."""
        self.engine.on_disconnect()
        self.cursor.on_disconnect()
        self.communicator.publish_status()

    def make_heartbeat(self, timestamp_ns: int, rtt_s: float) -> Heartbeat:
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


class SimulatedLoop:
    """A script's loop in a run that splits work. Skipping a micro-batch takes no time.

    Args:
        optimizers: The script's optimizers, which are scaled as under `loscar launch`.
        total_steps: Number of the script's steps.
        per_step: Number of micro-batches in each step.

    Attributes:
        own_batches: The micro-batches of the current step that this worker has begun, counted from the script's first.
    """

    def __init__(
        self, session: SimulatedSync, optimizers: Sequence[Optimizer], total_steps: int, per_step: int = 1
    ) -> None:
        self.own_batches: list[int] = []
        self._session = session
        self._cursor = session.cursor
        self._optimizers = optimizers
        self._total_steps = total_steps
        self._per_step = per_step
        self._norm_layers = [layer for layer in session.flat_model.module.modules() if isinstance(layer, NormBase)]
        self._scalers: dict[Optimizer, OptimizerScaler] = {}
        self._began_s = math.inf

    @property
    def step(self) -> int:
        """Number of the step that the loop has begun last, from 0."""
        return (self._cursor.position - 1) // TICKS_PER_STEP

    @property
    def is_within_step(self) -> bool:
        """Whether the current step has further micro-batches."""
        return self._cursor.position % TICKS_PER_STEP > 0

    def try_begin_step(self) -> bool:
        """Begin the next assigned step. Return False if the loop has to wait, or has ended and now drains."""
        if self.try_begin_pass(self._total_steps):
            return True
        if self._cursor.position == self._total_steps * TICKS_PER_STEP:
            self._session.start_drain(leave_when_drained=False)
            self._session.stats.draining = True
        return False

    def try_begin_pass(self, stop_step: int) -> bool:
        """Begin the next assigned micro-batch before `stop_step`, or return False if there is none so far."""
        stats = self._session.stats
        if not self._cursor.begin_next_own(stop_step * TICKS_PER_STEP, self._per_step):
            return False
        self.own_batches.append((self._cursor.position - 1) * self._per_step // TICKS_PER_STEP)
        self._began_s = stats.clock()
        stats.on_pass(self.step, self._per_step, is_own=True)
        return True

    def train(self, take_step: Callable[[], Tensor]) -> Tensor:
        """Let `take_step` train `own_batches` with scaled optimizers, record the step, and return its loss."""
        cursor = self._cursor
        with ExitStack() as undo:
            # A scaler looks at the gradients, so it has to run between the backward pass and the update.
            for optimizer in self._optimizers:
                undo.enter_context(optimizer.register_step_pre_hook(partial(self._scale, undo)))
            scale_running_statistics(self._norm_layers, round(cursor.stride), undo)
            loss = take_step()
        cursor.on_update(applies=True)
        self._session.flat_model.buffers.keeps_moving_averages = bool(cursor.upcoming)
        self._session.stats.script_steps.append(self.step + 1)
        self.own_batches.clear()
        self._began_s = math.inf
        return loss

    def _scale(self, undo: ExitStack, optimizer: Optimizer, *_: object) -> None:
        if optimizer not in self._scalers:
            self._scalers[optimizer] = OptimizerScaler(optimizer, missed_steps=self.step)
        scaler = self._scalers[optimizer]
        policy = TrainingPolicy.for_run(self._session.engine.run.require_config())
        scale_update(
            optimizer, scaler.plan_share(optimizer, policy, self._cursor.assignment, self._cursor.stride), undo
        )
        self._session.stats.momenta |= scaler.momenta

    def make_report(self, pass_s: float) -> MicroBatchReport:
        """Return the loop's state for a heartbeat, given the seconds of a computed micro-batch."""
        stats = self._session.stats
        return replace(
            self._cursor.make_report(self._per_step),
            total_steps=self._total_steps,
            compute_s=pass_s,
            num_timed=stats.steps,
            busy_s=max(0.0, stats.clock() - self._began_s),
            has_ended=stats.draining,
            steps=(StepFingerprint(0, b"", self._per_step, num_samples=0, order=1),),  # All read equal batches.
        )
