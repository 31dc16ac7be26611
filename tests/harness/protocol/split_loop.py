"""A script's loop for in-memory runs that split work, with the production cursor."""

from __future__ import annotations

from dataclasses import replace

import pytest

from loscar_core.split_work.micro_batches import (
    TICKS_PER_STEP,
    MicroBatchAssignment,
    MicroBatchCursor,
    MicroBatchReport,
)

PER_STEP = 2


def assign_odd_steps(monkeypatch: pytest.MonkeyPatch, num_steps: int, per_step: int = 1) -> None:
    """Let this process's workers compute the odd steps, or odd parts of steps, whatever their server assigns."""
    size = TICKS_PER_STEP // per_step
    held = tuple((part * size, (part + 1) * size) for part in range(1, num_steps * per_step, 2))
    adopt = MicroBatchCursor.on_assignment

    def on_assignment(cursor: MicroBatchCursor, assignment: MicroBatchAssignment) -> None:
        adopt(cursor, replace(assignment, held=held, frontier=num_steps * TICKS_PER_STEP))

    monkeypatch.setattr(MicroBatchCursor, "on_assignment", on_assignment)


class SplitLoop:
    """A loop of `total_steps` steps with `PER_STEP` micro-batches each.

    Attributes:
        trained: Numbers of the micro-batches that this loop's optimizer steps have trained.
        compute_s: The duration of a micro-batch that the loop reports. The default is so long that no worker is ever
            too late for the end of the run, however the events are ordered.
    """

    def __init__(self, total_steps: int, cursor: MicroBatchCursor) -> None:
        self.cursor = cursor
        self.trained: list[int] = []
        self.compute_s = 300.0
        self._total_steps = total_steps
        self._next = 0
        self._computed: list[int] = []

    @property
    def has_ended(self) -> bool:
        return self._next == self._total_steps * PER_STEP

    def advance_to_update(self) -> bool:
        """Pass micro-batches until the optimizer takes a step. Return False if the loop must wait or has ended."""
        while not self.has_ended:
            step, index = divmod(self._next, PER_STEP)
            is_own = self.cursor.is_own(step, index, PER_STEP)
            if is_own is None:
                break
            self.cursor.begin(step, index, PER_STEP, is_own=is_own)
            if is_own:
                self._computed.append(self._next)
            self._next += 1
            if index == PER_STEP - 1 and self._computed:
                self.cursor.on_update(applies=True)
                self.trained += self._computed
                self._computed = []
                return True
        return False

    def make_report(self) -> MicroBatchReport:
        return replace(
            self.cursor.make_report(PER_STEP),
            total_steps=self._total_steps,
            compute_s=self.compute_s,
            num_timed=1 + len(self.trained),
            has_ended=self.has_ended,
        )
