"""The I/O thread's side of model synchronization with one server.

The I/O thread owns the engine (the worker's protocol state machine), and the training thread owns the model. This
module turns the actions that the engine requests (effects) into work that the training thread can do quickly, and
turns the model values that the training thread captures into messages. The training thread sees the engine
only through a locked queue (the mailbox) and the published `EngineStatus`.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import TypeGuard

import numpy as np
import torch

from loscar._sync.prefetch import Prefetcher, can_prefetch, canonical_round_plan
from loscar._sync.status import EngineStatus, TrafficCounters
from loscar._sync.thread_mailbox import (
    LocalValues,
    Mailbox,
    PendingRound,
    PreparedUpdate,
    StagedValues,
)
from loscar._sync.training_stats import TrainingStats
from loscar._sync.update_observer import NO_OBSERVER, SyncObserver
from loscar._torch.flat_model import FlatModel
from loscar._torch.host_copy import HostCopy
from loscar._torch.indexing import PreparedSelection
from loscar._torch.optimizer_probe import Momentum
from loscar_core.compression.dtypes import encode
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import ConfigError, NonFiniteError
from loscar_core.methods import MergeInput, Method
from loscar_core.methods.base import Merge
from loscar_core.methods.loscar_sgd import LoscarSgd, MergeKind
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats, read_only_view
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE
from loscar_core.protocol.messages import Contribution, GradientBlock, WorkerMessage
from loscar_core.protocol.round_plan import RoundKind, RoundPlan, is_lone_sweep_round
from loscar_core.system.plugins import load_method
from loscar_core.worker.effects import (
    AggregateUpdate,
    CatchUpUpdate,
    ContributionsResolved,
    CorrectionUpdate,
    InitializeModel,
    InitialModelRequested,
    ModelUpdate,
    RoundOpened,
    RunEnded,
    WorkerEffect,
)
from loscar_core.worker.state_machine import WorkerStateMachine

DEFAULT_CONFIG = RunConfig()
EMPTY_SELECTION = PreparedSelection(0, ())
EMPTY_ARRAY = np.empty(0, np.float32)
EMPTY_VECTOR = EncodedVector.from_float32(EMPTY_ARRAY)

MAX_UNMERGED_MODEL_FRACTION = 1 / 12
"""Memory of unmerged round results as a fraction of the model in float32, if the rest may be moved to disk.

