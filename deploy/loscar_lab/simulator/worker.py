"""The session of a simulated worker, without threads, sockets or a real clock.

Engine, mailbox and training half are those of a real session. A function carries the messages, and the session returns
instead of waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from loscar._sync.base_session import BaseSession
from loscar._sync.communicator import LoopHalf
from loscar._sync.model_sync import Hooks, Pace, TrainingHalf
from loscar._sync.training_stats import TrainingLog
from loscar._torch.flat_model import ModelView
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.worker.effects import Emit, WorkerEffect
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action


class SimulatedSession(BaseSession):
    """One simulated worker.

    Args:
        view: its model.
        engine: its half of the protocol.
        send: takes a message to the server.
        pace, hooks: as for `TrainingHalf`.
        clock: the virtual one, in seconds.
        later: calls a function after so many of them.
        post: calls a function as the background thread of a real session does: in order, and perhaps later.

    Attributes:
        started: whether training has begun for this worker.
    """

    def __init__(
        self,
        view: ModelView,
        engine: WorkerEngine,
        send: Callable[[WorkerMessage], None],
        pace: Pace = Pace(),
        *,
        clock: Callable[[], float],
        later: Callable[[float, Callable[[], None]], None] = lambda _, what: what(),
        post: Callable[[Callable[[], None]], None] = lambda what: what(),
        hooks: Hooks = Hooks(),
    ) -> None:
        def send_all(messages: Iterable[WorkerMessage]) -> None:
            for message in messages:
                send(message)

        training = TrainingLog(clock)
        self.loop = LoopHalf(engine, view, send_all, post, later, clock=clock, observer=hooks.observer)
        self.mailbox = self.loop.mailbox
        super().__init__(view, [TrainingHalf(view, self.loop, pace, training, hooks)], training)
        self.started = False
        self._send = send

    def receive(self, message: ServerMessage) -> Sequence[WorkerEffect]:
        """A message has arrived from the server. Returns what the engine made of it."""
        effects = self.engine.received(message)
        for effect in effects:
            if isinstance(effect, Emit):
                self._send(effect.message)
        self.loop.deliver(effects)
        return effects

    def heartbeat(self, stamp_ns: int, rtt_s: float) -> WorkerMessage:
        return self.engine.heartbeat(stamp_ns, replace(self._training.report(self.engine), rtt_s=rtt_s))

    def try_join(self) -> bool:
        """Go on with joining as far as possible; True once training may begin."""
        box = self.mailbox
        if not self.started and self.engine.initialised and (box.open is not None or box.ended is not None):
            self.begin()
            self.started = True
        return self.started

    def may_train(self) -> bool:
        """Merge updates and take snapshots that are due; False if the worker has to wait, or the run is over."""
        action, _ = self.advance()
        return action is Action.TRAIN and not self.finished
