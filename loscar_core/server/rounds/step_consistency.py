"""Decides when the global model of a run that splits a script's work may be saved.

A resumed run trains from the checkpoint's step on, so all parts of the saved model should be from that step. But a
round updates only one part. The model is *consistent* in two cases:

- Rounds have covered it without a new step in between. That follows a lone worker's sweep from one copy of its model,
  and the last sweep of an interrupted worker. The parts are then from exactly one step.
- Frequent rounds have covered it, as they do all the time with several workers. The parts are then as far apart as the
  workers' last contributions to them, which is inherent in sparse, overlapped averaging.
"""

from __future__ import annotations

from typing import NamedTuple

from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.messages import Contribution
from loscar_core.selection.selectors import Indexer, indexer_size
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.split_work.micro_batches import MAX_TICK, TICKS_PER_STEP
from loscar_core.split_work.ranges import merge_ranges, total_length

MAX_SCRIPT_STEPS = MAX_TICK // 2 // TICKS_PER_STEP
"""Bound of a reported step, so that a false report cannot make a checkpoint invalid."""

MAX_SWEEPS_TO_ONE_STEP = 4
"""After this many sweeps, the model is saved as it is. A worker with its own `local_steps` makes no whole copy."""


class _Steps(NamedTuple):
    """A worker's own step count in a contribution, and the script's step to which that brings the model."""

    own: int
    run: int


class _Coverage:
    """Counts the coordinates that a sequence of rounds has covered. Scattered ones are assumed not to repeat."""

    def __init__(self) -> None:
        self._ranges: list[tuple[int, int]] = []
        self._num_scattered = 0

    def add(self, indexer: Indexer) -> None:
        if isinstance(indexer, slice):
            self._ranges = merge_ranges([*self._ranges, (indexer.start, indexer.stop)])
        else:
            self._num_scattered += indexer.size

    @property
    def size(self) -> int:
        return total_length(self._ranges) + self._num_scattered


class StepConsistency:
    """Follows the contributions to the synchronous rounds of a model with `num_parameters` parameters.

    Attributes:
        is_consistent: Whether the model is consistent after the last committed round.
        has_changed: Whether that round has contained any training.
        completed_step: The script's step if that round has brought the last part of the model to it, and otherwise 0.
    """

    def __init__(self, num_parameters: int, *, is_consistent: bool) -> None:
        self.is_consistent = is_consistent
        self.has_changed = False
        self.completed_step = 0
        self._num_parameters = num_parameters
        self._offered: dict[int, _Steps] = {}  # To the open round, by slot.
        self._latest_steps: dict[bytes, int] = {}  # Of the last round with training, by incarnation.
        self._at_latest_steps = _Coverage()
        self._rare_senders: set[bytes] = set()  # Workers that rare rounds may have left with many unsent steps.
        self._in_frequent_rounds = _Coverage()
        self._num_sent_while_torn = 0
        if is_consistent:
            self._in_frequent_rounds.add(slice(0, num_parameters))

    def on_contribution(self, slot: int, first_chunk: Contribution) -> None:
        """Record the steps of a contribution, unless it is empty or its worker has only skipped so far."""
        if first_chunk.run_steps and first_chunk.total_steps:
            self._offered[slot] = _Steps(first_chunk.total_steps, min(first_chunk.run_steps, MAX_SCRIPT_STEPS))

    def on_commit(self, committed: RoundAccumulator, *, is_frequent: bool) -> None:
        """Judge the model after a round. `is_frequent` is whether the auto-tuner or the user has set its pace."""
        slots = committed.fully_contributed_slots() & self._offered.keys()
        included = {committed.slots[slot]: self._offered[slot] for slot in slots}
        self._offered = {}
        self.has_changed = bool(included)
        self.completed_step = 0
        if not is_frequent:
            self._rare_senders = set(committed.slots.values())
            self._in_frequent_rounds = _Coverage()
        if not included:
            return
        own_steps = {incarnation: steps.own for incarnation, steps in included.items()}
        if not own_steps.items() <= self._latest_steps.items():
            self._latest_steps = own_steps
            self._at_latest_steps = _Coverage()
        self._at_latest_steps.add(committed.indexer)
        if is_frequent and self._rare_senders.intersection(committed.slots.values()) <= included.keys():
            self._in_frequent_rounds.add(committed.indexer)
        if self.is_consistent:
            self._num_sent_while_torn = 0
        if is_frequent or committed.plan.wire_dtype is WireDtype.FLOAT32:  # Not while a second worker downloads.
            self._num_sent_while_torn += indexer_size(committed.indexer)

        size = self._num_parameters
        if self._at_latest_steps.size >= size:
            self.completed_step = max(steps.run for steps in included.values())
        is_overdue = self._num_sent_while_torn >= MAX_SWEEPS_TO_ONE_STEP * size
        self.is_consistent = self.completed_step > 0 or self._in_frequent_rounds.size >= size or is_overdue
