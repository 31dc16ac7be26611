"""Decides when a training loop captures values of its model to send them, and when it merges an aggregate.

    local ──N steps (or the interval)──▶ capture ──▶ in flight ──Q steps, or the aggregate──▶ merge ──▶ local

The schedule knows neither the model nor the network, so sessions and simulations share it. The training thread owns it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum

from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.worker.effects import AggregateUpdate, ModelUpdate, RoundOpened


class TrainingAction(Enum):
    """The next thing that the training thread has to do."""

    TRAIN = "train"
    """Take the next local step."""
    CAPTURE = "capture"
    """Copy the values of the open round's coordinates."""
    MERGE = "merge"
    """Apply the oldest pending update to the model."""
    WAIT = "wait"
    """Wait for the server."""


class SyncSchedule:
    """Decides when a worker captures its values to send an update, and when it merges the average.

    Args:
        local_steps: Number of steps from a merge to the next capture (N), or None to decide by time.
        interval_s: Seconds from a merge to the next capture. Used if `local_steps` is None and `overlap_steps` is set.
        overlap_steps: Number of steps from a capture to the merge (Q), or None to merge when the aggregate arrives.

    Attributes:
        is_explicit: Whether a capture is due only on request, whatever the number of steps.
        is_round_requested: Whether training waits, and captures if it can, until another round has opened.
        open_round: The latest round that `next_action` has seen open, with all earlier rounds merged.
        in_flight_round: The round whose values were captured and whose aggregate is not merged yet, or None.
        in_final_round: Whether the round in flight ends training, so that no step may follow its capture.
    """

    def __init__(self, local_steps: int | None, interval_s: float, overlap_steps: int | None, now: float) -> None:
        self.local_steps = local_steps
        self.interval_s = interval_s
        self.overlap_steps = overlap_steps
        self.is_explicit = False
        self.is_round_requested = False
        self.open_round = 0
        self.in_flight_round: int | None = None
        self.in_final_round = False
        self._training_ended = False  # Set once a final round is merged: later steps would be lost.
        self.steps_since_merge = 0
        self.steps_since_capture = 0
        self.last_overlap_steps = 0
        self._last_merge_s = now

    @property
    def is_automatic(self) -> bool:
        """Whether neither local nor overlap steps are fixed, so that the worker joins each round as soon as it can."""
        return self.local_steps is None and self.overlap_steps is None

    def drain(self) -> None:
        """Join each round at once from now on, because training has ended."""
        self.local_steps = self.overlap_steps = 0
        self.is_explicit = False

    @contextmanager
    def pausing(self) -> Iterator[None]:
        """Join each round at once during the block, in which the worker takes no step."""
        settings = self.local_steps, self.overlap_steps, self.is_explicit
        if not self.is_automatic:
            self.drain()
        try:
            yield
        finally:
            self.local_steps, self.overlap_steps, self.is_explicit = settings

    def on_step(self) -> None:
        self.steps_since_merge += 1
        self.steps_since_capture += 1

    def next_action(self, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> TrainingAction:
        """Return the next action between two optimizer steps. Call it again after every CAPTURE and MERGE.

        Args:
            update: The oldest model update that is not merged yet, or None.
            opened: The open round, or None. If the worker has contributed to it, it becomes the round in flight.

        Returns:
            The action. It is never WAIT if `update` is given.
        """
        if update is not None:
            # Delay an aggregate until Q steps after its own capture. No step follows a final capture.
            is_awaited = isinstance(update, AggregateUpdate) and update.plan.round == self.in_flight_round
            if is_awaited and not self.in_final_round and self._needs_overlap_steps():
                return TrainingAction.TRAIN
            return TrainingAction.MERGE

        # Follow the open round. The I/O thread may have contributed to it from values that were copied in advance.
        if opened is not None:
            if opened.plan.round != self.open_round:
                self.open_round = opened.plan.round
                self.is_round_requested = False  # Also if the worker has missed its round: the request was for it.
            if opened.contributed and self.in_flight_round is None:
                self.on_capture(opened.plan)

        if self.in_flight_round is not None:
            if self.in_final_round:
                return TrainingAction.WAIT
            # With a fixed Q, the aggregate has to be merged at exactly that step, so training waits for it.
            is_merge_due = self.overlap_steps is not None and not self._needs_overlap_steps()
            return TrainingAction.WAIT if is_merge_due else TrainingAction.TRAIN
        return self._action_before_capture(opened, now)

    def _action_before_capture(self, opened: RoundOpened | None, now: float) -> TrainingAction:
        """Return the next action of a worker that has no round in flight."""
        if opened is not None:
            if opened.plan.kind.ends_training:
                return TrainingAction.CAPTURE
            self._training_ended = False  # The run was recovered from a state before its final round.
        if self._training_ended:
            return TrainingAction.WAIT

        if not self._is_capture_due(now):
            return TrainingAction.TRAIN
        if opened is not None:
            return TrainingAction.CAPTURE
        # The round is late. Only with fixed N and Q does training wait for it, to keep runs reproducible.
        is_fixed = self.overlap_steps is not None and self.local_steps is not None
        return TrainingAction.WAIT if is_fixed or self.is_round_requested else TrainingAction.TRAIN

    def on_capture(self, plan: RoundPlan) -> None:
        """Record that the local model was copied to send an update for the round that `plan` describes."""
        self.in_flight_round = plan.round
        self.in_final_round = plan.kind.ends_training
        self._training_ended &= self.in_final_round
        self.steps_since_capture = 0

    def on_capture_rejected(self, round_: int) -> None:
        """Allow another update, because the one for `round_` was too late or the worker was disconnected."""
        if self.in_flight_round == round_:
            self._clear_in_flight()

    def on_round_resolved(self, round_: int, now: float) -> bool:
        """Record that the results of all rounds up to `round_` have been merged into the local model.

        Returns:
            False if the update for a later round is still in flight, otherwise True.
        """
        if self.in_flight_round is not None and round_ < self.in_flight_round:
            return False
        self.last_overlap_steps = self.steps_since_capture
        self._training_ended |= self.in_final_round  # A catch-up may follow the result of a final round.
        self._clear_in_flight()
        self.steps_since_merge = 0
        self._last_merge_s = now
        return True

    def _clear_in_flight(self) -> None:
        self.in_flight_round = None
        self.in_final_round = False

    def _needs_overlap_steps(self) -> bool:
        return self.overlap_steps is not None and self.steps_since_capture < self.overlap_steps

    def _is_capture_due(self, now: float) -> bool:
        if self.is_explicit:
            return self.is_round_requested
        if self.is_automatic:
            return True  # Contribute to every round that the server opens.
        if self.local_steps is not None:
            return self.steps_since_merge >= self.local_steps
        return self.steps_since_merge >= 1 and now - self._last_merge_s >= self.interval_s
