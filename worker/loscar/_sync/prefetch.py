"""Contributes to rounds from model values that were copied in advance, so that no round waits for a training step.

The model changes only in optimizer steps, so a copy that was made after the last step is still current when a round
opens. The training thread makes the copies. The I/O thread, which runs this module, requests and sends them.

A lone worker copies its whole model at once instead, so that the global model is that of one step after each sweep.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from math import ceil

from loscar._sync.thread_mailbox import LocalValues, PendingRound, StagedValues
from loscar._torch.flat_model import FlatModel
from loscar._torch.indexing import PreparedSelection
from loscar_core.protocol.round_plan import (
    MAX_COPY_FRACTION_PER_STEP,
    MIN_ROUNDS_PER_STEP_TO_PREFETCH,
    RoundKind,
    RoundPlan,
    is_lone_sweep_round,
)
from loscar_core.selection.selectors import Indexer, rounds_to_cover_model
from loscar_core.worker.effects import AggregateUpdate, ContributionsResolved, ModelUpdate, RoundOpened
from loscar_core.worker.state_machine import WorkerStateMachine

INITIAL_CAPTURE_TIMEOUT_S = 1.0
"""How long a round waits for the current step to end while the duration of a step is still unknown."""

PREFETCH_LEAD_STEPS = 2.0
"""If rounds are further apart than this many steps, only the steps just before a round copy values for it."""

MIN_CAPTURE_TIMEOUT_S = 0.05
"""Lower limit of that wait once the duration of a step is known."""


def can_prefetch(plan: RoundPlan) -> bool:
    """Return whether a round can use values that were copied before it opened.

    Such a copy lacks the aggregates of the rounds in between, so consecutive rounds must select different coordinates.
    """
    return not plan.kind.ends_training and plan.selection.is_cyclic


@lru_cache(maxsize=64)
def canonical_round_plan(plan: RoundPlan, num_parameters: int, rounds_ahead: int = 0) -> RoundPlan:
    """Return the description of the earliest round that selects the same coordinates as `plan.round + rounds_ahead`.

    Rounds cycle through the model, so the result serves as a key for all rounds with the same coordinates.
    """
    round_in_sweep = (plan.round + rounds_ahead - 1) % rounds_to_cover_model(num_parameters, plan.count) + 1
    return replace(plan, round=round_in_sweep, kind=RoundKind.TRAIN, has_large_buckets=False, upload_dtype=None)


class RoundRateEstimator:
    """Estimates the duration of an optimizer step and the number of rounds that open during one."""

    def __init__(self) -> None:
        self._rounds_since_step = 0
        self.last_round_steps = 0  # Between the last two contributions.
        self._rounds_per_step = 0.0
        self._step_s = INITIAL_CAPTURE_TIMEOUT_S / 2

    def record_round(self) -> None:
        self._rounds_since_step += 1

    def record_steps(self, num_steps: int, duration_s: float) -> None:
        """Update the estimates after `num_steps` steps that took `duration_s` seconds in total."""
        self._step_s = duration_s / num_steps
        observed = self._rounds_since_step / num_steps
        # If a round takes several steps, the estimate must span a few rounds. Otherwise it would fall so low between
        # two of them that the next one gets no copy in advance, and has to wait for the end of a step.
        weight = 0.5 if max(observed, self._rounds_per_step) > 1 else min(0.5, num_steps / 8)
        self._rounds_per_step += weight * (observed - self._rounds_per_step)
        self._rounds_since_step = 0

    @property
    def rounds_to_prefetch(self) -> int:
        """Number of future rounds to copy values for, enough to last through the next step."""
        if self._rounds_per_step < MIN_ROUNDS_PER_STEP_TO_PREFETCH:
            return 0
        return int(self._rounds_per_step) + 2

    @property
    def prefetch_delay_s(self) -> float:
        """Seconds after a contribution in which copies would be outdated before the next round needs them."""
        steps_per_round = 1 / max(self._rounds_per_step, MIN_ROUNDS_PER_STEP_TO_PREFETCH)
        return max(0.0, min(steps_per_round, self.last_round_steps) - PREFETCH_LEAD_STEPS) * self._step_s

    @property
    def waits_for_copies(self) -> bool:
        """Whether rounds are so rare that not every step copies values, so that a round may have to wait for one."""
        return not self.rounds_to_prefetch or self.prefetch_delay_s > 0

    def capture_timeout_s(self, steps_per_copy: int) -> float:
        """Return how long an open round may wait for a copy of the parameters that takes `steps_per_copy` steps.

        The result is 0 if rounds are frequent compared to optimizer steps.
        """
        if not self.waits_for_copies:
            return 0.0
        return max(MIN_CAPTURE_TIMEOUT_S, (1 + steps_per_copy) * self._step_s)


class Prefetcher:
    """Decides which parameters the training thread copies in advance, and sends them when their round opens.

    Args:
        flat_model: The model, which is used only to prepare indices.
        contribute: Sends the copied values for a round.
        defer_to_training_thread: Passes on a round that cannot use values copied in advance.
        sync_interval_s: Seconds from a round's opening until the values are sent, or None for the server's setting.

    Attributes:
        prefetch_requests: The coordinates to copy after the current step. Replaced, never modified, because the
            training thread reads it.
        sweep_requests: Likewise, the coordinates of all rounds of a lone worker's sweep, to copy between two steps.
        used_values: For each recent round number, the step counts and time of the copy that was sent.
    """

    def __init__(
        self,
        engine: WorkerStateMachine,
        flat_model: FlatModel,
        contribute: Callable[[LocalValues], None],
        defer_to_training_thread: Callable[[PendingRound], None],
        call_later: Callable[[float, Callable[[], None]], object],
        sync_interval_s: float | None,
    ) -> None:
        self.prefetch_requests: dict[RoundPlan, PreparedSelection] = {}
        self.sweep_requests: dict[RoundPlan, PreparedSelection] = {}
        self.used_values: dict[int, StagedValues] = {}
        self._engine = engine
        self._flat_model = flat_model
        self._num_parameters = flat_model.layout.num_parameters
        self._contribute = contribute
        self._defer_to_training_thread = defer_to_training_thread
        self._call_later = call_later
        self._sync_interval_s = sync_interval_s
        self._open_round: PendingRound | None = None  # None if the round was deferred to the training thread.
        self._awaiting_copy: RoundOpened | None = None  # The open round, while its contribution is due but unsent.
        self._staged: StagedValues | None = None
        # The number of the latest update that `_staged` lacks, by its coordinates. None stands for any coordinates.
        self._missed_updates: dict[RoundPlan | None, int] = {}
        self._selections: dict[RoundPlan, PreparedSelection] = {}
        self._rate = RoundRateEstimator()

    def prepare_selection(self, plan: RoundPlan, indices: Indexer | None = None) -> PreparedSelection:
        """Return the cached tensor indices of the coordinates that a round averages. Pass `indices` if known."""
        plan = canonical_round_plan(plan, self._num_parameters)
        selection = self._selections.get(plan)
        if selection is None:
            if not plan.equals_except_round(next(iter(self._selections), plan)):
                self._selections = {}  # The density or wire dtype has changed, so the cached selections are obsolete.
            config = self._engine.run.config
            assert config is not None
            if indices is None:
                indices = plan.indexer(config.seed, self._num_parameters)
            selection = self._selections[plan] = self._flat_model.select(indices)
        return selection

    def on_round_open(self, pending: PendingRound) -> None:
        """Schedule the upload for a new round: after the sync interval for an ordinary round, otherwise now."""
        self._open_round = pending
        delay_s = 0.0
        if pending.announcement.plan.kind.is_regular:
            delay_s = pending.announcement.pause_s if self._sync_interval_s is None else self._sync_interval_s
        if delay_s > 0:
            self._call_later(delay_s, lambda: self._on_contribution_due(pending))
        else:
            self._on_contribution_due(pending)

    def cancel_round(self) -> PendingRound | None:
        """Stop handling the open round and return it. The worker may or may not have contributed to it."""
        pending = self._open_round
        self._open_round = self._awaiting_copy = None
        self.sweep_requests = {}
        return pending

    def on_update(self, sequence_number: int, update: ModelUpdate) -> None:
        """Record that the staged copies lack the `sequence_number`-th update, which also ends the open round."""
        if isinstance(update, AggregateUpdate) and can_prefetch(update.plan):
            self._missed_updates[canonical_round_plan(update.plan, self._num_parameters)] = sequence_number
        elif not isinstance(update, ContributionsResolved):
            self._missed_updates[None] = sequence_number
        self.cancel_round()

    def on_staged_values(self, staged: StagedValues) -> None:
        """Store parameters that the training thread has copied in advance, and send them if a round is waiting."""
        previous, self._staged = self._staged, staged
        if previous is not None and staged.steps > previous.steps:
            self._rate.record_steps(staged.steps - previous.steps, staged.elapsed_s - previous.elapsed_s)
        self._missed_updates = {plan: last for plan, last in self._missed_updates.items() if last > staged.num_merged}
        announcement = self._awaiting_copy
        self._contribute_if_staged()
        if announcement is not None:
            self._request_copies(announcement.plan)

    def _on_contribution_due(self, pending: PendingRound) -> None:
        if self._open_round is not pending:
            return
        announcement = pending.announcement
        plan = announcement.plan
        if not (can_prefetch(plan) or self._is_lone(plan)):
            self._open_round = None
            self.prefetch_requests = {}
            self._defer_to_training_thread(pending)
            return
        self._awaiting_copy = None if announcement.contributed else announcement
        self._rate.record_round()
        self.used_values = {number: staged for number, staged in self.used_values.items() if number >= plan.round - 1}
        self._contribute_if_staged()
        self._request_copies(plan)
        if self._is_lone(plan):
            return  # No other worker waits for this round.
        steps_per_copy = 1 if self._staged is None else self._staged.num_step_boundaries
        self._call_later(self._rate.capture_timeout_s(steps_per_copy), lambda: self._on_timeout(announcement))

    def _is_lone(self, plan: RoundPlan) -> bool:
        config = self._engine.run.config
        assert config is not None
        return is_lone_sweep_round(plan, config, self._num_parameters, self._engine.memory_policy)

    def _on_timeout(self, announcement: RoundOpened) -> None:
        """Send an empty update if no parameters were copied in time, so that a long step does not delay the round."""
        if self._awaiting_copy is not announcement:
            return
        self._awaiting_copy = None
        staged = self._staged
        if staged is None:
            self._contribute(LocalValues(announcement, None, None, local_steps=0, overlap_steps=0, total_steps=0))
            return
        self.used_values[announcement.plan.round] = replace(staged, values={})
        self._contribute(LocalValues(announcement, None, staged.buffers, 0, staged.overlap_steps, staged.steps))

    def _contribute_if_staged(self) -> None:
        """Send the parameters for the waiting round if an up-to-date copy of them was made in advance."""
        announcement = self._awaiting_copy
        staged = self._staged
        if announcement is None or staged is None:
            return

        plan = canonical_round_plan(announcement.plan, self._num_parameters)
        is_outdated = any(missed is None or not missed.equals_except_round(plan) for missed in self._missed_updates)
        copies = staged.values.copy()  # The training thread may remove the entries at any time.
        if is_outdated or plan not in copies:
            return

        # If these coordinates were in a round since the copy was made, the copy holds no new progress.
        values = None if plan in self._missed_updates else copies[plan]
        if values is None and (self._is_lone(plan) or self._rate.waits_for_copies):
            return  # Only a waiting round requests a new copy now, as after an outage.

        previous_steps = max((used.steps for used in self.used_values.values()), default=staged.steps)
        self._awaiting_copy = None
        self.used_values[announcement.plan.round] = replace(staged, values={})
        staged.values[plan] = None  # The contribution takes over the memory.
        local_steps = self._rate.last_round_steps = staged.steps - previous_steps
        captured = LocalValues(announcement, values, staged.buffers, local_steps, staged.overlap_steps, staged.steps)
        self._contribute(replace(captured, samples_per_step=staged.samples_per_step))

    def _request_copies(self, plan: RoundPlan) -> None:
        """Ask the training thread to copy the parameters of the open round, if still needed, and of upcoming rounds."""
        num_parameters = self._num_parameters
        if self._is_lone(plan):
            length = 0 if self._awaiting_copy is None else rounds_to_cover_model(num_parameters, plan.count)
            sweep = (canonical_round_plan(plan, num_parameters, offset) for offset in range(length))
            self.prefetch_requests = {}
            self.sweep_requests = {key: self.prepare_selection(key) for key in sweep}
            return
        offsets = range(1 if self._awaiting_copy is None else 0, self._rate.rounds_to_prefetch + 1)
        if self._rate.prefetch_delay_s:
            offsets = offsets[:1]  # A copy for a later round would be several steps old by then.
        is_limited = self._engine.memory_policy.works_in_ranges
        if is_limited:  # If rounds are frequent enough to reach the limit, the open round does not wait for its copy.
            limit = ceil(MAX_COPY_FRACTION_PER_STEP * rounds_to_cover_model(num_parameters, plan.count))
            offsets = range(offsets.start, min(offsets.stop, limit + 1))[-limit:]
        plans = [canonical_round_plan(plan, num_parameters, offset) for offset in offsets]
        self.prefetch_requests = {key: self.prepare_selection(key) for key in plans}
        if is_limited:  # Otherwise the selections of a full sweep stay cached.
            self._selections = dict(self.prefetch_requests)
        elif self._awaiting_copy is None and (delay_s := self._rate.prefetch_delay_s):
            requests, self.prefetch_requests = self.prefetch_requests, {}
            self._call_later(delay_s, partial(self._resume_copies, self.prefetch_requests, requests))

    def _resume_copies(self, placeholder: object, requests: dict[RoundPlan, PreparedSelection]) -> None:
        if self.prefetch_requests is placeholder:  # Otherwise a round has made newer requests.
            self.prefetch_requests = requests
