"""The common base of real and simulated sessions: one training half per shard, and the training log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np
from torch import Tensor

from loscar._sync.mailbox import Mailbox
from loscar._sync.model_sync import ModelSync
from loscar._sync.training_stats import TrainingStats
from loscar._torch.flat_model import FlatModel
from loscar_core.methods import Method
from loscar_core.protocol.history import Position
from loscar_core.protocol.layout import Layout
from loscar_core.protocol.replica import Floats
from loscar_core.worker.machine import WorkerEngine
from loscar_core.worker.sync_schedule import Action

MailboxVersions = Sequence[tuple[Mailbox, int]]
"""Mailboxes, with the versions in which there was nothing to do."""


class BaseSession:
    """One worker's membership of a run. It never waits; subclasses do.

    Args:
        flat_model: the whole model.
        model_syncs: see below.
        stats: the worker's training log, which the halves share.

    Attributes:
        halves: one per shard. Shard 0 is the first; its server assigns the slot and ends the run.
        finished: whether the run is over, and the model has its final values.
    """

    def __init__(self, flat_model: FlatModel, model_syncs: Sequence[ModelSync], stats: TrainingStats) -> None:
        self.model_syncs = tuple(model_syncs)
        for half in model_syncs:
            half.communicator.primary_engine = model_syncs[0].engine
        self.finished = False
        self._view = flat_model
        self._training = stats
        self._asked_to_stop = False

    def start_training(self) -> None:
        """Training begins. Raises ConfigError if this worker's settings do not fit the run."""
        self._training.start_training(self.engine)
        for half in self.model_syncs:
            half.start_training()

    def advance(self) -> tuple[Action, MailboxVersions]:
        """Merge updates and take snapshots that are due between two steps, on all shards.

        Returns:
            TRAIN if the next step may be taken, or the run is over; WAIT if something has to arrive in one of the
            mailboxes first.
        """
        first, *further = self.model_syncs
        action, version = first.advance()
        looks = [(first.mailbox, version)]
        for half in further:
            if first.finished:
                half.stop_stepping()  # no more steps
            own, version = half.advance()
            looks.append((half.mailbox, version))
            action = Action.WAIT if own is Action.WAIT else action
        if not first.finished or self.finished:
            return action, looks
        unfinished = [half for half in further if not half.finished]
        for half in unfinished:  # R16: its server may have missed or forgotten the request
            half.communicator.stop_run("the run is over at shard 0")
        if unfinished:
            return Action.WAIT, looks
        for half in self.model_syncs:
            half.load_final_model()
        self._training.end_training()
        self.finished = True
        return Action.TRAIN, looks

    # --- the training log -----------------------------------------------------------------------------------

    def record_step(self) -> None:
        """Count an optimizer step; after --max-steps, ask for the run's end."""
        self._training.steps += 1
        for half in self.model_syncs:
            half.record_step()
        config = self.engine.config
        most = None if config is None else config.max_steps
        if most is not None and self.steps >= most and not self._asked_to_stop:
            self._asked_to_stop = True
            self.model_syncs[0].communicator.stop_run(f"{self.engine.name} has taken {self.steps} steps")

    def report_loss(self, loss: Tensor | float) -> None:
        """A step's training loss, for the next report; a tensor is not looked at before."""
        self._training.report_loss(loss)

    def record_wait(self, waited_s: float) -> None:
        """The training thread has waited for the service."""
        self._training.record_wait(waited_s)

    def average_over_ranks(self, tensors: Iterable[Tensor]) -> None:
        """Replace each tensor by its mean over the processes that are this worker."""

    # --- figures --------------------------------------------------------------------------------------------

    @property
    def engine(self) -> WorkerEngine:
        """Shard 0's half of the protocol."""
        return self.model_syncs[0].engine

    @property
    def layout(self) -> Layout:
        """The whole model's layout."""
        return self._view.layout

    @property
    def method(self) -> Method:
        """The run's method, once it has begun."""
        return self.model_syncs[0].method

    @property
    def round(self) -> int:
        """The last round whose average was merged into the model; 0 before the first."""
        return self.model_syncs[0].round

    @property
    def position(self) -> Position:
        """The last round that this worker has heard of; the model may still lack its average."""
        return self.engine.anchor.position

    @property
    def joined_at_start(self) -> bool:
        """Whether no round was committed before this worker joined."""
        return self.model_syncs[0].joined_at_start

    @property
    def started(self) -> bool:
        """Whether the run has started for this worker."""
        return self._training.started

    @property
    def draining(self) -> bool:
        """Whether the worker takes no more steps, and waits for the run's end."""
        return self._training.draining

    @property
    def in_final_round(self) -> bool:
        """Whether the worker waits for the final round."""
        return any(half.in_final_round for half in self.model_syncs)

    @property
    def steps(self) -> int:
        """Optimizer steps taken."""
        return self._training.steps

    @property
    def loss(self) -> float | None:
        """The mean training loss of the steps before the last report to the server; None before the first report."""
        return self._training.loss

    @property
    def elapsed_s(self) -> float:
        """Seconds of run time; those before this worker joined count."""
        return self._training.elapsed_s

    @property
    def progress(self) -> float | None:
        """The share of the run that is over: 0 before it begins, 1 at its end, and never less than before.

        It follows the run's `--rounds`, `--duration` or `--max-steps`, whichever is nearest to its end, and not this
        worker's own steps. So it is the same for all workers, also for one that joins late or is slow. (With
        `--max-steps` a slow worker learns of the others' steps with its heartbeats.) None if the run has none of the
        three, so that nobody knows its end.
        """
        return self._training.progress

    @property
    def idle_s(self) -> float:
        """Seconds in which training waited for the service."""
        return self._training.idle_s

    @property
    def overhead_s(self) -> float:
        """Seconds that the training thread spent on averaging, without waits."""
        return self._training.overhead_s

    @property
    def idle_fraction(self) -> float:
        """Share of this worker's run time in which the training thread waited for the service."""
        return self._training.idle_fraction

    @property
    def bytes_up(self) -> int:
        """Payload sent so far, to all shards."""
        return sum(half.engine.bytes_up for half in self.model_syncs)

    @property
    def bytes_down(self) -> int:
        """Payload received so far, from all shards."""
        return sum(half.engine.bytes_down for half in self.model_syncs)

    @property
    def contributions(self) -> dict[str, int]:
        """The ledgers' counters, of all shards together: sent = included + deferred + outstanding."""
        counts: Counter[str] = Counter()
        for half in self.model_syncs:
            counts.update(half.engine.contribution_log.counts())
        return dict(counts)

    def copy_local_values(self) -> Floats:
        """The model's live parameters in logical order, then the statistics; a new float32 array."""
        return np.concatenate([self._view.read_parameters(), self._view.read_buffers()])

    def keep_last_local_values(self) -> None:
        """Remember the live model that goes into the final round, for `last_local_values`."""
        self.model_syncs[0].capture_local_values = self.copy_local_values

    def last_local_values(self) -> Floats:
        """Like `copy_local_values`, for the model that went into the final round, or the present one if there was none."""
        last = self.model_syncs[0].last_local_values
        return self.copy_local_values() if last is None else last
