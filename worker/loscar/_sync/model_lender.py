"""Decides when a site's script gets a `ModelLoan`. The training thread owns it."""

from __future__ import annotations

import logging
from functools import cached_property

from loscar._sync.server_group import ServerGroup
from loscar._sync.synchronizer import Synchronizer
from loscar._torch.constraints import ConstraintObserver
from loscar_core.protocol.config import Aggregation
from loscar_core.protocol.training_policy import TrainingPolicy

log = logging.getLogger("loscar.worker")

MAX_EDITED_LOANS = 2
"""A loop that keeps writing to its weights must find the local ones, except where it clearly evaluates or saves."""

MIN_STEPS_BETWEEN_EVALUATIONS = 4
"""More frequent calls of `eval` are a part of the loop's steps."""

MAX_ROUND_WAIT_S = 60.0


class ModelLender:
    """Lends the global model while the sites' data may differ. The worker must be a single process."""

    def __init__(self, servers: ServerGroup, synchronizer: Synchronizer, constraints: ConstraintObserver) -> None:
        self._servers = servers
        self._communicator = servers.primary.communicator
        self._synchronizer = synchronizer
        self._loan = synchronizer.loan
        self._constraints = constraints
        self._has_announced = False
        self._evaluated_step = 0
        self._evaluated_round = 0

    @cached_property
    def _expects_different_data(self) -> bool:
        config = self._communicator.status.config
        policy = TrainingPolicy.for_run(config)
        is_prepared = config.drift_correction or config.aggregation is Aggregation.EQUAL
        return policy.detects_different_data or (policy.paces_sites and is_prepared)

    @property
    def is_needed(self) -> bool:
        """Whether the local model may lean toward this site's data."""
        status = self._communicator.status
        may_differ = self._expects_different_data and not status.data_are_alike
        return may_differ and status.has_peers and not self._servers.finished

    def can_lend(self, *, is_pure_read: bool) -> bool:
        """Return whether a loan can begin before a use of the model. Unless it `is_pure_read`, it may be an edit."""
        servers = self._servers
        if self._loan.is_active or servers.has_left or servers.finished or not self._synchronizer.may_finish:
            return False
        return is_pure_read or not (self._constraints.indices or self._loan.num_edited >= MAX_EDITED_LOANS)

    def lend(self, *, is_evaluation: bool) -> None:
        if is_evaluation:
            self._wait_for_new_model()
        if self._servers.finished:
            return
        if not self._has_announced:
            self._has_announced = True
            log.info(
                "while the sites' data may differ, the script evaluates, averages and saves the global model instead "
                "of this machine's. Each step after which it reads the weights costs a few copies of the model"
            )
        self._loan.begin()

    def _wait_for_new_model(self) -> None:
        """Wait for a round, because a script would take two evaluations of one model for a reason to stop early."""
        steps = self._servers.stats.steps
        is_rare = steps >= self._evaluated_step + MIN_STEPS_BETWEEN_EVALUATIONS
        if is_rare and not self._communicator.status.config.has_fixed_sync_schedule:  # Those rounds need steps.
            self._synchronizer.wait_for_round(self._evaluated_round + 1, MAX_ROUND_WAIT_S)
        self._evaluated_step = steps
        self._evaluated_round = self._servers.primary.round
