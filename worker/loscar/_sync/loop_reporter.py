"""Observes a training loop for the server: its losses, its samples per step, and its own edits of the weights."""

from __future__ import annotations

import logging
import math
import os
import time

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._hooks.patches import Patches
from loscar._sync.sample_counter import SampleCounter
from loscar._sync.server_group import ServerGroup
from loscar._sync.step_counter import StepCounter
from loscar._torch.flat_model import FlatModel
from loscar._torch.loop_observer import BackwardLossObserver, find_enlargement
from loscar._torch.sharding import local_values
from loscar._torch.validation import watch_validation
from loscar_core.errors import (
    ModelChangedError,
)
from loscar_core.protocol.config import Aggregation, FinalRound
from loscar_core.protocol.messages import Validation
from loscar_core.protocol.model_layout import tensor_offsets
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.split_work.ranges import Range
from loscar_core.worker.run_steps import to_run_steps

log = logging.getLogger("loscar.worker")

NUM_COMPARED_EDITED_VALUES = 1024

SAMPLE_WARNING_STEP = 20


class LoopReporter:
    """Writes what it observes into the statistics that the worker's heartbeats carry. The training thread owns it.

    Args:
        world_size: Number of ranks that form the worker.

    Attributes:
        samples: Counts the samples in a step.
        backward_losses: Has the losses of the current step.
    """

    def __init__(self, servers: ServerGroup, flat_model: FlatModel, world_size: int) -> None:
        self._servers = servers
        self._flat_model = flat_model
        self.samples = SampleCounter(flat_model.parameters)
        self._world_size = world_size
        self._pid = os.getpid()
        self.backward_losses = BackwardLossObserver()
        self._reported_loss_step = -math.inf
        self._warned_about_samples = False

    def watch(self, patches: Patches) -> None:
        """Observe the backward passes, validations and model inputs until `patches` is closed."""
        self.backward_losses.watch(patches)
        watch_validation(patches, self.report_validation_loss)
        patches.callback(self.samples.stop_observing)
        if not (self._servers.finished or self._servers.status.splits_work):
            self.samples.start_observing()

    def record_optimizer(self, optimizer: Optimizer) -> None:
        if self._flat_model.shadow_weights.is_tracking(optimizer):
            self._servers.stats.record_optimizer(optimizer)

    def report_loss(self, loss: Tensor | float) -> None:
        """Record a loss that the loop has given explicitly."""
        stats = self._servers.stats
        started_s = time.perf_counter()
        self._reported_loss_step = stats.steps
        stats.losses.add(loss)
        stats.record_overhead(time.perf_counter() - started_s)

    def collect_losses(self, step_counter: StepCounter) -> None:
        """Record the losses of a step's backward passes, unless the loop reports its loss itself."""
        losses, stats = self.backward_losses.pop_losses(), self._servers.stats
        is_needed = stats.steps > self._reported_loss_step + 1  # Some loops report only rarely.
        is_complete = stats.steps > 0 or not step_counter.began_within_step
        is_trained = not (step_counter.is_step_skipped or self._servers.finished)
        if losses and is_needed and is_complete and is_trained:
            stats.losses.add(self.backward_losses.combine(losses, stats.pass_weights))

    def report_validation_loss(self, loss: float) -> None:
        servers = self._servers
        run = servers.primary.communicator.status
        step = servers.stats.work.position or max(0, to_run_steps(servers.stats.steps, run.step_offset))
        is_final = servers.finished and run.config.final_round is FinalRound.DENSE
        servers.stats.work.validation = Validation(loss, step, is_final)
        # The summary may be printed before the next regular heartbeat. A forked process has no I/O thread.
        if servers.finished and os.getpid() == self._pid:
            servers.primary_connection.request_heartbeat()

    def report_total_steps(self, total_steps: int) -> None:
        """Record an estimate of the loop's length, or 0."""
        self._servers.stats.work.total_steps = total_steps

    def report_batches(self, fingerprint: int) -> None:
        """Send the fingerprint of a site's first batches, if there is one."""
        if fingerprint:
            self._servers.stats.batch_fingerprint = fingerprint
            self._servers.primary_connection.request_heartbeat()

    def on_constraints(self, ranges: tuple[Range, ...]) -> None:
        """Tell the servers which coordinates the loop keeps editing."""
        self._servers.stats.constrained = ranges
        self._servers.primary_connection.request_heartbeat()

    def on_edit(self, indices: list[int]) -> None:
        """Tell the server that the loop has edited its weights, and reject an enlargement that would be repeated."""
        servers = self._servers
        if servers.finished:
            return
        servers.stats.num_edits += 1
        if not servers.primary.communicator.status.has_peers:
            return

        specs = self._flat_model.layout.parameters
        offsets = tensor_offsets(specs)
        for index in indices:
            parameter = local_values(self._flat_model.parameters[index])  # The first rank has the first rows.
            values = parameter.detach().flatten()[:NUM_COMPARED_EDITED_VALUES].float().cpu()
            global_values = servers.read_global_values(offsets[index], offsets[index] + values.numel())
            if (factor := find_enlargement(torch.from_numpy(global_values), values)) is not None:
                raise ModelChangedError(
                    f"the training loop has multiplied {specs[index].name} by {factor:.3g} at step "
                    f"{servers.stats.steps}, and each other worker would multiply the result again"
                ).with_hint("finish such a calibration on one machine, and start the run from its weights")

    def count_samples(self) -> None:
        """Update the number of samples per step, and warn once if the server needs it but it is unknown."""
        run = self._servers.primary.communicator.status
        if run.config.split_work:  # The server assigns the work itself.
            return
        samples = self.samples.on_step() * self._world_size
        self._servers.stats.samples_per_step = samples
        self._servers.stats.work.on_step(samples)

        is_needed = run.members > 1 and TrainingPolicy.for_run(run.config).aggregation is Aggregation.ADAPTIVE
        is_unknown = not samples and self.samples.num_steps > SAMPLE_WARNING_STEP
        if is_needed and is_unknown and not self._warned_about_samples:
            self._warned_about_samples = True
            log.warning(
                "%s cannot see how many samples its steps contain, so the server weights it by its steps. Use the same "
                "batch size on all workers, or call session.step(loss, samples=N)",
                run.name,
            )