A worker that is as fast as the fastest one rarely needs more, so mostly a slow step or an evaluation causes spilling.
"""

COPY_POLL_INTERVAL_S = 0.002
"""Interval at which the I/O thread checks whether a copy from a GPU has completed."""

log = logging.getLogger("loscar.worker")

MAX_NON_FINITE_STEPS = 100


class NonFiniteGracePeriod:
    """Lets a worker send empty updates while its model contains NaN, because its loop may restore a backup."""

    def __init__(self, num_parameters: int) -> None:
        self._num_parameters = num_parameters
        self._first_step = 0
        self._num_finite = num_parameters  # Values that were sent since the last NaN.

    @property
    def is_running(self) -> bool:
        """Whether a part of the model has not been seen to be finite since the last NaN."""
        return self._num_finite < self._num_parameters

    def on_finite_values(self, count: int, loss: float | None) -> None:
        """Record that `count` finite values were sent. A finite recent `loss` vouches for the whole model."""
        self._num_finite += self._num_parameters if loss is not None and math.isfinite(loss) else count

    def may_wait(self, name: str, total_steps: int, error: NonFiniteError) -> bool:
        """Record that the model contains NaN after `total_steps` steps, and return whether it may still recover."""
        if not self.is_running:  # Otherwise only some of the tensors may have been finite.
            self._first_step = total_steps
            log.warning(
                "%s: %s. The worker fails unless its training loop restores finite weights within %d steps",
                name,
                error,
                MAX_NON_FINITE_STEPS,
            )
        self._num_finite = 0
        return total_steps - self._first_step < MAX_NON_FINITE_STEPS


class Communicator:
    """Owns the protocol engine for one server and connects it to the training thread.

    Args:
        flat_model: The model. The I/O thread uses it to prepare indices, and writes to it only before training starts.
        send: Sends messages to the server. Called on the I/O thread.
        call_soon: Schedules a function on the I/O thread. Called by the training thread.
        call_later: Schedules a function on the I/O thread after a delay in seconds. Called on the I/O thread.
        stats: The worker's clock and step count.
        observer: Notified of every contribution and every update of the model.

    Attributes:
        mailbox: The work that is queued for the training thread.
        status: The latest published state of the engine. Any thread may read it.
        array_pool: Provides host memory for the values of rounds, to any thread.
        progress_source: The communicator whose server knows the run's limits. By default, this one.
        deferred_initialization: What the training thread must pass to `initialize_model` before it trains, or None.
        gradient_replies: Pairs of a payload from `submit_gradient` and the server's reply, for the training thread.
    """

    def __init__(
        self,
        engine: WorkerStateMachine,
        flat_model: FlatModel,
        send: Callable[[Iterable[WorkerMessage]], None],
        call_soon: Callable[[Callable[[], None]], None],
        call_later: Callable[[float, Callable[[], None]], object],
        stats: TrainingStats,
        observer: SyncObserver = NO_OBSERVER,
        condition: threading.Condition | None = None,
    ) -> None:
        self.mailbox = Mailbox(condition)
        self.status = make_status(engine)
        self.array_pool = engine.array_pool
        self.memory_policy = engine.memory_policy
        self.progress_source = self
        self.deferred_initialization: InitializeModel | None = None
        self.gradient_replies: deque[tuple[bytes, GradientBlock]] = deque()
        self._sent_gradients: dict[int, bytes] = {}  # The payloads that await a reply, by block.
        self._engine = engine
        self._flat_model = flat_model
        self._send = send
        self._call_soon = call_soon
        self._call_later = call_later
        self._stats = stats
        self._non_finite = NonFiniteGracePeriod(engine.layout.num_parameters)
        self.observer = observer
        self._selection_by_round: dict[int, PreparedSelection] = {}  # Only of the last round that has opened.
        self._is_prefetching = False
        self._prefetcher = self._make_prefetcher()  # It gets no rounds and requests nothing until it is enabled.
        self._awaiting_copies: deque[tuple[Sequence[HostCopy], Callable[[], None]]] = deque()
        self._compactor = PendingUpdateCompactor(engine, self.mailbox)

    # --- Called by the training thread ----------------------------------------------------------------------

    @property
    def method(self) -> Method:
        """The run's training method, or the default method while the run's configuration is unknown."""
        return load_run_method(self.status.config)

    @property
    def has_withheld_values(self) -> bool:
        """Whether a recent round got none of this worker's values, because they were not finite."""
        return self._non_finite.is_running

    @property
    def prefetch_requests(self) -> Mapping[RoundPlan, PreparedSelection]:
        """The parameters that the training thread should copy after its current step, for each upcoming round."""
        return self._prefetcher.prefetch_requests

    @property
    def sweep_requests(self) -> Mapping[RoundPlan, PreparedSelection]:
        """The parts of the model that a lone worker should copy all at once; a new object for each request."""
        return self._prefetcher.sweep_requests

    @property
    def is_in_lone_sweep(self) -> bool:
        """Whether the open round takes its values from a copy of the whole model."""
        status, size = self.status, self._flat_model.layout.num_parameters
        if not self._is_prefetching or status.plan is None:
            return False
        return is_lone_sweep_round(status.plan, status.config, size, self.memory_policy)

    def submit_values(self, captured: LocalValues) -> None:
        """Hand the model values copied for a round to the I/O thread, which encodes and sends them. Does not block."""

        def on_rejected() -> None:
            with self.mailbox.modify():
                self.mailbox.rejected_round = captured.announcement.plan.round

        self._call_soon(lambda: self._contribute(captured, on_rejected))

    def submit_staged_values(self, staged: StagedValues) -> None:
        """Hand the model values that were copied in advance, for rounds that may not be open yet, to the I/O thread."""

        def stage() -> None:
            if self._is_prefetching:
                self._prefetcher.on_staged_values(staged)

        self._call_soon(stage)

    def submit_gradient(self, block: int, mean: HostCopy) -> None:
        """Hand a block of the mean gradient to the I/O thread, which sends it unless it contains NaN or infinity."""

        def encode_and_send() -> None:
            with suppress(NonFiniteError):
                payload = self._sent_gradients[block] = bytes(encode(mean.values(), GRADIENT_DTYPE))
                self._engine.builder.bytes_up += len(payload)
                self._send([GradientBlock(block, payload)])

        self._call_soon(lambda: self._call_after_copies([mean], encode_and_send))

    def enable_prefetch(self, sync_interval_s: float | None) -> None:
        """From the next round on, send model values that were copied in advance, so no round waits for a step."""
        self._prefetcher = self._make_prefetcher(sync_interval_s)
        self._is_prefetching = True

    def _make_prefetcher(self, sync_interval_s: float | None = None) -> Prefetcher:
        return Prefetcher(
            self._engine,
            self._flat_model,
            self._contribute,
            self._defer_to_training_thread,
            self._call_later,
            sync_interval_s,
        )

    def disable_prefetch(self) -> None:
        """Stop sending model values copied in advance, and let the training thread copy them for each open round."""

        def stop() -> None:
            self._is_prefetching = False
            pending = self._prefetcher.cancel_round()
            self._prefetcher = self._make_prefetcher()  # Drops the requests and frees the copies.
            if pending is not None:
                # A copy that is still in flight may yet become the contribution to this round.
                self._call_after_copies((), lambda: defer_if_unsent(pending))

        def defer_if_unsent(pending: PendingRound) -> None:
            current = self._engine.open_round
            is_open = current is not None and current.announcement is pending.announcement
            if is_open and self._engine.contribution_log.record is None:
                self._defer_to_training_thread(pending)

        if self._is_prefetching:
            self._call_soon(stop)

    def send_ready_message(self) -> None:
        """Notify the server that this worker can start training, so that rounds may wait for its updates."""
        self._call_soon(lambda: self._send(self._engine.send_ready_message()))

    def stop_run(self, reason: str, *, relayed: bool = False) -> None:
        """Ask the server to end the run. Pass `relayed` if another server has decided that."""
        self._call_soon(lambda: self._send(self._engine.request_stop(reason, relayed=relayed)))

    # --- Called on the I/O thread ---------------------------------------------------------------------------

    def publish_status(self) -> EngineStatus:
        """Copy the engine's current state into `status`, and return it."""
        self._engine.align_steps(self._stats.steps)
        self.status = make_status(self._engine)
        if self._engine.shard.index == 0:  # Each server has its own clock.
            self._stats.activity.observe_run_time(self.status.elapsed_s)
        return self.status

    def deliver_to_training_thread(self, effects: Sequence[WorkerEffect]) -> None:
        """Publish the engine's state, and queue the `effects` of one server message for the training thread."""
        engine = self._engine
        # Most messages are chunks without effects, for which building a status would be wasted.
        if effects or engine.plan is not self.status.plan or engine.run.welcome is not self.status.welcome:
            self.publish_status()
        items = [item for effect in effects if (item := self._prepare(effect)) is not None]
        if not items:
            return

        mailbox = self.mailbox
        is_prefetching = self._is_prefetching  # The training thread may set it at any time.
        round_to_prefetch = None
        # Queue everything under one lock. The training thread must not see an open round before the update that the
        # round builds on, or the last update without the end of the run.
        with mailbox.modify():
            for item in items:
                match item:
                    case PreparedUpdate(update):
                        mailbox.updates.append(self._compactor.compact(item) if is_prefetching else item)
                        mailbox.num_delivered += 1
                        if is_prefetching:
                            self._prefetcher.on_update(mailbox.num_delivered, update)
                        mailbox.pending_round = round_to_prefetch = None
                    case PendingRound() if not is_prefetching:
                        mailbox.pending_round = item
                    case PendingRound():
                        round_to_prefetch = item
                    case InitializeModel():
                        mailbox.initialized = True
                    case RunEnded():
                        mailbox.run_end = item
                        mailbox.pending_round = round_to_prefetch = None
                        self._prefetcher.cancel_round()

        if round_to_prefetch is not None:
            self._prefetcher.on_round_open(round_to_prefetch)

    def copy_global_model(self) -> tuple[Floats, Floats]:
        """Return copies of the global model's parameters and buffers, as flat float32 arrays."""
        return self._engine.replica.vector.copy(), self._engine.replica.buffers.copy()

    def read_global_values(self, coordinates: slice) -> Floats:
        return np.array(self._engine.replica.vector[coordinates])

    def free_global_model(self) -> None:
        """Free this worker's replica. Call this only after the connection has closed."""
        self.mailbox.run_end = None
        self._awaiting_copies.clear()  # Their callbacks read the global model.
        self._engine.replica.vector = EMPTY_ARRAY

    def poll_host_copies(self) -> None:
        """Run the callbacks whose GPU-to-host copies have completed, and poll again later if any remain."""
        while self._awaiting_copies:
            copies, callback = self._awaiting_copies[0]
            if not all(copy.is_ready for copy in copies):
                self._call_later(COPY_POLL_INTERVAL_S, self.poll_host_copies)
                return
            self._awaiting_copies.popleft()
            callback()

    def _defer_to_training_thread(self, pending: PendingRound) -> None:
        with self.mailbox.modify():
            self.mailbox.pending_round = pending

    def _contribute(self, captured: LocalValues, on_rejected: Callable[[], None] = lambda: None) -> None:
        """Send a round's copied model values once they reach the host. Call `on_rejected` if the round has ended."""

        def encode_and_send() -> None:
            engine = self._engine
            try:
                messages = self._make_contribution(captured)
            except NonFiniteError as error:
                trains_on = captured.announcement.plan.kind.is_regular and not self._stats.draining
                steps = self._stats.work.position or captured.total_steps  # With split work, it gets no more steps.
                if not (trains_on and self._non_finite.may_wait(self.status.name, steps, error)):
                    raise
                messages = self._make_contribution(replace(captured, values=None, buffers=None))
            else:
                if captured.values is not None:
                    self._non_finite.on_finite_values(captured.announcement.size, engine.builder.loss)
            if messages is None:
                on_rejected()
                return
            if messages:
                assert engine.contribution_log.record is not None
                self.observer.on_contribution(engine, engine.contribution_log.record)
            self._send(messages)
            self.publish_status()

        copies = [copy for copy in (captured.values, captured.buffers) if copy is not None]
        self._call_after_copies(copies, encode_and_send)

    def _make_contribution(self, captured: LocalValues) -> Sequence[Contribution] | None:
        engine = self._engine
        engine.builder.loss = self._stats.losses.recent_mean()
        engine.builder.num_edits = self._stats.num_edits
        engine.builder.first_loss = self._stats.losses.first
        engine.builder.has_unknown_momentum = Momentum.UNKNOWN in self._stats.momenta
        engine.builder.has_averaged_momentum = self._stats.momenta == {Momentum.AVERAGE}
        engine.builder.is_leaving = self._stats.is_leaving
        engine.builder.script_steps = self._stats.script_steps
        return engine.make_contribution(
            captured.announcement,
            None if captured.values is None else captured.values.values(),
            engine.replica.buffers if captured.buffers is None else captured.buffers.values(),
            captured.local_steps,
            captured.overlap_steps,
            captured.total_steps,
            captured.samples_per_step,
        )

    def _call_after_copies(self, copies: Sequence[HostCopy], callback: Callable[[], None]) -> None:
        """Call `callback` once the copies are on the host and all earlier callbacks have run.

        This polls instead of blocking, because a GPU can be several steps behind and the connection needs this thread.
        """
        self._awaiting_copies.append((copies, callback))
        if len(self._awaiting_copies) == 1:  # Otherwise a poll is already scheduled.
            self.poll_host_copies()

    def _prepare(self, effect: WorkerEffect) -> PreparedUpdate | PendingRound | InitializeModel | RunEnded | None:
        """Convert an action of the protocol state machine into work for the training thread, if there is any."""
        model = self._flat_model
        now = self._stats.clock()
        match effect:
            case RoundOpened():
                return self._prepare_round(effect)
            case AggregateUpdate():
                return self._prepare_aggregate(effect, now)

            # These updates are split by storage here, so that the training thread only has to apply them.
            case CatchUpUpdate(indices, replica, new_replica):
                selection = model.select(indices)
                return PreparedUpdate(
                    effect if effect.long_absence else _without_arrays(effect),
                    now,
                    selection,
                    old_replica=model.split_by_segment(selection, replica),
                    values=model.split_by_segment(selection, new_replica),
                    dtypes=[model.storages[segment.storage].dtype for segment in selection.segments],
                )
            case CorrectionUpdate(indices, values):
                selection = model.select(indices)
                return PreparedUpdate(effect, now, selection, model.split_by_segment(selection, values), keep=1.0)
            case ContributionsResolved():
                return PreparedUpdate(effect, now, EMPTY_SELECTION)

            case InitializeModel(vector) if not model.is_thread_safe:
                self.deferred_initialization = replace(effect, vector=None if vector is None else vector.copy())
                return effect
            case InitializeModel():
                # Load the values now, before later rounds change them. The training thread is still waiting in `join`.
                self.initialize_model(effect)
                return effect
            case InitialModelRequested(request):
                self._send(self._engine.initial_model_chunks(request, model.read_parameters()))
                return None

            case GradientBlock(block) if block in self._sent_gradients:
                self.gradient_replies.append((self._sent_gradients.pop(block), effect))
                return None
            case RunEnded():
                return effect
            case _:
                return None

    def initialize_model(self, values: InitializeModel) -> None:
        if values.vector is not None:
            self._flat_model.load_parameters(values.vector)
        elif self._flat_model.has_float64:
            self._flat_model.round_to_float32()  # All workers must start from identical values.
        self._flat_model.load_buffers(values.buffers)
        self.deferred_initialization = None

    def _prepare_round(self, announcement: RoundOpened) -> PendingRound:
        plan = announcement.plan
        if self._is_prefetching and can_prefetch(plan):
            selection = self._prefetcher.prepare_selection(plan, announcement.indexer)
        else:
            selection = self._flat_model.select(announcement.indexer)
        self._selection_by_round = {plan.round: selection}
        return PendingRound(announcement, selection)

    def _prepare_aggregate(self, result: AggregateUpdate, now: float) -> PreparedUpdate:
        """Turn a committed round into the change of the local model."""
        round_number = result.plan.round
        staged = self._prefetcher.used_values.get(round_number)
        no_change = PreparedUpdate(_without_arrays(result), now, EMPTY_SELECTION, staged_values=staged)
        if self._is_own_update(result):  # Merging it would only add rounding errors, and reset newer buffers.
            return replace(no_change, update=_without_arrays(replace(result, buffers=None)))
        selection = self._selection_by_round.get(round_number) or self._flat_model.select(result.indices)
        if self._merges_from_payloads(result):
            # The sent values come first. If they were all of the worker's progress, its model then equals the global
            # model before and after the second term, without a rounding error that would count as progress.
            terms = [] if result.sent is None else [(-1.0, result.sent)]
            return replace(no_change, selection=selection, encoded_terms=[*terms, (1.0, result.aggregate)])
        merge = self._compute_merge(result)
        if merge is None:
            return no_change
        if result.plan.top_k and merge.keep != 1:
            raise ConfigError(
                f"--selection topk is not for method {self.method.name}, whose merge would discard unsent changes"
            )
        values = self._flat_model.split_by_segment(selection, merge.values)
        return replace(no_change, selection=selection, values=values, keep=merge.keep, distance=merge.distance)

    @property
    def _has_delay_corrected_merge(self) -> bool:
        return isinstance(self.method, LoscarSgd) and self.method.kind is MergeKind.DELAY_CORRECTED

    def _is_own_update(self, result: AggregateUpdate) -> bool:
        """Return whether a round has added exactly the contribution of this worker, which is alone in a split run."""
        status = self.status
        is_alone = status.config.split_work and not status.has_peers
        if not is_alone or not self._has_delay_corrected_merge or result.sent is None:
            return False
        expected = self.array_pool.copy(result.replica)
        result.sent.add_to(expected)
        return np.array_equal(expected, result.new_replica)

    def _merges_from_payloads(self, result: AggregateUpdate) -> bool:
        """Return whether the merge is `aggregate - sent`, and the training thread adds it best from the payloads."""
        engine = self._engine
        is_delay_corrected = self._has_delay_corrected_merge and result.plan.kind is not RoundKind.FINAL
        is_quantized_range = isinstance(result.indices, slice) and result.aggregate.dtype.itemsize <= 1
        # A low-precision model moves by the difference of two rounded values, which the payloads do not show.
        is_worthwhile = self.memory_policy.works_in_ranges and not engine.builder.rounder.is_needed
        return is_delay_corrected and is_quantized_range and is_worthwhile

    def _compute_merge(self, result: AggregateUpdate) -> Merge | None:
        """Ask the training method how a round changes the local model, given decoded values. None means no change."""
        rounder, pool = self._engine.builder.rounder, self.array_pool
        new_replica = rounder.round_in_place(result.indices, pool.copy(result.new_replica))
        if result.plan.kind is RoundKind.FINAL:
            return Merge(new_replica, keep=0.0)
        replica = read_only_view(rounder.round_in_place(result.indices, result.replica))
        sent = None if result.sent is None else read_only_view(result.sent.decode(pool.allocate(replica.size)))
        fraction = replica.size / self._flat_model.total_parameters
        run_status = self.progress_source.status
        progress = run_status.run_progress(run_status.elapsed_s, self._stats.steps) or 0.0
        return self.method.merge(MergeInput(replica, new_replica, sent, result.fully_included, fraction, progress))


