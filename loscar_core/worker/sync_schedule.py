"""Decides when a training loop takes snapshots and when it merges.

    local ──N steps (or the interval)──▶ snapshot ──▶ in flight ──Q steps, or the answer──▶ merge ──▶ local

Between two steps it says what to do next: snapshot, merge, wait or train. It does not know models or networks; sessions
and simulations use it alike.
"""

from __future__ import annotations

from enum import Enum

from loscar_core.protocol.round_plan import RoundPlan
from loscar_core.worker.effects import AggregateUpdate, ModelUpdate, RoundOpened


class Action(Enum):
    TRAIN = "train"
    """Take the next local step."""
    SNAPSHOT = "snapshot"
    """Take a snapshot of the open round's coordinates."""
    MERGE = "merge"
    """Apply the oldest waiting update."""
    WAIT = "wait"
    """Wait for the server."""


class SyncSchedule:
    """The pace of one worker.

    Args:
        local_steps: N ≥ 0, or None to use the interval.
        interval_s: seconds from a merge to the next snapshot if only `local_steps` is None.
        overlap_steps: Q ≥ 0, or None to merge as soon as the answer has arrived.
        now: the time in seconds.

    Attributes:
        in_flight_round: the round whose answer it waits for, or None.
        in_final_round: whether that is a final round, after whose snapshot training stops.
    """

    def __init__(self, local_steps: int | None, interval_s: float, overlap_steps: int | None, now: float) -> None:
        self.local_steps = local_steps
        self.interval_s = interval_s
        self.overlap_steps = overlap_steps
        self.in_flight_round: int | None = None
        self.in_final_round = False
        self._gives_way = False  # whether the model has begun to become the consensus, so that steps would be lost
        self.steps_since_merge = 0
        self.steps_since_snapshot = 0
        self.last_overlap_steps = 0
        self._merged_at = now

    @property
    def is_automatic(self) -> bool:
        """Whether this worker answers rounds as soon as it can: neither N nor Q is fixed."""
        return self.local_steps is None and self.overlap_steps is None

    def drain(self) -> None:
        """Training is over: contribute to every further round, and wait for its answer."""
        self.local_steps = self.overlap_steps = 0

    def on_step(self) -> None:
        """Count an optimizer step."""
        self.steps_since_merge += 1
        self.steps_since_snapshot += 1

    def next_action(self, update: ModelUpdate | None, opened: RoundOpened | None, now: float) -> Action:
        """The next action between two steps; call it again after every SNAPSHOT and MERGE.

        Args:
            update: the oldest one that is not merged yet.
            opened: the round that waits for a snapshot, or for its answer if this worker has contributed to it.
            now: seconds.

        Returns:
            The action; WAIT only if there is no update.
        """
        if update is not None:
            # Q counts from the snapshot that is answered (R15). After the final round's snapshot there are no steps
            # (R14).
            own = isinstance(update, AggregateUpdate) and update.plan.round == self.in_flight_round
            return Action.TRAIN if own and not self.in_final_round and self._too_early() else Action.MERGE
        if opened is not None and opened.contributed and self.in_flight_round is None:
            self.on_snapshot(opened.plan)
        if self.in_flight_round is not None:
            if self.in_final_round:
                return Action.WAIT
            # With a fixed Q the answer has to be merged at exactly that step, so training waits for it.
            return Action.WAIT if self.overlap_steps is not None and not self._too_early() else Action.TRAIN
        if opened is not None and opened.plan.kind.ends_training:
            return Action.SNAPSHOT
        if opened is not None:
            self._gives_way = False  # the run was recovered from before its end
        if self._gives_way:
            return Action.WAIT
        if not self._snapshot_due(now):
            return Action.TRAIN
        if opened is not None:
            return Action.SNAPSHOT
        # The round is late. Only with fixed N and Q does training wait for it, to keep runs reproducible.
        return Action.WAIT if self.overlap_steps is not None and self.local_steps is not None else Action.TRAIN

    def on_snapshot(self, plan: RoundPlan) -> None:
        """A snapshot for this round was taken."""
        self.in_flight_round = plan.round
        self.in_final_round = plan.kind.ends_training
        self.steps_since_snapshot = 0

    def on_snapshot_rejected(self, round_: int) -> None:
        """The snapshot was too late for its round, or there was no stream; another one may be taken."""
        if self.in_flight_round == round_:
            self._land()

    def on_round_resolved(self, round_: int, now: float) -> bool:
        """The outcome of the snapshots up to this round is known and merged.

        Returns:
            Whether no snapshot is in flight now.
        """
        if self.in_flight_round is not None and round_ < self.in_flight_round:
            return False
        self.last_overlap_steps = self.steps_since_snapshot
        self._gives_way = self.in_final_round
        self._land()
        self.steps_since_merge = 0
        self._merged_at = now
        return True

    def _land(self) -> None:
        self.in_flight_round = None
        self.in_final_round = False

    def _too_early(self) -> bool:
        return self.overlap_steps is not None and self.steps_since_snapshot < self.overlap_steps

    def _snapshot_due(self, now: float) -> bool:
        if self.is_automatic:
            return True  # rounds are as frequent as the server opens them
        if self.local_steps is not None:
            return self.steps_since_merge >= self.local_steps
        return self.steps_since_merge >= 1 and now - self._merged_at >= self.interval_s
