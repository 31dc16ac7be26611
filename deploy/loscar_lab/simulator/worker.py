"""The session of a simulated worker, without threads, sockets or a real clock.

Engine, mailbox and training half are those of a real session. A function carries the messages, and the session returns
instead of waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from loscar._sync.base_session import BaseSession
from loscar._sync.communicator import Communicator
from loscar._sync.model_sync import ModelSync, SessionHooks, SyncOverrides
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.worker.effects import SendMessage, WorkerEffect
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action


class SimulatedSession(BaseSession):
    """One simulated worker.

    Args:
        flat_model: its model.
        engine: its half of the protocol.
        send: takes a message to the server.
        overrides, hooks: as for `ModelSync`.
        clock: the virtual one, in seconds.
        call_later: calls a function after so many of them.
        call_soon: calls a function as the background thread of a real session does: in order, and perhaps later.

    Attributes:
        has_joined: whether training has begun for this worker.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        engine: WorkerEngine,
        send: Callable[[WorkerMessage], None],
        overrides: SyncOverrides = SyncOverrides(),
        *,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], None] = lambda _, what: what(),
        call_soon: Callable[[Callable[[], None]], None] = lambda what: what(),
        hooks: SessionHooks = SessionHooks(),
    ) -> None:
        def send_all(messages: Iterable[WorkerMessage]) -> None:
            for message in messages:
                send(message)

        training = TrainingStats(clock)
        self.communicator = Communicator(
            engine, flat_model, send_all, call_soon, call_later, clock=clock, observer=hooks.observer
        )
        self.mailbox = self.communicator.mailbox
        super().__init__(flat_model, [ModelSync(flat_model, self.communicator, overrides, training, hooks)], training)
        self.has_joined = False
        self._send = send

    def receive(self, message: ServerMessage) -> Sequence[WorkerEffect]:
        """A message has arrived from the server. Returns what the engine made of it."""
        effects = self.engine.on_message(message)
        for effect in effects:
            if isinstance(effect, SendMessage):
                self._send(effect.message)
        self.communicator.deliver(effects)
        return effects

    def make_heartbeat(self, stamp_ns: int, rtt_s: float) -> WorkerMessage:
        return self.engine.make_heartbeat(stamp_ns, replace(self._training.make_report(self.engine), rtt_s=rtt_s))

    def try_join(self) -> bool:
        """Go on with joining as far as possible; True once training may begin."""
        box = self.mailbox
        if (
            not self.has_joined
            and self.engine.initialized
            and (box.pending_round is not None or box.run_end is not None)
        ):
            self.start_training()
            self.has_joined = True
        return self.has_joined

    def advance_until_trainable(self) -> bool:
        """Merge updates and take snapshots that are due; False if the worker has to wait, or the run is over."""
        action, _ = self.advance()
        return action is Action.TRAIN and not self.finished