class PendingUpdateCompactor:
    """Limits the memory of the round results (aggregates) that queue up for the training thread during a long step.

    Aggregates of the same coordinates are combined, so at most one value per model parameter is queued. If the
    worker's memory settings allow it, aggregates beyond `MAX_UNMERGED_MODEL_FRACTION` of the model are moved to
    memory-mapped files. This class runs on the I/O thread.
    """

    def __init__(self, engine: WorkerStateMachine, mailbox: Mailbox) -> None:
        self._engine = engine
        self._updates = mailbox.updates
        self._free_file_space = EMPTY_ARRAY  # Aggregates share a file, because each file holds a descriptor open.

    def compact(self, new: PreparedUpdate) -> PreparedUpdate:
        """Return a memory-saving equivalent of the update `new` to queue. The caller must hold the queue's lock.

        If a queued round result changes the same coordinates, its values are added to the returned update. It stays
        in the queue without values, so that its round is still reported.
        """
        if not _is_sweep_aggregate(new.update) or not new.selection.size:
            return new

        # If an older update of the same coordinates is still queued, the two can be combined into one.
        num_parameters = self._engine.layout.num_parameters
        spills = self._engine.memory_policy.spills_to_disk
        sweep_plan = canonical_round_plan(new.update.plan, num_parameters)
        for index in reversed(range(len(self._updates))):
            old = self._updates[index]
            if not _is_sweep_aggregate(old.update):
                break  # This update may change the same coordinates, so the order matters.
            if old.selection.size and canonical_round_plan(old.update.plan, num_parameters) == sweep_plan:
                self._updates[index] = replace(old, selection=EMPTY_SELECTION, values=(), encoded_terms=())
                is_small = spills and bool(old.encoded_terms)  # Decoded, it would exceed its share of the memory.
                totals = [self._copy_to_file(values) if is_small else values for values in old.iter_values()]
                for total, values in zip(totals, new.iter_values(), strict=True):
                    torch.add(values, total, alpha=new.keep, out=total)
                return replace(new, values=totals, encoded_terms=(), keep=old.keep * new.keep)

        return self._spill_if_full(new) if spills else new

    @property
    def _max_values_in_memory(self) -> int:
        return int(MAX_UNMERGED_MODEL_FRACTION * self._engine.layout.num_parameters)

    def _spill_if_full(self, new: PreparedUpdate) -> PreparedUpdate:
        if sum(map(_backlog_size, (*self._updates, new))) <= self._max_values_in_memory:
            self._free_file_space = EMPTY_ARRAY
            return new
        spilled = [self._copy_to_file(values) for values in new.iter_values()]
        return replace(new, values=spilled, encoded_terms=())

    def _copy_to_file(self, values: torch.Tensor) -> torch.Tensor:
        """Return a copy of a flat float32 tensor that is backed by a memory-mapped file."""
        if self._free_file_space.size < len(values):
            file_size = max(len(values), self._max_values_in_memory)
            self._free_file_space = self._engine.array_pool.allocate_on_disk(file_size)
        storage, self._free_file_space = np.split(self._free_file_space, [len(values)])
        return torch.from_numpy(storage).copy_(values)


