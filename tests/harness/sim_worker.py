"""A worker of a run in memory: production's session, a model that is a vector, and training that adds random steps.

What a real worker's background thread would do for its training thread waits here until the schedule lets it happen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import numpy as np
import torch
from oracle import Taken
from torch import nn

from loscar._sync.model_sync import ModelSync
from loscar._sync.round_reporter import SessionHooks
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import LoscarError
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.protocol.replica import Floats
from loscar_core.server.machine import ServerMachine
from loscar_core.worker import effects as we
from loscar_core.worker.contribution_log import ContributionRecord
from loscar_core.worker.machine import WorkerEngine
from loscar_lab.simulator.worker import SimulatedSync


@dataclass(eq=False)
class Stream:
    """One connection between a worker and a server."""

    peer: int
    worker: SimWorker
    server: ServerMachine
    up: deque[WorkerMessage] = field(default_factory=deque)
    outbox: deque[ServerMessage] = field(default_factory=deque)
    wire: deque[ServerMessage] = field(default_factory=deque)
    closing: bool = False
    """The server has ended it; what is queued still goes out."""

    @property
    def down(self) -> list[ServerMessage]:
        return [*self.wire, *self.outbox]


class Vector(nn.Module):
    """A model of one parameter, and perhaps one buffer."""

    def __init__(self, values: Floats, statistics: int = 0) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.from_numpy(values))
        self.running_mean: torch.Tensor | None
        self.register_buffer("running_mean", torch.zeros(statistics) if statistics else None)


class SimWorker:
    """One worker process.

    Args:
        model, view: its model, with its first values.
        engine: its half of the protocol.
        rng: makes its steps.
        clock: of the cluster, in seconds.
        take: is told its contributions.

    Attributes:
        session: production's.
        stream: its connection.
        followed: the server whose rounds it has taken part in last.
        speed, link: shares of its chances to train, and to receive, that it takes.
        turned: it works against the others from now on, see `chaos`.
        progress: the sum of its steps since it took over the run's model, and of what others gave it, float64.
        began: the round whose consensus it took over as its first model; 0 for the run's initial one, or a saved one.
        resumed: it went on from a saved state.
        posted: what its background thread has to do for its training thread.
        history: the updates that it has merged.
    """

    def __init__(
        self,
        model: Vector,
        view: FlatModel,
        engine: WorkerEngine,
        rng: np.random.Generator,
        clock: Callable[[], float],
        take: Callable[[Taken], None],
    ) -> None:
        self.name = engine.name
        self.engine = engine
        self.rng = rng
        self.stream: Stream | None = None
        self.followed: ServerMachine | None = None
        self.speed = self.link = 1.0
        self.crashed = self.turned = self.resumed = False
        self.error: LoscarError | None = None
        self.progress = np.zeros(view.layout.num_parameters)
        self.began = 0
        self.posted: deque[Callable[[], None]] = deque()
        self.history: list[we.ModelUpdate] = []
        self._model = model
        self._view = view
        self._clock = clock
        self._take = take
        self._timers: list[tuple[float, Callable[[], None]]] = []
        self._before = self.live
        self.session = SimulatedSync(
            view,
            engine,
            lambda message: self.send([message]),
            clock=clock,
            call_later=lambda seconds, what: self._timers.append((clock() + seconds, what)),
            call_soon=self.posted.append,
            hooks=SessionHooks(observer=self),
        )

    # --- its model ------------------------------------------------------------------------------------------

    @property
    def live(self) -> Floats:
        """The model's parameters; changes of the array change the model."""
        found: Floats = self._view.storages[0].numpy()
        return found

    @live.setter
    def live(self, values: Floats) -> None:
        self.live[:] = values

    @property
    def statistics(self) -> Floats:
        """The model's statistics; changes of the array change the model."""
        buffer = self._model.running_mean
        return np.empty(0, np.float32) if buffer is None else buffer.numpy()

    @statistics.setter
    def statistics(self, values: Floats) -> None:
        self.statistics[:] = values

    # --- its state ------------------------------------------------------------------------------------------

    @property
    def peer(self) -> int | None:
        return None if self.stream is None else self.stream.peer

    @property
    def half(self) -> ModelSync:
        return self.session.primary

    @property
    def steps(self) -> int:
        return self.session.steps

    @property
    def merged_round(self) -> int:
        return self.session.round

    @property
    def finished(self) -> bool:
        return self.session.finished

    @property
    def open(self) -> we.RoundOpened | None:
        """The round that waits for its training thread."""
        found = self.session.mailbox.pending_round
        return None if found is None else found.announcement

    @property
    def updates(self) -> list[we.ModelUpdate]:
        """What it has not merged yet."""
        return [ready.update for ready in self.session.mailbox.updates]

    @property
    def out(self) -> bool:
        """Nothing more is to be expected of it."""
        return self.finished or self.crashed or self.turned or self.error is not None

    def settled(self, twin: FlatModel) -> Floats | None:
        """The live vector as it will be once everything that waits is merged; None if that depends on more than the
        updates.

        Args:
            twin: of a model like its own, whose values do not matter.
        """
        waiting = self.session.mailbox.updates
        if any(isinstance(ready.update, we.CatchUpUpdate) and ready.update.long_absence for ready in waiting):
            return None
        if not waiting:
            return self.live.copy()
        twin.load_parameters(self.live)
        for ready in waiting:
            twin.update_values(ready.selection, ready.apply_to)
        return twin.read_parameters()

    # --- what happens ---------------------------------------------------------------------------------------

    def train(self) -> None:
        """One boundary: everything that is due between two steps, then perhaps a step."""
        if self.session.try_join() and self.session.advance_until_trainable():
            self.step()

    def step(self) -> None:
        assert not self.session.in_final_round, "this step would be lost"
        step = self.rng.normal(size=self.live.size).astype(np.float32)
        self.live += step
        self.progress += step
        self.statistics += self.rng.normal(size=self.statistics.size).astype(np.float32)
        self.session.record_step()

    def gather(self) -> None:
        """Take a snapshot for the open round, whatever the pace says."""
        assert self.session.try_join()
        opened = self.session.mailbox.pending_round
        assert opened is not None
        self.half._snapshot(opened)

    def merge(self) -> None:
        """Merge all that waits, whatever the pace says."""
        self.half.merge_pending()

    def hand_over(self) -> None:
        """Its background thread does what it was told to."""
        while self.posted:
            self.posted.popleft()()

    def pass_time(self) -> None:
        """Its background thread does what it wanted to do by now."""
        if not self._timers:
            return
        due = [timer for timer in self._timers if timer[0] <= self._clock()]
        self._timers = [timer for timer in self._timers if timer not in due]
        for _, what in due:
            what()

    def send(self, messages: Iterable[WorkerMessage]) -> None:
        if self.stream is not None:
            self.stream.up.extend(messages)

    def receive(self, message: ServerMessage) -> None:
        for effect in self.session.receive(message):
            match effect:
                case we.InitializeModel():
                    self.progress[:] = 0
                    self.began = self.engine.anchor.position.round
                case we.RoundOpened():
                    self.followed = None if self.stream is None else self.stream.server

    # --- as the session's observer --------------------------------------------------------------------------

    def on_contribution(self, engine: WorkerEngine, record: ContributionRecord) -> None:
        self._take(Taken.of(engine, record))

    def before_merge(self, update: we.ModelUpdate) -> None:
        self._before = self.live.copy()

    def after_merge(self, update: we.ModelUpdate) -> None:
        self.history.append(update)
        if isinstance(update, we.CatchUpUpdate) and update.long_absence:
            # By the rejoin rule it may have given up some of its progress.
            at = slice(None) if update.indices is None else update.indices
            self.progress[at] += (self.live - self._before)[at] - (update.new_anchor - update.anchor)
