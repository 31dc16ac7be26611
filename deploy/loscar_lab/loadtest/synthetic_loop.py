"""A training loop whose steps only take time. In a run that splits work, it takes only its assigned micro-batches.

A step has one micro-batch, and skipping it takes no time. The steps are counted when the loop is read, because a timer
for each step of hundreds of workers would overload the load generator.
"""

from __future__ import annotations

import random
import time
from dataclasses import replace
from functools import lru_cache

from loscar.client.connection import Connection
from loscar_core.split_work.micro_batches import (
    MAX_REPORTED_STEPS,
    MAX_SAMPLED_STEPS,
    NUM_FIRST_STEPS,
    TICKS_PER_STEP,
    MicroBatchReport,
    StepFingerprint,
)

BATCH_HASH = 0xFFFF_FFFF

TOTAL_STEPS = 10**10
"""Length of the script. In a short run, the server would dismiss the workers with slow links."""

BATCH_SKETCH = bytes(20)
"""A sketch with the size of two tensors, such as inputs and labels."""


@lru_cache(maxsize=16 * MAX_REPORTED_STEPS)
def _make_fingerprint(step: int) -> StepFingerprint:
    """Return the fingerprint of a step with the fields that a script with a data loader reports."""
    sketch = b"" if step % NUM_FIRST_STEPS else BATCH_SKETCH
    return StepFingerprint(
        step, sketch, 1, 32, BATCH_HASH, dataset_size=50_000, learning_rate=1e-3, first_sample=BATCH_HASH
    )


class SyntheticLoop:
    """The steps of one synthetic worker, which has taken `start_step` steps of `step_s` seconds already.

    Attributes:
        steps: Number of steps that the worker has completed.
        idle_s: Seconds for which the loop has waited for micro-batches.
        step_end_s: The `time.perf_counter()` at which the current step ends, or up to which the loop has waited.
    """

    def __init__(self, connection: Connection, step_s: float, start_step: int) -> None:
        self.steps = start_step
        self.step_s = step_s
        self.idle_s = 0.0
        self.step_end_s = time.perf_counter() + random.uniform(0, step_s)  # Real workers do not step in unison.
        self._is_waiting = False
        self._connection = connection
        self._mailbox = connection.micro_batches
        self._reported_step = 0

    @property
    def elapsed_s(self) -> float:
        """Seconds of all completed steps and waits."""
        return self.steps * self.step_s + self.idle_s

    def advance(self) -> None:
        """Take the steps that have ended by now."""
        now = time.perf_counter()
        if self._is_waiting:
            self.idle_s += now - self.step_end_s
            self.step_end_s = now
        while self.step_end_s <= now:
            if not self._is_waiting:
                self.steps += 1
                self._mailbox.cursor.on_update(applies=True)
            is_split = self._mailbox.make_micro_batch_report is not None
            self._is_waiting = is_split and not self._mailbox.cursor.begin_next_own()
            if self._is_waiting:
                return
            self.step_end_s += self.step_s

    def follow_assignments(self) -> None:
        """Report early if few micro-batches are left. From the first call on, the loop takes only assigned steps."""
        mailbox = self._mailbox
        self.advance()
        mailbox.start_reporting(self._make_report)
        if mailbox.cursor.claim_early_report():
            self._connection.schedule_report()

    def _make_report(self) -> MicroBatchReport:
        step = self._mailbox.cursor.position // TICKS_PER_STEP
        engine = self._connection.engine
        is_main = engine.run.require_config().main_worker == engine.membership.name
        ended = range(self._reported_step, step)[-(MAX_REPORTED_STEPS if is_main else MAX_SAMPLED_STEPS) :]
        self._reported_step = step
        return replace(
            self._mailbox.cursor.make_report(per_step=1),
            total_steps=TOTAL_STEPS,
            compute_s=self.step_s,
            num_timed=self.steps,
            steps=tuple(map(_make_fingerprint, ended)),
        )