def make_status(engine: WorkerStateMachine) -> EngineStatus:
    """Return an immutable copy of the protocol state that the training thread needs."""
    counts = engine.contribution_log
    return EngineStatus(
        name=engine.membership.name,
        incarnation=engine.membership.incarnation,
        run_id=engine.run.run_id,
        slot=engine.membership.slot,
        welcome=engine.run.welcome,
        config=engine.run.config or DEFAULT_CONFIG,
        position=engine.replica.position,
        last_round=engine.last_round,
        members=engine.replica.members,
        plan=engine.plan,
        elapsed_s=engine.progress.elapsed_s,
        global_steps=engine.progress.global_steps,
        step_offset=engine.builder.run_steps.offset,
        pending_workers=engine.progress.pending_workers,
        wants_gradients=engine.progress.wants_gradients,
        min_step_s=engine.progress.min_step_s,
        data_are_alike=engine.progress.data_are_alike,
        traffic=TrafficCounters(
            engine.builder.bytes_up, engine.bytes_down, counts.sent, counts.included, counts.deferred
        ),
    )


def _without_arrays(update: AggregateUpdate | CatchUpUpdate) -> ModelUpdate:
    if isinstance(update, CatchUpUpdate):
        return replace(update, indices=slice(0, 0), replica=EMPTY_ARRAY, new_replica=EMPTY_ARRAY)
    sent = None if update.sent is None else EMPTY_VECTOR
    return replace(
        update, indices=slice(0, 0), replica=EMPTY_ARRAY, new_replica=EMPTY_ARRAY, aggregate=EMPTY_VECTOR, sent=sent
    )


def _backlog_size(prepared: PreparedUpdate) -> float:
    """Return the number of float32 values that take as much memory as a queued update."""
    return sum(vector.nbytes for _, vector in prepared.encoded_terms) / 4 or prepared.selection.size


def _is_sweep_aggregate(update: ModelUpdate) -> TypeGuard[AggregateUpdate]:
    return isinstance(update, AggregateUpdate) and can_prefetch(update.plan)


@cache
def load_run_method(config: RunConfig) -> Method:
    """Load the training method of a run. Raises ConfigError if it is unknown."""
    method = load_method(config.method)
    return replace(method, kind=config.merge) if isinstance(method, LoscarSgd) else method
