"""Counts a training loop's passes and steps. A pass is one forward and one backward computation over a micro-batch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class StepPosition:
    """Where a loop is among the script's steps, which count on every machine, whichever computes them.

    Attributes:
        read_per_step: Returns the number of micro-batches that a step is expected to have.
        read_step: Returns a trainer's own count of steps, which advances before the next pass. None for a plain loop.
        is_first_step: Whether the current step began before joining, so that all of its passes were computed.
        step: The script's current step, counting those before it was resumed.
        index: The index of the next pass in its step.
        weight: The factor for the latest pass's gradient, or 0 if that pass is skipped.
        num_passes: Number of passes since joining, computed or skipped.
        num_skipped: Number of those passes that were not this worker's.
        num_reweighted: Number of passes that were skipped, or whose gradient was scaled for expected skips.
        num_early_passes: Number of passes before joining.
        num_pending: Number of passes since the last optimizer step.
        num_pending_computed: Number of those passes that this worker has computed.
    """

    read_per_step: Callable[[], int]
    read_step: Callable[[], int] | None = None
    is_first_step: bool = True
    step: int = 0
    index: int = 0
    weight: float = 1.0
    num_passes: int = 0
    num_skipped: int = 0
    num_reweighted: int = 0
    num_early_passes: int = 0
    num_pending: int = 0
    num_pending_computed: int = 0

    @property
    def steps_taken(self) -> int:
        return self.step if self.read_step is None else self.read_step()

    @property
    def num_updates(self) -> int:
        """Number of steps whose optimizer has stepped. A trainer counts such a step only later."""
        return self.step + (self.read_step is not None and self.index > 0 and not self.num_pending)

    @property
    def total_passes(self) -> int:
        """Number of training passes, including those before joining."""
        return self.num_early_passes + self.num_passes

    def locate(self, distance: int) -> tuple[int, int]:
        """Return the step of a future pass, and its index in that step. The next pass has the `distance` 0."""
        next_index = self.index if self.steps_taken == self.step else 0
        steps, index = divmod(next_index + distance, self.read_per_step())
        return self.steps_taken + steps, index

    def count_pass(self, weight: float) -> None:
        self.weight = weight
        self.index += 1
        self.num_passes += 1
        self.num_pending += 1
        self.num_reweighted += weight != 1
        if weight:
            self.num_pending_computed += 1
        else:
            self.num_skipped += 1

    def discard_pass(self) -> None:
        """Record that the latest pass gives no gradient. It keeps its index, because other machines have counted it."""
        if self.num_pending:
            self.num_pending -= 1
            self.num_pending_computed -= self.weight > 0

    def count_update(self) -> None:
        """Record that an optimizer has used or discarded the gradients of the pending passes."""
        self.is_first_step = False
        self.num_pending = self.num_pending_computed = 0

    def begin_step(self, step: int) -> None:
        self.step = step
        self.index = 0
